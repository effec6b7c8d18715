//! Lua scripts. Each script starts with a clean interpreter and runs as one edit. The exceptions are a *sweep*, a
//! script that lists keys and deletes them (`session/sweep.rs`), and a script that does nothing but remove keys of
//! several owners (`session/removals.rs`).

mod bridge;
mod cache;
mod convert;
mod decode;
mod libraries;
mod msgpack;
mod patterns;
mod sandbox;
mod sharing;
mod warm;
mod work_clock;

use std::{cell::Cell, rc::Rc, time::Duration};

use larder_core::{Error, ErrorKind, Excerpt, internal::Refusal};
use mlua::{Lua, LuaString, MultiValue, Table, Value as LuaValue, Variadic};

pub(crate) use self::cache::{KeptScript, Scripts, digest};
use self::{
    bridge::{BorrowedValue, OnError},
    sandbox::{Limit, MeterLimits, Sandbox},
    warm::with_sandbox,
};
use crate::{
    commands::{self, COMMANDS, Kind, SessionCommand},
    key::{KeyContext, NamedTargets, Target},
    pubsub::Publication,
    server::{REDIS_VERSION, REDIS_VERSION_NUMBER},
    wire::{Args, Protocol, Reply, ReplyError, Result, integer},
};

/// The levels of `redis.log`, whose numbers are their places.
const LOG_LEVELS: [&str; 4] = ["LOG_DEBUG", "LOG_VERBOSE", "LOG_NOTICE", "LOG_WARNING"];

/// The size limit of all messages of one script.
const PUBLISHED_LEN_MAX: usize = 32 << 20;

/// Runs a command for a script.
type CommandRunner<'a> = &'a mut dyn FnMut(Args<'_>) -> Result;

/// Splits the arguments of `EVAL` into its keys and the rest.
pub(crate) fn split_args(args: Args<'_>) -> Result<(Args<'_>, Args<'_>)> {
    let count = integer(args[1])?.try_into().map_err(|_| "ERR Number of keys can't be negative")?;
    Ok(args[2..].split_at_checked(count).ok_or("ERR Number of keys can't be greater than number of args")?)
}

/// Runs `EVAL` with one key or none.
pub(crate) fn eval(target: &mut Target<'_>, args: Args<'_>) -> Result {
    let (keys, _) = split_args(args)?;
    eval_on(&mut NamedTargets::One(target, keys.first().copied()), args)
}

/// Like [`eval`], but fails without effect if the script uses any other key.
pub(crate) fn eval_or_ask_for_keys(target: &mut Target<'_>, args: Args<'_>) -> Result {
    let (keys, _) = split_args(args)?;
    eval_on(&mut NamedTargets::OneAtFirst(target, keys.first().copied()), args)
}

/// Runs `EVAL`. As in Redis, a script that fails keeps its earlier changes. One that exceeds a limit changes nothing.
pub(crate) fn eval_on(targets: &mut NamedTargets<'_, '_>, args: Args<'_>) -> Result {
    let (context, limits) = (targets.first().context, MeterLimits::for_edit(targets.first().script_time));
    let (mut messages, mut published_len) = (Vec::new(), 0);
    let mut collect_messages = |reply: Reply| match reply {
        Reply::Publishing(mut publication) => {
            published_len += publication.cost();
            if published_len > PUBLISHED_LEN_MAX {
                return Err(ReplyError::unsupported(format!(
                    "a script publishes up to {} MiB",
                    PUBLISHED_LEN_MAX >> 20
                )));
            }
            // The script can't wait for the other nodes, so it learns of this node's subscribers, as in Redis Cluster.
            let receivers: u64 = publication.messages.iter().map(|it| context.channels.count_receivers(it)).sum();
            messages.append(&mut publication.messages);
            Ok(Reply::count(receivers))
        }
        reply => Ok(reply),
    };
    let mut runner = |request: Args<'_>| {
        let result = targets.run(request).and_then(&mut collect_messages);
        // A script that caught this would use up its time on calls that can only fail.
        if result.is_err() && targets.first().exceeded.is_some() { Err(Limit::Edit) } else { Ok(result) }
    };
    let result = with_sandbox(limits, |sandbox| run(sandbox, context, args, false, &mut runner));
    let first = targets.first();
    first.script_time = limits.time_used();
    if let Some(error) = first.exceeded.clone().map(ReplyError::from) {
        if error.refusal != Some(Refusal::NeedsMoreKeys) {
            context.unsupported.note_script(args[0], &error.text);
        }
        return Err(error);
    }
    if let Some(limit) = result.as_ref().err().and_then(sandbox::exceeded_limit) {
        if !matches!(limit, Limit::Listing) {
            context.unsupported.note_script(args[0], &limit.to_string());
        }
        return Err(first.exceeded.insert(limit_error(limit)).clone().into());
    }
    let result = result.unwrap_or_else(|error| Err(error.into()));
    if messages.is_empty() { result } else { Ok(Publication::of_script(result.into(), messages)) }
}

/// Runs `EVAL` as a sweep. This blocks for as long as `runner` does.
pub(crate) fn sweep(context: &KeyContext, args: Args<'_>, runner: CommandRunner<'_>) -> Result {
    let sandbox = Sandbox::new()?;
    sandbox.meter.restart(MeterLimits::for_sweep());
    run(&sandbox, context, args, true, &mut |request| Ok(runner(request)))?
}

