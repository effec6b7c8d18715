//! The table of all commands.

use std::slice::Chunks;

use smallvec::SmallVec;

use self::{
    Access::{Both, Part, Read, Write},
    Arity::{AtLeast, Exactly},
    Keys::{List, One, Pairs, Sets, Sum},
    WithOrigin::{Load, Peek, Put, Refuse},
};
use crate::{
    key::{
        self, JointCommand, Target,
        expiry::{
            self,
            Unit::{Ex, ExAt, Px, PxAt},
        },
        hashes,
        sets::{self, SetOperation},
        sorted_sets::{
            self as zsets,
            RangeBy::{Lex, Rank, Score},
        },
        strings,
    },
    pubsub::ChannelKind,
    script,
    wire::{Args, Reply, ReplyError, Result, excerpt},
};

/// The most frequent commands come first, so that they get the best places in [`BY_NAME`].
pub(crate) static COMMANDS: &[Command] = &[
    on_keys("get", Exactly(1), One, Read, Load, strings::get),
    on_keys("set", AtLeast(2), One, Write, Put, strings::set),
    on_keys("mget", AtLeast(1), List, Read, Load, strings::mget),
    on_keys("mset", AtLeast(2), Pairs, Write, Put, strings::set),
    on_keys("setex", Exactly(3), One, Write, Put, |key, args| strings::setex(key, args, Ex, "setex")),
    on_keys("psetex", Exactly(3), One, Write, Put, |key, args| strings::setex(key, args, Px, "psetex")),
    on_keys("setnx", Exactly(2), One, Write, Put, strings::setnx),
    on_keys("getset", Exactly(2), One, Both, Refuse, strings::getset),
    on_keys("getdel", Exactly(1), One, Both, Load, strings::getdel),
    on_keys("getex", AtLeast(1), One, Both, Load, strings::getex),
    on_keys("strlen", Exactly(1), One, Part, Load, strings::strlen),
    on_keys("getrange", Exactly(3), One, Part, Load, strings::getrange),
    on_keys("substr", Exactly(3), One, Part, Load, strings::getrange),
    on_keys("setrange", Exactly(3), One, Write, Refuse, strings::setrange),
    on_keys("append", Exactly(2), One, Write, Refuse, strings::append),
    on_keys("incr", Exactly(1), One, Both, Refuse, |key, _| strings::incr(key, 1)),
    on_keys("decr", Exactly(1), One, Both, Refuse, |key, _| strings::incr(key, -1)),
    on_keys("incrby", Exactly(2), One, Both, Refuse, strings::incrby),
    on_keys("decrby", Exactly(2), One, Both, Refuse, strings::decrby),
    on_keys("incrbyfloat", Exactly(2), One, Both, Refuse, strings::incrbyfloat),
    on_keys("del", AtLeast(1), Sum, Write, Peek, key::del),
    on_keys("unlink", AtLeast(1), Sum, Write, Peek, key::del),
    on_keys("exists", AtLeast(1), Sum, Part, Load, key::exists),
    on_keys("touch", AtLeast(1), Sum, Part, Load, key::exists),
    on_keys("type", Exactly(1), One, Part, Load, key::type_of),
    on_keys("expire", AtLeast(2), One, Write, Peek, |key, args| expiry::expire(key, args, Ex, "expire")),
    on_keys("pexpire", AtLeast(2), One, Write, Peek, |key, args| expiry::expire(key, args, Px, "pexpire")),
    on_keys("expireat", AtLeast(2), One, Write, Peek, |key, args| expiry::expire(key, args, ExAt, "expireat")),
    on_keys("pexpireat", AtLeast(2), One, Write, Peek, |key, args| expiry::expire(key, args, PxAt, "pexpireat")),
    on_keys("ttl", Exactly(1), One, Part, Load, |key, _| expiry::ttl(key, Ex)),
    on_keys("pttl", Exactly(1), One, Part, Load, |key, _| expiry::ttl(key, Px)),
    on_keys("expiretime", Exactly(1), One, Part, Load, |key, _| expiry::ttl(key, ExAt)),
    on_keys("pexpiretime", Exactly(1), One, Part, Load, |key, _| expiry::ttl(key, PxAt)),
    on_keys("persist", Exactly(1), One, Write, Refuse, expiry::persist),
    on_keys("hget", Exactly(2), One, Part, Refuse, hashes::hget),
    on_keys("hmget", AtLeast(2), One, Part, Refuse, hashes::hmget),
    on_keys("hgetall", Exactly(1), One, Read, Refuse, hashes::hgetall),
    on_keys("hkeys", Exactly(1), One, Read, Refuse, hashes::hkeys),
    on_keys("hvals", Exactly(1), One, Read, Refuse, hashes::hvals),
    on_keys("hlen", Exactly(1), One, Part, Refuse, hashes::hlen),
    on_keys("hexists", Exactly(2), One, Part, Refuse, hashes::hexists),
    on_keys("hstrlen", Exactly(2), One, Part, Refuse, hashes::hstrlen),
    on_keys("hscan", AtLeast(2), One, Part, Refuse, hashes::hscan),
    on_keys("hset", AtLeast(3), One, Write, Refuse, hashes::hset),
    on_keys("hmset", AtLeast(3), One, Write, Refuse, hashes::hmset),
    on_keys("hsetnx", Exactly(3), One, Write, Refuse, hashes::hsetnx),
    on_keys("hdel", AtLeast(2), One, Write, Refuse, hashes::hdel),
    on_keys("hincrby", Exactly(3), One, Both, Refuse, hashes::hincrby),
    on_keys("hincrbyfloat", Exactly(3), One, Both, Refuse, hashes::hincrbyfloat),
    on_session("multi", Exactly(0), SessionCommand::Multi),
    on_session("exec", AtLeast(0), SessionCommand::Exec),
    on_session("discard", Exactly(0), SessionCommand::Discard),
    on_session("eval", AtLeast(2), SessionCommand::Eval),
    on_session("evalsha", AtLeast(2), SessionCommand::EvalSha),
    on_session("script", AtLeast(1), SessionCommand::Script),
    on_session("scan", AtLeast(1), SessionCommand::Scan),
    on_session("keys", Exactly(1), SessionCommand::Keys),
    on_session("dbsize", Exactly(0), SessionCommand::DbSize),
    on_session("flushdb", AtLeast(0), SessionCommand::FlushDb),
    on_session("flushall", AtLeast(0), SessionCommand::FlushAll),
    on_session("larder.sync", AtLeast(0), SessionCommand::Sync),
    on_session("larder.fetch", Exactly(2), SessionCommand::Fill(FillCommand::Fetch)),
    on_session("larder.fill", AtLeast(3), SessionCommand::Fill(FillCommand::Store)),
    on_session("larder.notfound", Exactly(2), SessionCommand::Fill(FillCommand::NotFound)),
    on_session("larder.abandon", Exactly(2), SessionCommand::Fill(FillCommand::Abandon)),
    on_session("larder.invalidate", AtLeast(2), SessionCommand::Invalidate),
    on_session("ping", AtLeast(0), SessionCommand::Ping),
    on_session("echo", Exactly(1), SessionCommand::Echo),
    on_session("time", Exactly(0), SessionCommand::Time),
    on_session("hello", AtLeast(0), SessionCommand::Hello),
    on_session("auth", AtLeast(1), SessionCommand::Auth),
    on_session("select", Exactly(1), SessionCommand::Select),
    on_session("client", AtLeast(1), SessionCommand::Client),
    on_session("info", AtLeast(0), SessionCommand::Info),
    on_session("config", AtLeast(1), SessionCommand::Config),
    on_session("cluster", AtLeast(1), SessionCommand::Cluster),
    on_session("reset", Exactly(0), SessionCommand::Reset),
    on_session("quit", AtLeast(0), SessionCommand::Quit),
    on_session("watch", AtLeast(1), SessionCommand::Watch),
    on_session("unwatch", Exactly(0), SessionCommand::Unwatch),
    on_session("rename", Exactly(2), SessionCommand::Rename),
    on_session("renamenx", Exactly(2), SessionCommand::RenameNx),
    on_session("memory", AtLeast(1), SessionCommand::Memory),
    Command { name: MEMORY_USAGE.name, arity: AtLeast(1), kind: Kind::Key(MEMORY_USAGE) },
    on_keys("hrandfield", AtLeast(1), One, Part, Refuse, hashes::hrandfield),
    on_keys("sadd", AtLeast(2), One, Write, Refuse, sets::sadd),
    on_keys("srem", AtLeast(2), One, Write, Refuse, sets::srem),
    on_keys("spop", AtLeast(1), One, Both, Refuse, sets::spop),
    on_keys("smembers", Exactly(1), One, Read, Refuse, sets::smembers),
    on_keys("sismember", Exactly(2), One, Part, Refuse, sets::sismember),
    on_keys("smismember", AtLeast(2), One, Part, Refuse, sets::smismember),
    on_keys("scard", Exactly(1), One, Part, Refuse, sets::scard),
    on_keys("srandmember", AtLeast(1), One, Part, Refuse, sets::srandmember),
    on_keys("sscan", AtLeast(2), One, Part, Refuse, sets::sscan),
    on_keys("sunion", AtLeast(1), Sets(SetOperation::Union), Read, Refuse, sets::smembers),
    on_keys("sinter", AtLeast(1), Sets(SetOperation::Intersection), Read, Refuse, sets::smembers),
    on_keys("sdiff", AtLeast(1), Sets(SetOperation::Difference), Read, Refuse, sets::smembers),
    on_keys("zadd", AtLeast(3), One, Both, Refuse, zsets::zadd),
    on_keys("zincrby", Exactly(3), One, Both, Refuse, zsets::zincrby),
    on_keys("zrem", AtLeast(2), One, Write, Refuse, zsets::zrem),
    on_keys("zscore", Exactly(2), One, Part, Refuse, zsets::zscore),
    on_keys("zmscore", AtLeast(2), One, Part, Refuse, zsets::zmscore),
    on_keys("zcard", Exactly(1), One, Part, Refuse, zsets::zcard),
    on_keys("zcount", Exactly(3), One, Part, Refuse, |key, args| zsets::zcount(key, args, Score)),
    on_keys("zlexcount", Exactly(3), One, Part, Refuse, |key, args| zsets::zcount(key, args, Lex)),
    on_keys("zrank", Exactly(2), One, Part, Refuse, |key, args| zsets::zrank(key, args, false)),
    on_keys("zrevrank", Exactly(2), One, Part, Refuse, |key, args| zsets::zrank(key, args, true)),
    on_keys("zrange", AtLeast(3), One, Part, Refuse, |key, args| zsets::zrange(key, args, None)),
    on_keys("zrevrange", AtLeast(3), One, Part, Refuse, |key, args| zsets::zrange(key, args, Some((Rank, true)))),
    on_keys("zrangebyscore", AtLeast(3), One, Part, Refuse, |key, args| zsets::zrange(key, args, Some((Score, false)))),
    on_keys("zrevrangebyscore", AtLeast(3), One, Part, Refuse, |key, args| {
        zsets::zrange(key, args, Some((Score, true)))
    }),
    on_keys("zrangebylex", AtLeast(3), One, Part, Refuse, |key, args| zsets::zrange(key, args, Some((Lex, false)))),
    on_keys("zrevrangebylex", AtLeast(3), One, Part, Refuse, |key, args| zsets::zrange(key, args, Some((Lex, true)))),
    on_keys("zremrangebyrank", Exactly(3), One, Write, Refuse, |key, args| zsets::zremrange(key, args, Rank)),
    on_keys("zremrangebyscore", Exactly(3), One, Write, Refuse, |key, args| zsets::zremrange(key, args, Score)),
    on_keys("zremrangebylex", Exactly(3), One, Write, Refuse, |key, args| zsets::zremrange(key, args, Lex)),
    on_keys("zpopmin", AtLeast(1), One, Both, Refuse, |key, args| zsets::zpop(key, args, false)),
    on_keys("zpopmax", AtLeast(1), One, Both, Refuse, |key, args| zsets::zpop(key, args, true)),
    on_keys("zrandmember", AtLeast(1), One, Part, Refuse, zsets::zrandmember),
    on_keys("zscan", AtLeast(2), One, Part, Refuse, zsets::zscan),
    joint("msetnx", AtLeast(2), JointCommand::MSetNx),
    joint("smove", Exactly(3), JointCommand::SMove),
    joint("sunionstore", AtLeast(2), JointCommand::StoreSet(SetOperation::Union)),
    joint("sinterstore", AtLeast(2), JointCommand::StoreSet(SetOperation::Intersection)),
    joint("sdiffstore", AtLeast(2), JointCommand::StoreSet(SetOperation::Difference)),
    joint("zunionstore", AtLeast(3), JointCommand::StoreSortedSet(SetOperation::Union)),
    joint("zinterstore", AtLeast(3), JointCommand::StoreSortedSet(SetOperation::Intersection)),
    joint("zdiffstore", AtLeast(3), JointCommand::StoreSortedSet(SetOperation::Difference)),
    on_session("slowlog", AtLeast(1), SessionCommand::SlowLog),
    on_session("command", AtLeast(0), SessionCommand::Command),
    on_session("readonly", Exactly(0), SessionCommand::ClusterHint),
    on_session("readwrite", Exactly(0), SessionCommand::ClusterHint),
    on_session("asking", Exactly(0), SessionCommand::ClusterHint),
    on_session("eval_ro", AtLeast(2), SessionCommand::Eval),
    on_session("evalsha_ro", AtLeast(2), SessionCommand::EvalSha),
    on_session("publish", Exactly(2), SessionCommand::Publish(ChannelKind::Plain)),
    on_session("spublish", Exactly(2), SessionCommand::Publish(ChannelKind::Sharded)),
    on_session("subscribe", AtLeast(1), SessionCommand::Subscribe(ChannelKind::Plain)),
    on_session("psubscribe", AtLeast(1), SessionCommand::Subscribe(ChannelKind::Pattern)),
    on_session("ssubscribe", AtLeast(1), SessionCommand::Subscribe(ChannelKind::Sharded)),
    on_session("unsubscribe", AtLeast(0), SessionCommand::Unsubscribe(ChannelKind::Plain)),
    on_session("punsubscribe", AtLeast(0), SessionCommand::Unsubscribe(ChannelKind::Pattern)),
    on_session("sunsubscribe", AtLeast(0), SessionCommand::Unsubscribe(ChannelKind::Sharded)),
    on_session("pubsub", AtLeast(1), SessionCommand::PubSub),
];

