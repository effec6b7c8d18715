//! [`Sandbox`]: an interpreter with limits, and without access to the system.
//!
//! A hook counts instructions and time, but can't interrupt a function of Lua's C library. So functions that can run
//! for long on little input are left out (patterns, `sort`), or have their arguments checked.

use std::{cell::Cell, fmt, time::Duration};

use mlua::{
    Function, HookTriggers, IntoLuaMulti, Lua, LuaOptions, MultiValue, Nil, StdLib, Table, Value as LuaValue, VmState,
    chunk::ChunkMode,
};
use tokio::time::Instant;

use crate::wire::ReplyError;

/// Several copies of a value of the default `max_value`.
pub(super) const MEMORY_MAX: usize = 64 << 20;

/// A lock or a rate limiter takes some dozens.
const INSTRUCTIONS_MAX: u32 = 5_000_000;

/// For all scripts of one edit, because a single instruction can copy megabytes. A script occupies a worker, so this
/// stays well below the silence after which peers give up on a node.
const TIME_MAX: Duration = Duration::from_millis(500);

const INSTRUCTIONS_PER_CHECK: u32 = 100;

/// The largest count or position that `unpack`, `string.rep` and `table.insert` accept.
const COUNT_MAX: f64 = 1_048_576.0;

const GLOBALS: [&str; 16] = [
    "assert", "error", "ipairs", "math", "next", "pairs", "rawequal", "rawget", "rawset", "select", "string", "table",
    "tonumber", "tostring", "type", "unpack",
];

pub(super) struct Sandbox {
    pub(super) lua: Lua,
    /// All that a script can see.
    pub(super) globals: Table,
    time_before: Duration,
    start: Instant,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Limit {
    Memory,
    Instructions,
    Time,
}

impl Sandbox {
    /// Creates an interpreter for a script whose predecessors have taken `time_before`.
    pub(super) fn new(time_before: Duration) -> mlua::Result<Self> {
        let (start, instructions) = (Instant::now(), Cell::new(0_u32));
        let lua = Lua::new_with(StdLib::STRING | StdLib::TABLE | StdLib::MATH, LuaOptions::new())?;
        let globals = globals(&lua)?;
        lua.set_memory_limit(MEMORY_MAX)?;
        lua.set_hook(HookTriggers::new().every_nth_instruction(INSTRUCTIONS_PER_CHECK), move |_, _| {
            instructions.update(|count| count.saturating_add(INSTRUCTIONS_PER_CHECK));
            if instructions.get() > INSTRUCTIONS_MAX {
                return Err(mlua::Error::external(Limit::Instructions));
            }
            check_time(time_before + start.elapsed()).map(|()| VmState::Continue)
        })?;
        Ok(Self { lua, globals, time_before, start })
    }

    pub(super) fn time_used(&self) -> Duration {
        self.time_before + self.start.elapsed()
    }

    /// Accepts only text, because Lua trusts bytecode.
    pub(super) fn compile(&self, source: &[u8]) -> mlua::Result<Function> {
        check_time(self.time_before)?;
        // Lua 5.1's parser doesn't protect the chunk's name from the collector (CVE-2025-49844).
        self.lua.gc_stop();
        let chunk = self.lua.load(source).set_name("@user_script").set_mode(ChunkMode::Text);
        let function = chunk.set_environment(self.globals.clone()).into_function();
        self.lua.gc_restart();
        function
    }
}

pub(super) fn exceeded_limit(error: &mlua::Error) -> Option<Limit> {
    match error {
        mlua::Error::CallbackError { cause, .. } => exceeded_limit(cause),
        mlua::Error::MemoryError(_) => Some(Limit::Memory),
        error => error.downcast_ref().copied(),
    }
}

fn check_time(used: Duration) -> mlua::Result<()> {
    if used > TIME_MAX { Err(mlua::Error::external(Limit::Time)) } else { Ok(()) }
}

fn globals(lua: &Lua) -> mlua::Result<Table> {
    let (all, globals) = (lua.globals(), lua.create_table()?);
    for name in GLOBALS {
        globals.raw_set(name, all.raw_get::<LuaValue>(name)?)?;
    }
    let (string, table): (Table, Table) = (all.raw_get("string")?, all.raw_get("table")?);
    for name in ["dump", "find", "gfind", "gmatch", "gsub", "match"] {
        string.raw_set(name, Nil)?;
    }
    for name in ["foreach", "foreachi", "sort"] {
        table.raw_set(name, Nil)?;
    }
    limit_counts(lua, &globals, "unpack", 0)?;
    limit_counts(lua, &string, "rep", 0)?;
    limit_counts(lua, &table, "insert", 1)?;
    globals.raw_set("pcall", lua.create_function(pcall)?)?;
    let missing = lua.create_function(|_, (_, name): (Table, String)| -> mlua::Result<()> {
        Err(mlua::Error::runtime(format!("Script attempted to access nonexistent global variable '{name}'")))
    })?;
    globals.set_metatable(Some(lua.create_table_from([("__index", missing)])?))?;
    Ok(globals)
}

/// Makes a function refuse large numbers in its arguments, except for the first and for `values` at the end.
fn limit_counts(lua: &Lua, library: &Table, name: &'static str, values: usize) -> mlua::Result<()> {
    let function: Function = library.raw_get(name)?;
    let checked = lua.create_function(move |lua, args: MultiValue| {
        for arg in args.iter().skip(1).rev().skip(values) {
            if lua.coerce_number(arg.clone())?.is_some_and(|count| !(-COUNT_MAX..=COUNT_MAX).contains(&count)) {
                return Err(mlua::Error::runtime(format!("bad argument to '{name}' (the limit is {COUNT_MAX})")));
            }
        }
        function.call::<MultiValue>(args)
    })?;
    library.raw_set(name, checked)
}

/// Unlike Lua's own `pcall`, this doesn't catch an exceeded limit.
fn pcall(lua: &Lua, (function, args): (Function, MultiValue)) -> mlua::Result<MultiValue> {
    match function.call::<MultiValue>(args) {
        Ok(results) => (true, results).into_lua_multi(lua),
        Err(error) if exceeded_limit(&error).is_some() => Err(error),
        Err(error) => (false, ReplyError::from(error).to_string()).into_lua_multi(lua),
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Memory => write!(f, "the script needs more than {} MiB", MEMORY_MAX >> 20),
            Self::Instructions => write!(f, "the script needs more than {INSTRUCTIONS_MAX} instructions"),
            Self::Time => write!(f, "the script needs more than {TIME_MAX:?}"),
        }
    }
}

impl std::error::Error for Limit {}
