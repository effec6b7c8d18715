//! Sends one kind of request a thousand times, so that callgrind can count its instructions.
//!
//! `larder-count PATH KEYS` prepares a node that holds so many keys, then sends the requests inside [`collected`], the only function whose
//! instructions callgrind collects, and prints how many requests that were. Without arguments it lists the paths. `cargo xtask count` runs
//! it, and compares the counts with the recorded ones.
//!
//! Each run does the same, instruction for instruction: one thread, seeded chance, and clocks that move only when the path says so.

#![forbid(unsafe_code)]
#![expect(clippy::expect_used, reason = "a path that can't be measured as described must not be counted")]

mod claims;
mod http;
mod leases;
mod local;
mod node;
mod remote;

use std::{env, hint::black_box, process::ExitCode};

/// Requests of one run. Enough that what happens once in some hundred of them, such as a table that grows, is counted with its share.
const REQUESTS: usize = 1_000;

/// A kind of request: prepares a node of so many keys, has the requests [counted], and says how many they were.
type Scenario = fn(usize) -> usize;

const SCENARIOS: &[(&str, Scenario)] = &[
    ("hit", local::hit),
    ("hit-with-ttl", local::hit_with_ttl),
    ("stale-hit", local::stale_hit),
    ("miss", local::miss),
    ("put", local::overwrite),
    ("get-many-64", local::get_many),
    ("http-hit", http::hit),
    ("ask", remote::request_one),
    ("ask-64", remote::request_batch),
    ("answer", remote::serve_one),
    ("answer-64", remote::serve_batch),
    ("lease-granted", leases::granted),
    ("lease-refused", leases::refused),
    ("claim-all-slots", claims::all_slots),
];

fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments.as_slice() {
        [] => SCENARIOS.iter().for_each(|(name, _)| println!("{name}")),
        [name, keys] => {
            let path = SCENARIOS.iter().find(|(known, _)| known == name);
            let (Some((_, path)), Ok(keys)) = (path, keys.parse()) else {
                eprintln!("There is no path `{name}`, or `{keys}` is no number of keys.");
                return ExitCode::from(2);
            };
            println!("{}", path(keys));
        }
        _ => {
            eprintln!("usage: larder-count [PATH KEYS]");
            return ExitCode::from(2);
        }
    }
    ExitCode::SUCCESS
}

/// Has the instructions of `requests` counted.
fn count_instructions(requests: &mut dyn FnMut()) {
    consolidate_heap();
    collected(requests);
}

/// callgrind collects the instructions of this function alone. It finds it by its name, so it must stay a function of its own.
#[inline(never)]
fn collected(requests: &mut dyn FnMut()) {
    requests();
}

/// malloc sorts the memory that was freed when it is next asked for a large piece. How much there is depends on the length of the
/// environment's variables too, and a request must not be charged for it.
fn consolidate_heap() {
    const LARGE: usize = 1 << 20;
    drop(black_box(Vec::<u8>::with_capacity(LARGE)));
}