/// Runs `EVAL` on no keys. `runner` makes up the replies to its calls.
pub(crate) fn rehearse(context: &KeyContext, args: Args<'_>, runner: CommandRunner<'_>) -> Result {
    with_sandbox(MeterLimits::for_edit(Duration::ZERO), |sandbox| {
        run(sandbox, context, args, false, &mut |request| Ok(runner(request)))
    })?
}

fn limit_error(limit: Limit) -> Error {
    // A script that lists keys runs again as a sweep.
    let refusal = if matches!(limit, Limit::Listing) { Refusal::NeedsListing } else { Refusal::EditRejected };
    refusal.error(ErrorKind::Invalid, format!("{limit}: nothing was written"))
}

/// The outer error is an exceeded limit or a fault of the source.
fn run(
    sandbox: &Sandbox,
    context: &KeyContext,
    args: Args<'_>,
    may_list: bool,
    runner: &mut dyn FnMut(Args<'_>) -> std::result::Result<Result, Limit>,
) -> mlua::Result<Result> {
    let (keys, argv) = split_args(args).map_err(mlua::Error::external)?;
    let source = args[0];
    let script = sandbox.compile(source)?;
    let mut call = |request: Args<'_>| {
        let result = match commands::find(request).map(|index| &COMMANDS[index].kind) {
            Ok(Kind::Session(SessionCommand::Scan | SessionCommand::Keys)) if !may_list => {
                return Err(mlua::Error::external(Limit::Listing));
            }
            Ok(kind)
                if !script.may_write
                    && (kind.writes() || matches!(kind, Kind::Session(SessionCommand::Publish(_)))) =>
            {
                Err("ERR Write commands are not allowed from read-only scripts.".into())
            }
            _ => runner(request).map_err(mlua::Error::external)?,
        };
        match result.as_ref().map_err(|error| (error, error.unsupported_reason())) {
            Err((_, Some(reason))) => context.unsupported.note_script(source, reason),
            Err((error, None)) => context.unsupported.note_request(request, error),
            Ok(_) => {}
        }
        Ok(result)
    };
    let mut handler = |words: &[BorrowedValue<'_>], on_error| {
        let result = match convert::with_request(words, |request| call(request)) {
            Ok(called) => called?,
            Err(error) => Err(error),
        };
        // A call may have waited for other nodes. And if `table.sort` makes the calls, no instruction runs between them.
        sandbox.meter.charge(1)?;
        match result {
            Err(error) if on_error == OnError::Throw => Err(mlua::Error::external(error)),
            result => Ok(convert::to_lua(result.into(), sandbox.protocol.get())),
        }
    };
    Ok(sandbox.launch(&script, [keys, argv], &mut handler)?.map_err(|thrown| {
        let error = convert::to_error(&thrown);
        if error.text.contains(sandbox::MISSING_GLOBAL) {
            context.unsupported.note_script(source, &error.text);
        }
        error
    }))
}

/// Returns the library `redis`, without the functions that run commands.
fn redis_library(lua: &Lua, protocol: Rc<Cell<Protocol>>) -> mlua::Result<Table> {
    let set_protocol = move |_: &Lua, version: u8| {
        let wanted = [Protocol::Resp2, Protocol::Resp3].into_iter().find(|protocol| *protocol as u8 == version);
        wanted.map(|wanted| protocol.set(wanted)).ok_or_else(|| mlua::Error::runtime("RESP version must be 2 or 3."))
    };
    let error_reply = |lua: &Lua, text: LuaString| {
        let text = text.as_bytes();
        let text = text.strip_prefix(b"-").unwrap_or(&text);
        let code: &[u8] = if text.contains(&b' ') { b"" } else { b"ERR " };
        lua.create_table_from([("err", lua.create_string([code, text].concat())?)])
    };
    let log = |_: &Lua, (_level, words): (u8, Variadic<LuaValue>)| {
        // An edit may run its script twice, and a client must not be able to fill the log.
        tracing::debug!(text = %Excerpt(words.iter().find_map(LuaValue::as_string).map(LuaString::to_string_lossy).unwrap_or_default()), "a script logs");
        Ok(())
    };
    let redis = lua.create_table_from([
        ("status_reply", lua.create_function(|lua, text: LuaString| lua.create_table_from([("ok", text)]))?),
        ("error_reply", lua.create_function(error_reply)?),
        ("sha1hex", lua.create_function(|_, text: LuaString| Ok(digest(&text.as_bytes())))?),
        ("setresp", lua.create_function(set_protocol)?),
        ("log", lua.create_function(log)?),
        // Redis 7 always replicates a script's effects, as a copy does here.
        ("replicate_commands", lua.create_function(|_, _: MultiValue| Ok(true))?),
    ])?;
    redis.raw_set("REDIS_VERSION", REDIS_VERSION)?;
    redis.raw_set("REDIS_VERSION_NUM", REDIS_VERSION_NUMBER)?;
    LOG_LEVELS.iter().enumerate().try_for_each(|(number, name)| redis.raw_set(*name, number))?;
    Ok(redis)
}