/// A hash table of the indexes into [`COMMANDS`], with linear probing. Three quarters of it are empty.
static BY_NAME: [Option<u8>; BY_NAME_LEN] = {
    assert!(COMMANDS.len() <= u8::MAX as usize);
    let mut table = [None; BY_NAME_LEN];
    let mut index = 0;
    while index < COMMANDS.len() {
        let mut place = first_place(COMMANDS[index].name.as_bytes());
        while table[place].is_some() {
            place = (place + 1) % BY_NAME_LEN;
        }
        table[place] = Some(index as u8);
        index += 1;
    }
    table
};
const BY_NAME_LEN: usize = 512;

/// What `EVAL` and `EVALSHA` become once the session has found their source and key.
pub(crate) static SCRIPT: KeyCommand =
    KeyCommand { name: "eval", keys: One, access: Both, with_origin: Refuse, apply: script::eval };

/// The same in a group with one owner, where a script may turn out to need further keys.
pub(crate) static OPEN_SCRIPT: KeyCommand =
    KeyCommand { name: "eval|open", apply: script::eval_or_ask_for_keys, ..SCRIPT };

/// What `MEMORY USAGE` becomes, because its key is its second argument.
pub(crate) const MEMORY_USAGE: KeyCommand =
    KeyCommand { name: "memory|usage", keys: One, access: Part, with_origin: Load, apply: key::memory_usage };

