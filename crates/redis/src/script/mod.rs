//! Lua scripts. Each runs in an interpreter of its own, and reaches only its keys, unless it is a sweep.

mod cache;
mod convert;
mod libraries;
mod patterns;
mod sandbox;

use std::{
    cell::{Cell, RefCell},
    slice,
};

use larder_core::{Error, ErrorKind, Excerpt};
use mlua::{Lua, LuaString, MultiValue, Table, Value as LuaValue, Variadic};

pub(crate) use self::cache::{Scripts, digest};
use self::sandbox::{Limit, Meter, Sandbox};
use crate::{
    commands::{self, COMMANDS, Kind, SessionCommand},
    key::{KeyContext, NamedTargets, Target},
    server::{REDIS_VERSION, REDIS_VERSION_NUMBER},
    wire::{Args, Protocol, Reply, ReplyError, Result, integer},
};

/// The levels of `redis.log`, whose numbers are their places.
const LOG_LEVELS: [&str; 4] = ["LOG_DEBUG", "LOG_VERBOSE", "LOG_NOTICE", "LOG_WARNING"];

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
    eval_on(&mut NamedTargets { names: &keys[..keys.len().min(1)], targets: slice::from_mut(target) }, args)
}

/// Runs `EVAL`. As in Redis, a script that fails keeps its earlier changes. One that exceeds a limit changes nothing.
pub(crate) fn eval_on(targets: &mut NamedTargets<'_, '_>, args: Args<'_>) -> Result {
    let (context, sandbox) =
        (targets.targets[0].context, Sandbox::new(Meter::for_edit(targets.targets[0].script_time))?);
    let result = run(&sandbox, context, args, false, &mut |request| targets.run(request));
    let first = &mut targets.targets[0];
    first.script_time = sandbox.meter.time_used();
    if let Some(limit) = result.as_ref().err().and_then(sandbox::exceeded_limit) {
        return Err(first.exceeded.insert(limit_error(limit)).clone().into());
    }
    result?
}

/// Returns whether a script has ended without effect because it lists keys, and has to run again as a sweep.
pub(crate) fn needs_sweep(error: &ReplyError) -> bool {
    error.0 == ReplyError::from(limit_error(Limit::Listing)).0
}

/// Runs `EVAL` as a sweep. This blocks for as long as `runner` does.
pub(crate) fn sweep(context: &KeyContext, args: Args<'_>, runner: CommandRunner<'_>) -> Result {
    run(&Sandbox::new(Meter::for_sweep())?, context, args, true, runner)?
}

/// Returns the reply to `TIME`.
pub(crate) fn time(wall_ms: i64) -> Reply {
    Reply::Array([wall_ms / 1_000, wall_ms % 1_000 * 1_000].map(|part| Reply::bulk(part.to_string())).into())
}

fn limit_error(limit: Limit) -> Error {
    Error::new(ErrorKind::Invalid, format!("{limit}: nothing was written"))
}

/// The outer error is an exceeded limit or a fault of the source.
fn run(
    sandbox: &Sandbox,
    context: &KeyContext,
    args: Args<'_>,
    may_list: bool,
    runner: CommandRunner<'_>,
) -> mlua::Result<Result> {
    let (keys, argv) = split_args(args).map_err(mlua::Error::external)?;
    let (lua, source, protocol, runner) = (&sandbox.lua, args[0], Cell::new(Protocol::Resp2), RefCell::new(runner));
    let (script, may_write) = sandbox.compile(source)?;
    let call = |words: Variadic<LuaValue>| {
        let words = match convert::words(&words) {
            Ok(words) => words,
            Err(error) => return Ok(Err(error)),
        };
        let request: Vec<_> = words.iter().map(Vec::as_slice).collect();
        let result = match commands::find(&request).map(|index| &COMMANDS[index].kind) {
            Ok(Kind::Session(SessionCommand::Scan | SessionCommand::Keys)) if !may_list => {
                return Err(mlua::Error::external(Limit::Listing));
            }
            Ok(kind) if kind.writes() && !may_write => {
                Err("ERR Write commands are not allowed from read-only scripts.".into())
            }
            _ => runner.borrow_mut()(&request),
        };
        match result.as_ref().map_err(|error| (error, error.unsupported_reason())) {
            Err((_, Some(reason))) => context.unsupported.note_script(source, reason),
            Err((error, None)) => context.unsupported.note_request(&request, error),
            // A call may have waited for other nodes.
            Ok(_) => sandbox.meter.charge(0)?,
        }
        Ok(result)
    };
    lua.scope(|scope| {
        let redis = redis_library(lua)?;
        let raising =
            |lua: &Lua, words| convert::to_lua(lua, call(words)?.map_err(mlua::Error::external)?, protocol.get());
        redis.raw_set("call", scope.create_function(raising)?)?;
        redis.raw_set(
            "pcall",
            scope.create_function(|lua, words| convert::to_lua(lua, call(words)?.into(), protocol.get()))?,
        )?;
        let set_protocol = scope.create_function(|_, version: u8| {
            let wanted = [Protocol::Resp2, Protocol::Resp3].into_iter().find(|protocol| *protocol as u8 == version);
            wanted
                .map(|wanted| protocol.set(wanted))
                .ok_or_else(|| mlua::Error::runtime("RESP version must be 2 or 3."))
        })?;
        redis.raw_set("setresp", set_protocol)?;
        sandbox.globals.raw_set("redis", redis)?;
        sandbox.globals.raw_set("KEYS", lua.create_sequence_from(keys.iter().map(LuaString::wrap))?)?;
        sandbox.globals.raw_set("ARGV", lua.create_sequence_from(argv.iter().map(LuaString::wrap))?)?;
        match sandbox.call_protected(&script)? {
            Ok(mut values) => convert::to_reply(values.pop_front().unwrap_or_default(), protocol.get()).map(Ok),
            Err(thrown) => {
                let error = convert::to_error(&thrown);
                if error.0.contains(sandbox::MISSING_GLOBAL) {
                    context.unsupported.note_script(source, &error.0);
                }
                Ok(Err(error))
            }
        }
    })
}

/// Returns the parts of the library `redis` that need nothing of the running script.
fn redis_library(lua: &Lua) -> mlua::Result<Table> {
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
        ("log", lua.create_function(log)?),
        // Redis 7 always replicates a script's effects, as a copy does here.
        ("replicate_commands", lua.create_function(|_, _: MultiValue| Ok(true))?),
    ])?;
    redis.raw_set("REDIS_VERSION", REDIS_VERSION)?;
    redis.raw_set("REDIS_VERSION_NUM", REDIS_VERSION_NUMBER)?;
    LOG_LEVELS.iter().enumerate().try_for_each(|(number, name)| redis.raw_set(*name, number))?;
    Ok(redis)
}
