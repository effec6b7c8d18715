//! [`Sandbox`]: an interpreter with limits, and without access to the system.
//!
//! A hook counts instructions and time, but can't interrupt a function of Lua's C library. So functions that can run
//! for long on little input are replaced (patterns), have to call back into Lua (`sort`), or have their arguments
//! checked.

use std::{cell::Cell, fmt, rc::Rc, time::Duration};

use larder_core::group::TIMEOUT_MAX;
use mlua::{
    Function, HookTriggers, IntoLua, IntoLuaMulti, Lua, LuaOptions, LuaString, MultiValue, Nil, StdLib, Table,
    Value as LuaValue, VmState, chunk::ChunkMode,
};
use tokio::time::Instant;

use super::{libraries, patterns};
use crate::wire::ReplyError;

/// Several copies of a value of the default `max_value`.
pub(super) const MEMORY_MAX: usize = 64 << 20;

/// A lock or a rate limiter takes some dozens.
const INSTRUCTIONS_MAX: u64 = 5_000_000;

/// A hundred for each of the most keys that `KEYS` returns.
const SWEEP_INSTRUCTIONS_MAX: u64 = 100_000_000;

/// For all scripts of one edit, because a single instruction can copy megabytes. A script occupies a worker, so this
/// stays well below the silence after which peers give up on a node.
const TIME_MAX: Duration = Duration::from_millis(500);

const INSTRUCTIONS_PER_CHECK: u32 = 100;

/// How deeply the functions that call back into Lua may nest. Each level takes kilobytes of a worker's stack.
const NESTING_MAX: usize = 32;

/// The largest count or position that `unpack`, `string.rep` and `table.insert` accept.
const COUNT_MAX: f64 = 1_048_576.0;

pub(super) const MISSING_GLOBAL: &str = "Script attempted to access nonexistent global variable";

const GLOBALS: [&str; 18] = [
    "assert",
    "error",
    "getmetatable",
    "ipairs",
    "math",
    "next",
    "pairs",
    "rawequal",
    "rawget",
    "rawset",
    "select",
    "setmetatable",
    "string",
    "table",
    "tonumber",
    "tostring",
    "type",
    "unpack",
];

