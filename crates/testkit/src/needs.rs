//! Lets benchmarks leave out the programs that this machine lacks. Tests use `#[ignore]` instead.

use std::env;

/// The environment variable with a comma-separated list of programs to skip.
const SKIP_ENV: &str = "LARDER_WITHOUT";

/// Returns `true` unless `LARDER_WITHOUT` lists the program.
pub fn is_available(need: &str) -> bool {
    env::var(SKIP_ENV).unwrap_or_default().split(',').all(|name| name.trim() != need)
}
