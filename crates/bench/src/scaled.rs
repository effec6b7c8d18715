//! [`Scaled`]: how much of something a benchmark does, in earnest and in a smoke run.

use std::{env, sync::LazyLock};

/// What a benchmark is started with for a smoke run: one that shows that the benchmark works, and measures nothing.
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
    /// As much as the figures need, and as little as shows that the code works.
    pub const fn new(full: T, smoke: T) -> Self {
        Self { full, smoke }
    }

    /// The amount for this run.
    #[must_use]
    pub fn get(&self) -> T {
        if *IS_SMOKE { self.smoke } else { self.full }
    }
}