/// The flags that a first line `#!lua flags=…` may have. Only the first means something here.
const FLAGS: [&[u8]; 5] = [b"no-writes", b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys"];

pub(super) struct Sandbox {
    pub(super) lua: Lua,
    /// All that a script can see.
    pub(super) globals: Table,
    pub(super) meter: Rc<Meter>,
}

/// What ends a script even within `pcall`.
#[derive(Clone, Copy, Debug)]
pub(super) enum Limit {
    Memory,
    Instructions(u64),
    Time(Duration),
    Listing,
}

/// Counts a script's instructions and time.
pub(super) struct Meter {
    instructions: Cell<u64>,
    instructions_max: u64,
    nesting: Cell<usize>,
    time_before: Duration,
    time_max: Duration,
    start: Instant,
}

impl Meter {
    /// For a script whose predecessors in an edit have taken `time_before`.
    pub(super) fn for_edit(time_before: Duration) -> Self {
        let (instructions, nesting, start) = (Cell::new(0), Cell::new(0), Instant::now());
        Self { instructions, nesting, instructions_max: INSTRUCTIONS_MAX, time_before, time_max: TIME_MAX, start }
    }

    pub(super) fn for_sweep() -> Self {
        Self { instructions_max: SWEEP_INSTRUCTIONS_MAX, time_max: TIMEOUT_MAX, ..Self::for_edit(Duration::ZERO) }
    }

    pub(super) fn time_used(&self) -> Duration {
        self.time_before + self.start.elapsed()
    }

    /// Runs a function that may call back into Lua, and gives it the number of such calls, including its own.
    pub(super) fn nested<T>(&self, work: impl FnOnce(usize) -> mlua::Result<T>) -> mlua::Result<T> {
        let outer = self.nesting.replace(self.nesting.get() + 1);
        let result = if outer < NESTING_MAX { work(outer + 1) } else { Err(mlua::Error::runtime("C stack overflow")) };
        self.nesting.set(outer);
        result
    }

    pub(super) fn charge(&self, instructions: u64) -> mlua::Result<()> {
        self.instructions.update(|count| count.saturating_add(instructions));
        if self.instructions.get() > self.instructions_max {
            return Err(mlua::Error::external(Limit::Instructions(self.instructions_max)));
        }
        if self.time_used() > self.time_max { Err(mlua::Error::external(Limit::Time(self.time_max))) } else { Ok(()) }
    }
}

impl Sandbox {
    pub(super) fn new(meter: Meter) -> mlua::Result<Self> {
        let lua = Lua::new_with(StdLib::STRING | StdLib::TABLE | StdLib::MATH, LuaOptions::new())?;
        let meter = Rc::new(meter);
        let (globals, hooks_meter) = (globals(&lua, meter.clone())?, meter.clone());
        lua.set_memory_limit(MEMORY_MAX)?;
        lua.set_hook(HookTriggers::new().every_nth_instruction(INSTRUCTIONS_PER_CHECK), move |_, _| {
            hooks_meter.charge(INSTRUCTIONS_PER_CHECK.into()).map(|()| VmState::Continue)
        })?;
        Ok(Self { lua, globals, meter })
    }

    /// Returns the script, and whether it may write. Accepts only text, because Lua trusts bytecode.
    pub(super) fn compile(&self, source: &[u8]) -> mlua::Result<(Function, bool)> {
        self.meter.charge(0)?;
        let shebang_len =
            if source.starts_with(b"#!") { source.iter().take_while(|it| **it != b'\n').count() } else { 0 };
        let (shebang, source) = source.split_at(shebang_len);
        let may_write = shebang.is_empty() || !flags_of(shebang)?.contains(&FLAGS[0]);
        // A script sees the globals only through an empty table, so it can't assign to them.
        let refuse = self.lua.create_function(|lua, ()| -> mlua::Result<()> {
            let line = lua.inspect_stack(1, |frame| frame.current_line()).flatten().unwrap_or_default();
            Err(mlua::Error::runtime(format!("user_script:{line}: Attempt to modify a readonly table")))
        })?;
        let hooks = [("__index", LuaValue::Table(self.globals.clone())), ("__newindex", LuaValue::Function(refuse))];
        let environment = self.lua.create_table()?;
        environment.set_metatable(Some(self.lua.create_table_from(hooks)?))?;
        // Lua 5.1's parser doesn't protect the chunk's name from the collector (CVE-2025-49844).
        self.lua.gc_stop();
        let chunk = self.lua.load(source).set_name("@user_script").set_mode(ChunkMode::Text);
        let function = chunk.set_environment(environment).into_function();
        self.lua.gc_restart();
        Ok((function?, may_write))
    }

    /// Returns the script's results, or the value that it has thrown.
    pub(super) fn call_protected(&self, script: &Function) -> mlua::Result<Result<MultiValue, LuaValue>> {
        call_protected(&self.lua, script.into_lua_multi(&self.lua)?)
    }
}

pub(super) fn exceeded_limit(error: &mlua::Error) -> Option<Limit> {
    match error {
        mlua::Error::CallbackError { cause, .. } => exceeded_limit(cause),
        mlua::Error::MemoryError(_) => Some(Limit::Memory),
        error => error.downcast_ref().copied(),
    }
}

fn flags_of(shebang: &[u8]) -> mlua::Result<Vec<&[u8]>> {
    let flags = match Vec::from_iter(shebang.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()))[..] {
        [b"#!lua"] => Some(&[][..]),
        [b"#!lua", option] => option.strip_prefix(b"flags="),
        _ => None,
    };
    let flags = flags.map(|flags| Vec::from_iter(flags.split(|byte| *byte == b',').filter(|flag| !flag.is_empty())));
    let known = flags.filter(|flags| flags.iter().all(|flag| FLAGS.contains(flag)));
    known.ok_or_else(|| mlua::Error::runtime("Unexpected engine, option or flag in script shebang"))
}

