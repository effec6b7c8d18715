//! Lua scripts. Each runs in an interpreter of its own, and reaches only its one key.

mod cache;
mod convert;
mod sandbox;

use std::cell::RefCell;

use larder_core::{Error, ErrorKind};
use mlua::{Lua, LuaString, Value as LuaValue, Variadic};

pub(crate) use self::cache::Scripts;
use self::sandbox::Sandbox;
use crate::{
    commands::{self, COMMANDS, Kind, SessionCommand},
    key::Target,
    wire::{Args, Reply, Result, integer},
};

/// Splits the arguments of `EVAL` into its keys and the rest.
pub(crate) fn split_args(args: Args<'_>) -> Result<(Args<'_>, Args<'_>)> {
    let count = integer(args[1])?.try_into().map_err(|_| "ERR Number of keys can't be negative")?;
    let split = args[2..].split_at_checked(count).ok_or("ERR Number of keys can't be greater than number of args")?;
    if count > 1 {
        Err("ERR a script can have only one key, because keys live on different nodes".into())
    } else {
        Ok(split)
    }
}

/// Runs `EVAL`. As in Redis, a script that fails keeps its earlier changes. One that exceeds a limit changes nothing.
pub(crate) fn eval(target: &mut Target<'_>, args: Args<'_>) -> Result {
    let (keys, argv) = split_args(args)?;
    let sandbox = Sandbox::new(target.script_time)?;
    let result = run(&sandbox, target, args[0], keys, argv);
    target.script_time = sandbox.time_used();
    if let Some(limit) = result.as_ref().err().and_then(sandbox::exceeded_limit) {
        let error = Error::new(ErrorKind::Invalid, format!("{limit}: nothing was written"));
        return Err(target.exceeded.insert(error).clone().into());
    }
    Ok(result?)
}

/// Returns the reply to `TIME`.
pub(crate) fn time(wall_ms: i64) -> Reply {
    Reply::Array([wall_ms / 1_000, wall_ms % 1_000 * 1_000].map(|part| Reply::bulk(part.to_string())).into())
}

fn run(
    sandbox: &Sandbox,
    target: &mut Target<'_>,
    source: &[u8],
    keys: Args<'_>,
    argv: Args<'_>,
) -> mlua::Result<Reply> {
    let (lua, script, target) = (&sandbox.lua, sandbox.compile(source)?, RefCell::new(target));
    let call = |words: Variadic<LuaValue>| call(&mut target.borrow_mut(), keys, &convert::words(&words)?);
    let table_with = |field: &'static str| {
        lua.create_function(move |lua: &Lua, text: LuaString| lua.create_table_from([(field, text)]))
    };
    lua.scope(|scope| {
        let raising = |lua: &Lua, words| convert::to_lua(lua, call(words).map_err(mlua::Error::external)?);
        let redis = lua.create_table_from([
            ("call", scope.create_function(raising)?),
            ("pcall", scope.create_function(|lua, words| convert::to_lua(lua, call(words).into()))?),
            ("status_reply", table_with("ok")?),
            ("error_reply", table_with("err")?),
            ("sha1hex", lua.create_function(|_, text: LuaString| Ok(cache::digest(&text.as_bytes())))?),
        ])?;
        sandbox.globals.raw_set("redis", redis)?;
        sandbox.globals.raw_set("KEYS", lua.create_sequence_from(keys.iter().map(LuaString::wrap))?)?;
        sandbox.globals.raw_set("ARGV", lua.create_sequence_from(argv.iter().map(LuaString::wrap))?)?;
        convert::to_reply(script.call(())?)
    })
}

/// Runs a command for a script.
fn call(target: &mut Target<'_>, keys: Args<'_>, words: &[Vec<u8>]) -> Result {
    let request: Vec<_> = words.iter().map(Vec::as_slice).collect();
    let command = match &COMMANDS[commands::find(&request)?].kind {
        Kind::Key(command) => command,
        Kind::Session(SessionCommand::Time) => return Ok(time(target.wall_ms)),
        Kind::Session(_) => return Err("ERR This Redis command is not allowed from script".into()),
    };
    let steps = command.split(&request[1..])?;
    if steps.clone().any(|args| !keys.contains(&args[0])) {
        return Err("ERR Script attempted to access a key other than KEYS[1]".into());
    }
    command.keys.combine(steps.map(|args| target.apply(command, args).into()))
}