pub(crate) struct Command {
    pub(crate) name: &'static str,
    pub(crate) arity: Arity,
    pub(crate) kind: Kind,
}

/// The number of arguments after the name.
pub(crate) enum Arity {
    Exactly(usize),
    AtLeast(usize),
}

pub(crate) enum Kind {
    Key(KeyCommand),
    Session(SessionCommand),
}

pub(crate) struct KeyCommand {
    pub(crate) name: &'static str,
    pub(crate) keys: Keys,
    pub(crate) access: Access,
    pub(crate) with_origin: WithOrigin,
    /// Runs the command's step for one key.
    pub(crate) apply: Apply,
}

type Apply = fn(&mut Target<'_>, Args<'_>) -> Result;

/// How a command divides into one step for each key, and how their replies combine.
#[derive(Clone, Copy)]
pub(crate) enum Keys {
    One,
    /// Each argument is a key, and the replies form an array.
    List,
    /// Each argument is a key, and the replies are added up.
    Sum,
    /// Keys and values in turn.
    Pairs,
    /// Each argument is a key, and the replies are sets.
    Sets(SetOperation),
}

/// The permissions that a command needs.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Access {
    Read,
    /// A read of a part of the value. It runs at the owner, so that the rest stays there.
    Part,
    Write,
    Both,
}

