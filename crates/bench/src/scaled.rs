//! [`Scaled`]: a benchmark parameter with one value for full runs and one for smoke runs.

use std::{env, sync::LazyLock};

/// The flag for a smoke run, which only checks that a benchmark works.
const SMOKE_FLAG: &str = "--smoke";

static IS_SMOKE: LazyLock<bool> = LazyLock::new(|| env::args().any(|argument| argument == SMOKE_FLAG));

/// An amount that is smaller if the program was started with `--smoke`.
///
/// ```
/// use larder_bench::Scaled;
///
/// const ROUNDS: Scaled<usize> = Scaled::new(5, 1);
/// assert_eq!(ROUNDS.get(), 5);
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Scaled<T> {
    full: T,
    smoke: T,
}

impl<T: Copy> Scaled<T> {
    /// Creates a parameter that is `full` in a real measurement and `smoke` in a smoke run.
    pub const fn new(full: T, smoke: T) -> Self {
        Self { full, smoke }
    }

    /// Returns the value for this run.
    #[must_use]
    pub fn get(&self) -> T {
        if *IS_SMOKE { self.smoke } else { self.full }
    }
}
