//! Environment variables that seed a test or make it run for longer.

use std::env;

/// Returns the number in the variable `name`, if it is set.
pub fn env_number(name: &str) -> Option<u64> {
    env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number, not {text:?}")))
}
