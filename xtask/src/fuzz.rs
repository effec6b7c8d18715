//! `fuzz`: the fuzzing tests, run for longer than `test` runs them.

use crate::{
    TaskResult,
    command::{WORKSPACE, cargo, run},
};

const DEFAULT_SECONDS: u64 = 60;

/// There are about twenty targets, so a run takes a few minutes.
const DEFAULT_SECONDS_PER_PARSER: u64 = 10;

/// The time is split between two tests: a hostile client and a hostile server.
const SIDES: u64 = 2;

/// Fuzzes the peer protocol's frames. Accepts `[--seconds N] [--seed S]`.
pub(crate) fn peer(arguments: &[&str]) -> TaskResult {
    let (seconds, seed) = parse_seconds_and_seed(arguments)?;
    let seconds = seconds.unwrap_or(DEFAULT_SECONDS);
    let mut command = cargo(["test", "--test", "protocols", "survives_a_hostile"]);
    command.args(WORKSPACE).args(["--", "--include-ignored", "--nocapture", "--test-threads=1"]);
    // One at a time, they need no child processes, which would hide their reports.
    command.env("LARDER_TEST_ISOLATED", "1");
    command.env("LARDER_FUZZ_SECONDS", seconds.div_ceil(SIDES).to_string());
    if let Some(seed) = seed {
        command.env("LARDER_FUZZ_SEED", seed.to_string());
    }
    run(&mut command)
}

/// Runs every test whose name starts with `fuzz_`, each for the given time. Accepts `[--seconds N] [--seed S]`.
pub(crate) fn parsers(arguments: &[&str]) -> TaskResult {
    let (seconds, seed) = parse_seconds_and_seed(arguments)?;
    let mut command = cargo(["test", "--no-fail-fast", "--lib", "--test", "protocols", "::fuzz_"]);
    command.args(WORKSPACE).args(["--", "--include-ignored"]);
    command.env("LARDER_FUZZ_SECONDS", seconds.unwrap_or(DEFAULT_SECONDS_PER_PARSER).to_string());
    if let Some(seed) = seed {
        command.env("LARDER_FUZZ_SEED", seed.to_string());
    }
    run(&mut command)
}

/// Parses `[--seconds N] [--seed S]`.
pub(crate) fn parse_seconds_and_seed(arguments: &[&str]) -> TaskResult<(Option<u64>, Option<u64>)> {
    let (mut seconds, mut seed) = (None, None);
    for pair in arguments.chunks(2) {
        let wrong = || format!("`{}`: give --seconds or --seed, and a number", pair.join(" "));
        let [name, number] = pair else { return Err(wrong().into()) };
        let number: u64 = number.parse().map_err(|_| wrong())?;
        match *name {
            "--seconds" => seconds = Some(number),
            "--seed" => seed = Some(number),
            _ => return Err(wrong().into()),
        }
    }
    Ok((seconds, seed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_fuzz_arguments_are_rejected() {
        for wrong in [&["--seconds"][..], &["--seed", "x"], &["--cases", "7"], &["--seed", "1", "2"]] {
            for fuzz in [peer, parsers] {
                let failure = fuzz(wrong).unwrap_err().to_string();
                assert!(failure.contains("give --seconds or --seed"), "{failure}");
            }
        }
    }
}
