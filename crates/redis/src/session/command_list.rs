//! `COMMAND`, by which admin tools and clients learn which commands exist and where their keys are.

use crate::{
    commands::{self, Arity, COMMANDS, Command, Keys, Kind, SessionCommand},
    key::JointCommand,
    pubsub::ChannelKind::Sharded,
    wire::{Args, Reply, ReplyError, Result, lower},
};

/// The most names in one `COMMAND INFO`. Redis has about 400 commands and subcommands.
const NAMES_MAX: usize = 4_096;

pub(super) fn command(args: Args<'_>) -> Result {
    let all = || COMMANDS.iter().filter(|command| !command.name.contains('|'));
    let (subcommand, names) = args.split_first().map_or((&b"info"[..], args), |(first, rest)| (*first, rest));
    match (&*lower(subcommand), names.len()) {
        (b"count", 0) => Ok(Reply::count(all().count())),
        (b"list", 0) => Ok(Reply::Array(all().map(|command| Reply::bulk(command.name)).collect())),
        (b"info", 0) => Ok(Reply::Array(all().map(describe).collect())),
        (b"info", ..=NAMES_MAX) => {
            let find = |name| all().find(|command| command.name.as_bytes().eq_ignore_ascii_case(name));
            Ok(Reply::Array(names.iter().map(|name| find(name).map_or(Reply::Null, describe)).collect()))
        }
        (b"getkeys", 1..) => keys_of(names),
        _ => Err(ReplyError::subcommand("command", subcommand, &["count", "list", "info", "getkeys"])),
    }
}

fn keys_of(request: Args<'_>) -> Result {
    let keys = commands::find(request).and_then(|index| COMMANDS[index].keys(&request[1..]));
    let keys = keys.map_err(|_| "ERR Invalid arguments specified for command")?;
    if keys.is_empty() {
        return Err("ERR The command has no key arguments".into());
    }
    Ok(Reply::Array(keys.iter().map(|key| Reply::bulk(key.to_vec())).collect()))
}

fn describe(command: &Command) -> Reply {
    use JointCommand::{MSetNx, SMove, StoreSet, StoreSortedSet};
    use SessionCommand::{
        Eval, EvalSha, Fill, FlushAll, FlushDb, Joint, Memory, Publish, Rename, RenameNx, Subscribe, Unsubscribe, Watch,
    };
    // Redis counts the name, and marks a minimum by a negative number.
    let arity = match command.arity {
        Arity::Exactly(count) => count as i64 + 1,
        Arity::AtLeast(count) => -(count as i64 + 1),
    };
    // The first key, the last one, and the step between them.
    let key_positions = match &command.kind {
        Kind::Key(command) => match command.keys {
            Keys::One => [1, 1, 1],
            Keys::List | Keys::Sum | Keys::Sets(_) => [1, -1, 1],
            Keys::Pairs => [1, -1, 2],
        },
        Kind::Session(Joint(StoreSortedSet(_)) | Fill(_)) => [1, 1, 1],
        Kind::Session(Rename | RenameNx | Joint(SMove)) => [1, 2, 1],
        Kind::Session(Watch | Joint(StoreSet(_))) => [1, -1, 1],
        Kind::Session(Joint(MSetNx)) => [1, -1, 2],
        Kind::Session(Publish(Sharded)) => [1, 1, 1],
        Kind::Session(Subscribe(Sharded) | Unsubscribe(Sharded)) => [1, -1, 1],
        Kind::Session(_) => [0, 0, 0],
    };
    let flags: &[&'static str] = match &command.kind {
        Kind::Session(Eval | EvalSha | Memory) => &["movablekeys"],
        Kind::Session(Joint(StoreSortedSet(_))) => &["write", "movablekeys"],
        Kind::Session(FlushDb | FlushAll) => &["write"],
        Kind::Session(Publish(_) | Subscribe(_) | Unsubscribe(_)) => &["pubsub"],
        kind if kind.writes() => &["write"],
        Kind::Key(_) => &["readonly"],
        Kind::Session(_) => &[],
    };
    let flags = Reply::Set(flags.iter().map(|flag| Reply::Status((*flag).into())).collect());
    let mut fields = vec![Reply::bulk(command.name), Reply::Integer(arity), flags];
    fields.extend(key_positions.map(Reply::Integer));
    // The categories, tips, key specifications and subcommands.
    fields.extend([(); 4].map(|()| Reply::Array(Vec::new())));
    Reply::Array(fields)
}
