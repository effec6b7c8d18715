//! Runs the simulator as a program, for as many seeds as an unoptimized build has time for.

// Elsewhere a seed does not decide its run (`src/entropy.rs`).
#![cfg(target_os = "linux")]
#![expect(clippy::unwrap_used, reason = "test helpers fail the test by panicking")]

use std::process::Command;

/// Returns the output, after checking the exit code.
fn simulate(options: &str, code: i32) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_larder-sim")).args(options.split_whitespace()).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{options}\n{text}");
    text
}

#[test]
fn promises_hold_under_one_fault_at_a_time() {
    simulate("--mode single --seeds 7", 0);
}

#[test]
fn min_members_keeps_its_promises_under_overlapping_faults() {
    simulate("--mode min-members --seeds 4", 0);
}

#[test]
fn strong_groups_keep_their_promises_under_overlapping_faults() {
    simulate("--mode strong --seeds 6", 0);
}

#[test]
fn promises_hold_in_bursts_of_joins_and_drains() {
    simulate("--mode rollout --seeds 5", 0);
}

#[test]
#[ignore = "needs minutes"]
fn seed_gives_the_same_log_twice_and_the_same_run_without_a_log() {
    for seed in [0, 2, 9] {
        let run = |options| simulate(&format!("--seed {seed} {options}"), 0);
        let log = run("--log");
        assert!(log.contains("Acknowledged") && log == run("--log"), "seed {seed}");
        assert!(log.ends_with(&run("")), "seed {seed}");
    }
}

#[test]
#[ignore = "needs minutes"]
fn missing_rule_is_found_and_the_printed_command_replays_the_failure() {
    let found = simulate("--rules --without P4 --mode single --seeds 20", 0);
    let (_, command) = found.lines().next().unwrap().split_once("cargo xtask sim").expect(&found);
    let (options, failure) = command.split_once("# ").unwrap();
    let replay = simulate(options, 1);
    assert!(replay.starts_with(failure) && replay.contains('▶'), "{replay}");
    let search = simulate(&options.replace("--seed", "--seeds 1 --from"), 1);
    assert!(search.contains(&replay) && search.contains("1 of 1 seeds failed"), "{search}");
}

#[test]
fn wrong_option_is_explained() {
    for (options, advice) in [("--without X9", "none of P8, G2"), ("--seeds many", "a number"), ("--log", "add --seed")]
    {
        assert!(simulate(options, 2).contains(advice), "{options}");
    }
}
