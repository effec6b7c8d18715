//! Sends one kind of request a thousand times, so that callgrind can count its instructions.
//!
//! `larder-count PATH KEYS` fills a node with `KEYS` keys, sends the requests inside [`collected`], and prints the
//! number of requests. callgrind only counts that function. Without arguments, the program lists the paths. `cargo
//! xtask count` runs it and compares the counts with the baseline.
//!
//! Runs are deterministic: they use one thread, seeded randomness and manual clocks.

#![forbid(unsafe_code)]
#![expect(clippy::expect_used, reason = "a path that can't be measured as described must not be counted")]

mod claims;
mod cluster;
mod http;
mod leases;
mod local;
mod node;
mod redis;
mod remote;

use std::{
    env,
    hint::black_box,
    process::{self, Command, ExitCode, Stdio},
    time::{Duration, Instant},
};

/// Requests per run. Enough to amortize events that occur every few hundred requests, such as a table resize.
const REQUESTS: usize = 1_000;

/// Fills a node with the given number of keys, measures one kind of request, and returns the number of requests.
type Scenario = fn(usize) -> usize;

const SCENARIOS: &[(&str, Scenario)] = &[
    ("hit", local::hit),
    ("hit-with-ttl", local::hit_with_ttl),
    ("stale-hit", local::stale_hit),
    ("miss", local::miss),
    ("put", local::overwrite),
    ("get-many-64", local::get_many),
    ("http-hit", http::hit),
    ("redis-get", redis::get),
    ("redis-set", redis::set),
    ("redis-incr", redis::incr),
    ("redis-hset", redis::hset),
    ("redis-zadd", redis::zadd),
    ("redis-mset", redis::mset),
    ("redis-eval", redis::eval),
    ("redis-traced-incr", redis::traced_incr),
    ("copies-set", redis::copied_set),
    ("copies-incr", redis::copied_incr),
    ("copies-lone-incr", redis::copied_lone_incr),
    ("ask", remote::request_one),
    ("ask-64", remote::request_batch),
    ("ask-many-64", remote::request_many),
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
                eprintln!("There is no path `{name}`, or `{keys}` is not a number.");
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

/// Runs `requests` with instruction counting enabled.
fn count_instructions(requests: &mut dyn FnMut()) {
    start_instrumentation();
    consolidate_heap();
    collected(requests);
}

/// How long callgrind may take to accept a command. It normally takes a fraction of a second.
const VGDB_TIMEOUT: Duration = Duration::from_secs(60);

/// Tells callgrind to instrument this process from now on. It starts without, so that filling a node is faster.
#[expect(clippy::disallowed_methods, reason = "this waits for another process, in real time")]
fn start_instrumentation() {
    let mut vgdb = Command::new("vgdb");
    vgdb.args([&format!("--pid={}", process::id()), "--max-invoke-ms=0", "instrumentation", "on"]);
    let mut vgdb = vgdb.stdin(Stdio::null()).stdout(Stdio::null()).spawn().expect("vgdb comes with valgrind");
    // Spin, because valgrind only looks for commands while the program runs. Interrupting a wait would need ptrace.
    let deadline = Instant::now() + VGDB_TIMEOUT;
    while vgdb.try_wait().expect("vgdb is a child process").is_none() {
        if Instant::now() > deadline {
            vgdb.kill().expect("vgdb is a child process");
        }
    }
    assert!(vgdb.wait().is_ok_and(|status| status.success()), "vgdb failed: this program must run under callgrind");
}

/// callgrind counts only the instructions inside this function. It matches the name, so don't rename or inline it.
#[inline(never)]
fn collected(requests: &mut dyn FnMut()) {
    requests();
}

/// Makes malloc consolidate its free lists now, as it does on any large allocation. That work even depends on the size
/// of the environment, and must not be charged to a request.
fn consolidate_heap() {
    const LARGE: usize = 1 << 20;
    drop(black_box(Vec::<u8>::with_capacity(LARGE)));
}