impl Access {
    #[inline]
    pub(crate) fn writes(self) -> bool {
        matches!(self, Write | Both)
    }
}

impl Kind {
    pub(crate) fn writes(&self) -> bool {
        match self {
            Self::Key(command) => command.access.writes(),
            Self::Session(command) => {
                use SessionCommand::{Fill, Invalidate, Joint, Rename, RenameNx};
                matches!(command, Rename | RenameNx | Joint(_) | Fill(_) | Invalidate)
            }
        }
    }
}

/// How a command runs in a group with an origin.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum WithOrigin {
    /// On a copy of the value, which is loaded if need be.
    Load,
    /// On a copy of the value, if that is cached.
    Peek,
    Put,
    Refuse,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum SessionCommand {
    Multi,
    Exec,
    Discard,
    Eval,
    EvalSha,
    Script,
    Scan,
    Keys,
    DbSize,
    FlushDb,
    FlushAll,
    Sync,
    Fill(FillCommand),
    Invalidate,
    Ping,
    Echo,
    Time,
    Hello,
    Auth,
    Select,
    Client,
    Info,
    Config,
    Cluster,
    /// Tells a node of Redis Cluster to serve keys that are not its own. Any node of Larder does that anyway.
    ClusterHint,
    Reset,
    Quit,
    Watch,
    Unwatch,
    Rename,
    RenameNx,
    Memory,
    SlowLog,
    Command,
    Joint(JointCommand),
    Publish(ChannelKind),
    Subscribe(ChannelKind),
    Unsubscribe(ChannelKind),
    PubSub,
}

