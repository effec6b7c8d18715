//! Runs whole clusters under faults from a seed, and checks what their clients saw (`docs/internals/testing.md`).
//!
//! A seed determines a [`plan`]. The [`world`] executes the plan while the [`workload`] records a history, and
//! [`verdict`] checks that history. These steps make up one [`run`], and a [`search`] starts many runs.

mod editors;
#[cfg(target_os = "linux")]
mod entropy;
mod log;
mod plan;
mod run;
mod search;
mod values;
mod verdict;
mod workload;
mod world;

use std::{env, error::Error, process::ExitCode};

use larder_sim::check;

use crate::{
    plan::{Mode, Scenario},
    run::Run,
    search::SeedSearch,
};

/// A result whose error is a message for the user.
type SimResult<T> = Result<T, Box<dyn Error + Send + Sync>>;

const USAGE: &str = "\
cargo xtask sim [OPTIONS]

  --seeds N       run N seeds on all cores (default 100)
  --from S        start with seed S (default 0)
  --mode MODE     single: one fault at a time; min-members, strong: overlapping faults;
                  rollout: only joins and drains (default: each in turn)
  --scenario NAME skip the seeds of all other scenarios, such as zone-loss or slow-drain
  --copies        skip the seeds that have no group with two copies
  --locks         skip the seeds that take no locks
  --following     skip the seeds that have no group that follows its query
  --without RULE  switch one rule of the protocol off
  --rules         find the first seed that fails without each rule, or without the one given
  --seed S        replay one seed
  --log           with --seed: also print the nodes' logs and all calls";

fn main() -> ExitCode {
    match execute(env::args().skip(1)) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error}\n\n{USAGE}");
            ExitCode::from(2)
        }
    }
}

/// Returns whether all checks passed.
fn execute(mut arguments: impl Iterator<Item = String>) -> SimResult<bool> {
    let mut search = SeedSearch { count: 100, ..SeedSearch::default() };
    let (mut seed, mut finds_rules, mut logs) = (None, false, false);
    while let Some(option) = arguments.next() {
        let mut value = || arguments.next().ok_or(format!("{option} needs a value"));
        let number = |text: String| text.parse().map_err(|_| format!("{option} takes a number, not {text:?}"));
        match option.as_str() {
            "--seeds" => search.count = number(value()?)?,
            "--from" => search.from = number(value()?)?,
            "--seed" => seed = Some(number(value()?)?),
            "--mode" => search.mode = Some(choose(&value()?, &Mode::ALL, Mode::name)?),
            "--without" => search.without = Some(choose(&value()?, &Run::rules(), |rule| rule)?),
            "--scenario" => search.scenario = Some(choose(&value()?, &Scenario::ALL, Scenario::name)?),
            "--copies" => search.needs_copies = true,
            "--locks" => search.needs_locks = true,
            "--following" => search.needs_following = true,
            "--rules" => finds_rules = true,
            "--log" => logs = true,
            "--help" | "-h" => {
                println!("{USAGE}");
                return Ok(true);
            }
            _ => return Err(format!("there is no option {option:?}").into()),
        }
    }
    match seed {
        Some(_) if finds_rules => Err("--rules needs many seeds: use --seeds".into()),
        Some(seed) => search.run_of(seed).execute(logs),
        None if logs => Err("--log shows one run: add --seed".into()),
        None if search.count == 0 => Err("--seeds must be at least 1".into()),
        None if finds_rules => search.find_rules().map(|()| true),
        None => search.find_failures(),
    }
}

fn choose<T: Copy>(wanted: &str, choices: &[T], name: fn(T) -> &'static str) -> Result<T, String> {
    let names: Vec<&str> = choices.iter().copied().map(name).collect();
    let index = names.iter().position(|name| *name == wanted);
    index.map(|index| choices[index]).ok_or_else(|| format!("{wanted:?} is none of {}", names.join(", ")))
}