/// What few scripts use is created on first use.
fn globals(lua: &Lua, meter: Rc<Meter>) -> mlua::Result<Table> {
    let (all, globals) = (lua.globals(), lua.create_table()?);
    for name in GLOBALS {
        globals.raw_set(name, all.raw_get::<LuaValue>(name)?)?;
    }
    let (string, table): (Table, Table) = (all.raw_get("string")?, all.raw_get("table")?);
    for name in ["dump", "find", "gfind", "gmatch", "gsub", "match"] {
        string.raw_set(name, Nil)?;
    }
    for name in ["foreach", "foreachi"] {
        table.raw_set(name, Nil)?;
    }
    let (sort, sorts_meter, strings_meter) = (table.raw_get::<Function>("sort")?, meter.clone(), meter.clone());
    let interruptible_sort = lua.create_function(move |lua, (items, is_less): (Table, Option<Function>)| {
        let by_operator = || lua.load("local a, b = ... return a < b").into_function();
        sorts_meter.nested(|_| sort.call::<()>((items, is_less.map_or_else(by_operator, Ok)?)))
    })?;
    table.raw_set("sort", interruptible_sort)?;
    limit_counts(lua, &globals, "unpack", 0)?;
    limit_counts(lua, &string, "rep", 0)?;
    limit_counts(lua, &table, "insert", 1)?;
    fill_on_use(lua, &string, move |lua, name| patterns::function(lua, name, strings_meter.clone()))?;
    fill_on_use(lua, &globals, move |lua, name| match (name, meter.clone()) {
        (b"pcall", meter) => lua.create_function(move |lua, args| meter.nested(|_| pcall(lua, args)))?.into_lua(lua),
        (b"xpcall", meter) => lua.create_function(move |lua, args| meter.nested(|_| xpcall(lua, args)))?.into_lua(lua),
        (_, meter) => match libraries::library(lua, name, &meter)? {
            LuaValue::Nil => Err(mlua::Error::runtime(format!("{MISSING_GLOBAL} '{}'", name.escape_ascii()))),
            library => Ok(library),
        },
    })?;
    Ok(globals)
}

fn fill_on_use(
    lua: &Lua,
    table: &Table,
    create: impl Fn(&Lua, &[u8]) -> mlua::Result<LuaValue> + 'static,
) -> mlua::Result<()> {
    let fill = lua.create_function(move |lua, (table, name): (Table, LuaString)| {
        let value = create(lua, &name.as_bytes())?;
        table.raw_set(name, &value).map(|()| value)
    })?;
    table.set_metatable(Some(lua.create_table_from([("__index", fill)])?))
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

/// Calls the first of `args` with the others. Unlike Lua's own `pcall`, this doesn't catch an exceeded limit.
fn call_protected(lua: &Lua, args: MultiValue) -> mlua::Result<Result<MultiValue, LuaValue>> {
    let (has_succeeded, mut values): (bool, MultiValue) = lua.globals().raw_get::<Function>("pcall")?.call(args)?;
    if has_succeeded {
        return Ok(Ok(values));
    }
    match values.pop_front().unwrap_or_default() {
        LuaValue::Error(error) if exceeded_limit(&error).is_some() => Err(*error),
        LuaValue::String(text) if text == "not enough memory" => Err(mlua::Error::external(Limit::Memory)),
        LuaValue::Error(error) => {
            Ok(Err(lua.create_table_from([("err", ReplyError::from(*error).0)])?.into_lua(lua)?))
        }
        thrown => Ok(Err(thrown)),
    }
}

/// As in Redis, an error that is a table with a text becomes that text.
fn pcall(lua: &Lua, args: MultiValue) -> mlua::Result<(bool, MultiValue)> {
    match call_protected(lua, args)? {
        Ok(values) => Ok((true, values)),
        Err(thrown) => {
            let text = thrown.as_table().map(|table| table.raw_get::<LuaValue>("err")).transpose()?;
            Ok((false, text.filter(LuaValue::is_string).unwrap_or(thrown).into_lua_multi(lua)?))
        }
    }
}

fn xpcall(lua: &Lua, (function, handler): (LuaValue, Function)) -> mlua::Result<(bool, MultiValue)> {
    match call_protected(lua, function.into_lua_multi(lua)?)? {
        Ok(values) => Ok((true, values)),
        Err(thrown) => Ok((false, handler.call(thrown)?)),
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Memory => write!(f, "the script needs more than {} MiB", MEMORY_MAX >> 20),
            Self::Instructions(max) => write!(f, "the script needs more than {max} instructions"),
            Self::Time(max) => write!(f, "the script needs more than {max:?}"),
            Self::Listing => write!(f, "a script can list keys only outside a transaction"),
        }
    }
}

impl std::error::Error for Limit {}