/// The commands that get a fill ticket, or use one.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum FillCommand {
    Fetch,
    Store,
    NotFound,
    Abandon,
}

/// Returns whether a command removes keys or members, with a result that does not depend on the order of such commands.
pub(crate) fn is_removal(name: &[u8]) -> bool {
    let removals = ["del", "unlink", "hdel", "srem", "zrem", "zremrangebyscore", "zremrangebylex"];
    removals.iter().any(|removal| removal.as_bytes().eq_ignore_ascii_case(name))
}

/// Returns the index of a request's command in [`COMMANDS`], after checking the number of its arguments.
#[inline]
pub(crate) fn find(request: Args<'_>) -> Result<usize> {
    let (name, args) = (request[0], &request[1..]);
    let index = index_of(name).ok_or_else(|| unknown_command(name, args))?;
    match COMMANDS[index].arity {
        Exactly(count) if args.len() == count => Ok(index),
        AtLeast(count) if args.len() >= count => Ok(index),
        _ => Err(ReplyError::arity(COMMANDS[index].name)),
    }
}

#[inline]
fn index_of(name: &[u8]) -> Option<usize> {
    let places = (first_place(name)..).map(|place| place % BY_NAME_LEN);
    let mut candidates = places.map_while(|place| BY_NAME[place]).map(usize::from);
    candidates.find(|index| COMMANDS[*index].name.as_bytes().eq_ignore_ascii_case(name))
}

