//! [`CommandTimes`]: how long commands take, for the metrics, `INFO commandstats` and `SLOWLOG`.
//!
//! The commands that a connection has sent at once run concurrently and are answered together, so they are timed together.

use std::{collections::VecDeque, time::Duration};

use larder_core::stats::{Histogram, Striped};
use larder_peer::{
    SlowCommand,
    security::{Caller, Permission},
};
use parking_lot::Mutex;

use crate::{
    commands::{self, COMMANDS, Kind, SessionCommand},
    script,
    wire::{Args, Reply, ReplyError, Requests, Result, integer, lower},
};

/// These three are the defaults of Redis.
pub(crate) const SLOW_TIME_MIN: Duration = Duration::from_millis(10);
pub(crate) const SLOW_COMMANDS_MAX: usize = 128;
const LISTED_BY_DEFAULT: usize = 10;

/// How much of a key an entry keeps.
const KEY_LEN_MAX: usize = 128;

pub(crate) struct CommandTimes {
    pub(crate) durations: Histogram,
    /// The nanoseconds of each of [`COMMANDS`]. The commands of a pipeline share its time equally.
    pub(crate) totals: Vec<Striped>,
    slow: Mutex<SlowLog>,
}

#[derive(Default)]
struct SlowLog {
    /// The newest is first.
    entries: VecDeque<SlowCommand>,
    next_id: u64,
}

impl CommandTimes {
    pub(crate) fn new() -> Self {
        let totals = COMMANDS.iter().map(|_| Striped::default()).collect();
        Self { durations: Histogram::default(), totals, slow: Mutex::default() }
    }

    /// `commands` are indexes into [`COMMANDS`].
    pub(crate) fn observe(&self, commands: &[usize], duration: Duration) {
        let count = commands.len() as u64;
        let Some(share) = (duration.as_nanos() as u64).checked_div(count) else { return };
        self.durations.observe_many(duration, count);
        for same in commands.chunk_by(usize::eq) {
            self.totals[same[0]].add(share * same.len() as u64);
        }
    }

    pub(crate) fn note_slow(&self, mut command: SlowCommand) {
        let mut slow = self.slow.lock();
        command.id = slow.next_id;
        slow.next_id += 1;
        slow.entries.push_front(command);
        slow.entries.truncate(SLOW_COMMANDS_MAX);
    }

    pub(crate) fn slow_commands(&self) -> Vec<SlowCommand> {
        self.slow.lock().entries.clone().into()
    }

    /// Runs `SLOWLOG`, whose entries name keys of all groups.
    pub(crate) fn slowlog(&self, caller: &Caller, args: Args<'_>) -> Result {
        let count = match (&*lower(args[0]), &args[1..]) {
            (b"len", []) => return Ok(Reply::count(self.slow.lock().entries.len())),
            (b"reset", []) => {
                caller.require_everywhere(Permission::Write)?;
                self.slow.lock().entries.clear();
                return Ok(Reply::OK);
            }
            (b"get", []) => LISTED_BY_DEFAULT,
            (b"get", [count]) => integer(count)?.try_into().unwrap_or(SLOW_COMMANDS_MAX),
            _ => return Err(ReplyError::subcommand("slowlog", args[0], &["get", "len", "reset"])),
        };
        caller.require_everywhere(Permission::Read)?;
        Ok(Reply::Array(self.slow_commands().into_iter().take(count).map(slowlog_entry).collect()))
    }
}

/// Describes the one of `requests` that is likeliest to have made them slow.
pub(crate) fn describe_slowest(requests: &Requests<'_>) -> Option<SlowCommand> {
    use SessionCommand::{DbSize, Eval, EvalSha, FlushAll, FlushDb, Joint, Keys, Rename, RenameNx, Scan, Watch};
    let known = requests.iter().filter_map(|request| Some((&COMMANDS[commands::find(request).ok()?], &request[1..])));
    let (command, args) = known.max_by_key(|(command, args)| {
        let rank = match command.kind {
            Kind::Session(Keys | Scan | DbSize | FlushDb | FlushAll | Eval | EvalSha | Joint(_)) => 2,
            Kind::Key(_) => 1,
            Kind::Session(_) => 0,
        };
        (rank, args.iter().map(|word| word.len()).sum::<usize>())
    })?;
    let mut slow = SlowCommand::default();
    slow.name = match command.kind {
        Kind::Session(Eval) => format!("EVAL {}", script::digest(args[0])),
        Kind::Session(EvalSha) => {
            format!("EVALSHA {}", args[0].escape_ascii().take(40).map(char::from).collect::<String>())
        }
        _ => command.name.to_uppercase(),
    };
    let key = match command.kind {
        Kind::Key(_) | Kind::Session(Keys | Watch | Rename | RenameNx | Joint(_)) => args.first(),
        Kind::Session(Eval | EvalSha) => script::split_args(args).ok().and_then(|(keys, _)| keys.first()),
        Kind::Session(_) => None,
    };
    slow.key = key.map(|key| key[..key.len().min(KEY_LEN_MAX)].to_vec());
    slow.other_commands = requests.iter().len() - 1;
    Some(slow)
}

fn slowlog_entry(slow: SlowCommand) -> Reply {
    let others = (slow.other_commands > 0).then(|| format!("... ({} more commands)", slow.other_commands).into_bytes());
    let words = slow.name.split(' ').map(Vec::from).chain(slow.key).chain(others);
    Reply::Array(vec![
        Reply::count(slow.id),
        Reply::count(slow.wall_ms / 1_000),
        Reply::count(slow.duration.as_micros()),
        Reply::Array(words.map(Reply::bulk).collect()),
        Reply::bulk(slow.client_address),
        Reply::bulk(slow.client_name),
    ])
}
