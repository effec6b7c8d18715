//! [`Sandbox`]: an interpreter with limits, and without access to the system.
//!
//! A hook counts instructions and time, but can't interrupt a function of Lua's C library. So functions that can run
//! for long on little input are replaced (patterns), have to call back into Lua (`sort`), or have their arguments
//! checked.

use std::{
    cell::{Cell, RefCell},
    collections::HashMap,
    fmt,
    rc::Rc,
    time::Duration,
};

use larder_core::group::TIMEOUT_MAX;
use mlua::{
    Function, HookTriggers, IntoLua, IntoLuaMulti, Lua, LuaOptions, LuaString, MultiValue, Nil, RegistryKey, StdLib,
    Table, Value as LuaValue, VmState, chunk::ChunkMode,
};
use tokio::time::Instant;

use super::{
    bridge::{CallHandler, LuaBridge},
    convert::{self, TypeFields},
    libraries, patterns, redis_library,
    warm::Facades,
    work_clock::thread_time,
};
use crate::wire::{Args, Protocol, Reply, ReplyError};

/// Several copies of a value of the default `max_value`.
pub(super) const MEMORY_MAX: usize = 64 << 20;

/// A lock or a rate limiter takes some dozens.
const INSTRUCTIONS_MAX: u64 = 5_000_000;

/// A hundred for each of the most keys that `KEYS` returns.
const SWEEP_INSTRUCTIONS_MAX: u64 = 100_000_000;

/// For all scripts of one edit, because a single instruction can copy megabytes. A script occupies a worker, so this
/// stays well below the silence after which peers give up on a node.
const TIME_MAX: Duration = Duration::from_millis(500);

/// How many compiled scripts an interpreter keeps. An application has a few dozen.
const COMPILED_MAX: usize = 128;

const INSTRUCTIONS_PER_CHECK: u32 = 100;

/// How deeply the functions that call back into Lua may nest. Each level takes kilobytes of a worker's stack.
const NESTING_MAX: usize = 32;

/// The largest count or position that `unpack`, `string.rep` and `table.insert` accept.
const COUNT_MAX: f64 = 1_048_576.0;

pub(super) const MISSING_GLOBAL: &str = "Script attempted to access nonexistent global variable";

const GLOBALS: [&str; 15] = [
    "assert",
    "error",
    "getmetatable",
    "ipairs",
    "next",
    "pairs",
    "rawequal",
    "rawget",
    "rawset",
    "select",
    "setmetatable",
    "tonumber",
    "tostring",
    "type",
    "unpack",
];