/// Hashes a name by its length and three letters. The low five bits of a letter are the same in either case.
#[inline]
const fn first_place(name: &[u8]) -> usize {
    let [first, second, .., last] = *name else { return 0 };
    let letters = (first as usize % 32) * 149 + (second as usize % 32) * 53 + (last as usize % 32) * 17;
    (letters + name.len()) % BY_NAME_LEN
}

impl Command {
    /// Returns the names of the keys among `args`, whose number has been checked.
    pub(crate) fn keys<'a>(&self, args: Args<'a>) -> Result<SmallVec<&'a [u8], 2>> {
        use SessionCommand::{Eval, EvalSha, Fill, Joint, Memory, Rename, RenameNx, Watch};
        Ok(match &self.kind {
            // A wrong number of arguments is reported when the command runs.
            Kind::Key(command) => command.split(args).into_iter().flatten().map(|args| args[0]).collect(),
            Kind::Session(Rename | RenameNx | Watch) => args.into(),
            Kind::Session(Joint(joint)) => joint.keys(self.name, args)?.into(),
            Kind::Session(Eval | EvalSha) => script::split_args(args)?.0.into(),
            Kind::Session(Fill(_)) => args[..1].into(),
            Kind::Session(Memory) => args.get(1..2).unwrap_or_default().into(),
            Kind::Session(_) => SmallVec::new(),
        })
    }
}

impl KeyCommand {
    /// Returns the arguments of each step.
    #[inline]
    pub(crate) fn split<'a>(&self, args: Args<'a>) -> Result<Chunks<'a, &'a [u8]>> {
        Ok(args.chunks(match self.keys {
            One => args.len(),
            List | Sum | Sets(_) => 1,
            Pairs if args.len().is_multiple_of(2) => 2,
            Pairs => return Err(ReplyError::arity(self.name)),
        }))
    }
}

impl Keys {
    /// Combines the replies to a command's steps. If a step has failed, so has the command.
    #[inline]
    pub(crate) fn combine(self, replies: impl Iterator<Item = Reply>) -> Result {
        let mut results = replies.map(Reply::into_result);
        let count = |result: Result| result.map(|reply| i64::from(matches!(reply, Reply::Integer(1))));
        match self {
            One => results.next().unwrap_or(Ok(Reply::Null)),
            List => results.collect::<Result<_>>().map(Reply::Array),
            Sum => results.map(count).sum::<Result<_>>().map(Reply::Integer),
            Pairs => results.find(Result::is_err).unwrap_or(Ok(Reply::OK)),
            Sets(operation) => operation.apply(results).map(Reply::set),
        }
    }
}

const fn on_keys(
    name: &'static str,
    arity: Arity,
    keys: Keys,
    access: Access,
    with_origin: WithOrigin,
    apply: Apply,
) -> Command {
    Command { name, arity, kind: Kind::Key(KeyCommand { name, keys, access, with_origin, apply }) }
}

const fn on_session(name: &'static str, arity: Arity, command: SessionCommand) -> Command {
    Command { name, arity, kind: Kind::Session(command) }
}

const fn joint(name: &'static str, arity: Arity, command: JointCommand) -> Command {
    on_session(name, arity, SessionCommand::Joint(command))
}

#[cold]
fn unknown_command(name: &[u8], args: Args<'_>) -> ReplyError {
    let args: String = args.iter().take(32).map(|arg| format!("'{}' ", excerpt(arg))).collect();
    format!("ERR unknown command '{}', with args beginning with: {}", excerpt(name), excerpt(args.as_bytes())).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_found_in_either_case_and_no_other_name_is() {
        for (index, Command { name, .. }) in COMMANDS.iter().enumerate() {
            assert_eq!(index_of(name.as_bytes()), Some(index));
            assert_eq!(index_of(name.to_uppercase().as_bytes()), Some(index));
        }
        assert_eq!(["", "g", "'et", "gets"].map(|name| index_of(name.as_bytes())), [None; 4]);
    }
}
