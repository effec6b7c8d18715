//! [`SplitTransactions`] counts the transactions that run key by key, which their clients can't notice.

use larder_peer::RedisStats;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    commands::{self, COMMANDS, Command},
    unsupported::RECENT_TIME,
    wire::Args,
};

/// How many commands an example names.
const EXAMPLE_LEN_MAX: usize = 6;

#[derive(Default)]
pub(crate) struct SplitTransactions(Mutex<SplitTally>);

#[derive(Default)]
struct SplitTally {
    count: u64,
    /// The commands of the latest one, and when it ran. Its keys may be secret.
    latest: Option<(Vec<&'static str>, Instant)>,
}

impl SplitTransactions {
    /// Counts a transaction that does not run as one edit, unless it has only one key. `client` is only for the log.
    pub(super) fn note(&self, requests: &[Args<'_>], client: impl FnOnce() -> String) {
        let known =
            || requests.iter().filter_map(|request| Some((&COMMANDS[commands::find(request).ok()?], &request[1..])));
        if !is_split(known()) {
            return;
        }
        let names = Vec::from_iter(known().take(EXAMPLE_LEN_MAX + 1).map(|(command, _)| command.name));
        let mut tally = self.0.lock();
        if tally.recent().is_none() {
            tracing::info!(commands = describe(&names), client = client(), "a Redis transaction is not atomic");
        }
        tally.count += 1;
        tally.latest = Some((names, Instant::now()));
    }

    pub(crate) fn report(&self, stats: &mut RedisStats) {
        let tally = self.0.lock();
        stats.split_transactions = tally.count;
        stats.recently_split = tally.recent().map(describe);
    }
}

impl SplitTally {
    fn recent(&self) -> Option<&[&'static str]> {
        self.latest.as_ref().filter(|(_, at)| at.elapsed() < RECENT_TIME).map(|(names, _)| &names[..])
    }
}

/// Returns whether commands use more than one key. A name stands for another key after each `SELECT`.
fn is_split<'a>(commands: impl Iterator<Item = (&'static Command, Args<'a>)>) -> bool {
    let mut first = None;
    let mut selects = 0;
    for (command, args) in commands {
        match command.name {
            "select" => selects += 1,
            "scan" | "keys" | "dbsize" | "flushdb" | "flushall" => return true,
            _ => {}
        }
        for key in command.keys(args).unwrap_or_default() {
            if *first.get_or_insert((selects, key)) != (selects, key) {
                return true;
            }
        }
    }
    false
}

fn describe(names: &[&str]) -> String {
    let shown = names[..names.len().min(EXAMPLE_LEN_MAX)].join(", ").to_uppercase();
    if names.len() > EXAMPLE_LEN_MAX { shown + ", ..." } else { shown }
}