/// The flags that a first line `#!lua flags=…` may have. Only the first means something here.
const FLAGS: [&[u8]; 5] = [b"no-writes", b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys"];

pub(super) struct Sandbox {
    pub(super) lua: Lua,
    pub(super) meter: Rc<Meter>,
    /// The protocol that the running script has chosen.
    pub(super) protocol: Rc<Cell<Protocol>>,
    /// An empty table, through which scripts see the globals and can't assign to them.
    environment: Table,
    bridge: LuaBridge,
    type_fields: TypeFields,
    facades: Rc<Facades>,
    compiled: RefCell<HashMap<Box<[u8]>, Rc<CompiledScript>, foldhash::fast::RandomState>>,
}

pub(super) struct CompiledScript {
    function: RegistryKey,
    pub(super) may_write: bool,
}

/// What ends a script even within `pcall`.
#[derive(Clone, Copy, Debug)]
pub(super) enum Limit {
    Memory,
    Instructions(u64),
    Time(Duration),
    Listing,
    /// The edit has ended without effect, for example because it needs further keys. Its target has the reason.
    Edit,
}

/// Counts a script's instructions and time.
pub(super) struct Meter {
    instructions: Cell<u64>,
    nesting: Cell<usize>,
    /// Whether the garbage holds references to Lua's values, of which mlua has only a few thousand.
    pub(super) has_iterators: Cell<bool>,
    limits: Cell<MeterLimits>,
}

#[derive(Clone, Copy)]
pub(super) struct MeterLimits {
    instructions_max: u64,
    time_before: Duration,
    time_max: Duration,
    start: MeterStart,
}

#[derive(Clone, Copy)]
enum MeterStart {
    /// Only the script's own work counts.
    ThreadTime(Duration),
    /// A sweep's waits for other nodes count too.
    RealTime(Instant),
}

impl MeterLimits {
    /// For a script whose predecessors in an edit have taken `time_before`.
    pub(super) fn for_edit(time_before: Duration) -> Self {
        Self {
            instructions_max: INSTRUCTIONS_MAX,
            time_before,
            time_max: TIME_MAX,
            start: MeterStart::ThreadTime(thread_time()),
        }
    }

    pub(super) fn for_sweep() -> Self {
        Self {
            instructions_max: SWEEP_INSTRUCTIONS_MAX,
            time_before: Duration::ZERO,
            time_max: TIMEOUT_MAX,
            start: MeterStart::RealTime(Instant::now()),
        }
    }

    pub(super) fn time_used(&self) -> Duration {
        let own = match self.start {
            MeterStart::ThreadTime(start) => thread_time().saturating_sub(start),
            MeterStart::RealTime(start) => start.elapsed(),
        };
        self.time_before + own
    }
}

impl Meter {
    pub(super) fn restart(&self, limits: MeterLimits) {
        self.instructions.set(0);
        self.limits.set(limits);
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
        let limits @ MeterLimits { instructions_max, time_max, .. } = self.limits.get();
        if self.instructions.get() > instructions_max {
            return Err(mlua::Error::external(Limit::Instructions(instructions_max)));
        }
        if limits.time_used() > time_max { Err(mlua::Error::external(Limit::Time(time_max))) } else { Ok(()) }
    }
}

impl Sandbox {
    pub(super) fn new() -> mlua::Result<Self> {
        let lua = Lua::new_with(StdLib::STRING | StdLib::TABLE | StdLib::MATH, LuaOptions::new())?;
        let limits = Cell::new(MeterLimits::for_edit(Duration::ZERO));
        let (instructions, nesting, has_iterators, facades, compiled) = Default::default();
        let meter = Rc::new(Meter { instructions, nesting, has_iterators, limits });
        let protocol = Rc::new(Cell::new(Protocol::Resp2));
        let (globals, redis) = (globals(&lua, meter.clone(), &facades)?, redis_library(&lua, protocol.clone())?);
        let bridge = LuaBridge::new(&lua, &globals, &redis)?;
        let type_fields = TypeFields::new(&lua)?;
        globals.raw_set("redis", facades.add(&lua, redis)?)?;

        let refuse = lua.create_function(|lua, ()| -> mlua::Result<()> {
            let line = lua.inspect_stack(1, |frame| frame.current_line()).flatten().unwrap_or_default();
            Err(mlua::Error::runtime(format!("user_script:{line}: Attempt to modify a readonly table")))
        })?;
        let hooks = [("__index", LuaValue::Table(globals)), ("__newindex", LuaValue::Function(refuse))];
        let environment = lua.create_table()?;
        environment.set_metatable(Some(lua.create_table_from(hooks)?))?;

        let hooks_meter = meter.clone();
        lua.set_memory_limit(MEMORY_MAX)?;
        lua.set_hook(HookTriggers::new().every_nth_instruction(INSTRUCTIONS_PER_CHECK), move |_, _| {
            hooks_meter.charge(INSTRUCTIONS_PER_CHECK.into()).map(|()| VmState::Continue)
        })?;
        Ok(Self { lua, meter, protocol, environment, bridge, type_fields, facades, compiled })
    }

    /// Accepts only text, because Lua trusts bytecode.
    pub(super) fn compile(&self, whole: &[u8]) -> mlua::Result<Rc<CompiledScript>> {
        self.meter.charge(0)?;
        if let Some(script) = self.compiled.borrow().get(whole) {
            return Ok(script.clone());
        }
        let shebang_len =
            if whole.starts_with(b"#!") { whole.iter().take_while(|it| **it != b'\n').count() } else { 0 };
        let (shebang, source) = whole.split_at(shebang_len);
        let may_write = shebang.is_empty() || !flags_of(shebang)?.contains(&FLAGS[0]);
        self.facades.expose_if_inspected(source)?;
        // Lua 5.1's parser doesn't protect the chunk's name from the collector (CVE-2025-49844).
        self.lua.gc_stop();
        let chunk = self.lua.load(source).set_name("@user_script").set_mode(ChunkMode::Text);
        let function = chunk.set_environment(self.environment.clone()).into_function();
        self.lua.gc_restart();
        let script = Rc::new(CompiledScript { function: self.lua.create_registry_value(function?)?, may_write });
        let mut compiled = self.compiled.borrow_mut();
        if compiled.len() == COMPILED_MAX {
            compiled.clear();
            self.lua.expire_registry_values();
        }
        compiled.insert(whole.into(), script.clone());
        Ok(script)
    }

    /// Returns the script's first result, or the value that it has thrown. `arguments` are its `KEYS` and `ARGV`.
    pub(super) fn launch(
        &self,
        script: &CompiledScript,
        arguments: [Args<'_>; 2],
        handler: CallHandler<'_>,
    ) -> mlua::Result<Result<Reply, LuaValue>> {
        self.protocol.set(Protocol::Resp2);
        let outcome = self.bridge.run(&script.function, arguments, handler, |result| {
            convert::to_reply(result, self.protocol.get(), &self.type_fields)
        });
        match outcome? {
            Ok(reply) => Ok(Ok(reply)),
            Err(thrown) => catch(&self.lua, thrown).map(Err),
        }
    }

    /// Returns whether no script has left anything that another could see.
    pub(super) fn is_unchanged(&self) -> bool {
        self.facades.are_untouched()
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
fn globals(lua: &Lua, meter: Rc<Meter>, facades: &Rc<Facades>) -> mlua::Result<Table> {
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
    for name in ["math", "string", "table"] {
        globals.raw_set(name, facades.add(lua, all.raw_get(name)?)?)?;
    }
    // A function that a script adds to `string` is also a method of its strings.
    lua.load("getmetatable('').__index = ...").call::<()>(globals.raw_get::<Table>("string")?)?;
    let facades = facades.clone();
    fill_on_use(lua, &globals, move |lua, name| match (name, meter.clone()) {
        (b"pcall", meter) => lua.create_function(move |lua, args| meter.nested(|_| pcall(lua, args)))?.into_lua(lua),
        (b"xpcall", meter) => lua.create_function(move |lua, args| meter.nested(|_| xpcall(lua, args)))?.into_lua(lua),
        (_, meter) => match libraries::library(lua, name, &meter)? {
            LuaValue::Table(library) => facades.add(lua, library)?.into_lua(lua),
            _ => Err(mlua::Error::runtime(format!("{MISSING_GLOBAL} '{}'", name.escape_ascii()))),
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

/// Calls the first of `args` with the others.
fn call_protected(lua: &Lua, args: MultiValue) -> mlua::Result<Result<MultiValue, LuaValue>> {
    let (has_succeeded, mut values): (bool, MultiValue) = lua.globals().raw_get::<Function>("pcall")?.call(args)?;
    if has_succeeded { Ok(Ok(values)) } else { catch(lua, values.pop_front().unwrap_or_default()).map(Err) }
}

/// Returns a thrown value as a script sees it. Unlike Lua's own `pcall`, this doesn't catch an exceeded limit.
fn catch(lua: &Lua, thrown: LuaValue) -> mlua::Result<LuaValue> {
    match thrown {
        LuaValue::Error(error) if exceeded_limit(&error).is_some() => Err(*error),
        LuaValue::String(text) if text == "not enough memory" => Err(mlua::Error::external(Limit::Memory)),
        LuaValue::Error(error) => lua.create_table_from([("err", ReplyError::from(*error).text)])?.into_lua(lua),
        thrown => Ok(thrown),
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
            Self::Edit => write!(f, "the script's edit has ended"),
        }
    }
}

impl std::error::Error for Limit {}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn time_in_which_the_thread_does_not_run_counts_only_for_a_sweep() {
        let limits = [MeterLimits::for_edit(Duration::ZERO), MeterLimits::for_sweep()];
        tokio::time::advance(2 * TIMEOUT_MAX).await;
        assert_eq!(limits.map(|it| it.time_used() > it.time_max), [false, true]);
        assert!(!limits[0].time_used().is_zero());
    }
}
