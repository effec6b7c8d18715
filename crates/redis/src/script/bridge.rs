//! [`LuaBridge`] starts a script and serves its `redis.call` through Lua's C API.
//!
//! mlua's safe interface makes a protected call for each value, which costs several times as much as a rate limiter's
//! own work. Here a whole run is one protected call. Everything else, from compiling to the libraries, uses mlua.
//!
//! Lua reports an error, including a lack of memory, with `longjmp`, which runs no destructors. So this module keeps
//! two kinds of functions apart:
//!
//! - [`start_script`], [`call_command`] and [`push`] may fail in Lua. They own nothing that has a destructor.
//! - All other code only reads Lua's stack, which can't fail and never starts the collector.

#![allow(unsafe_code, reason = "calls Lua's C API")]

use std::{
    cell::Cell,
    ffi::c_int,
    marker::PhantomData,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    ptr::{self, NonNull},
    rc::Rc,
    slice, thread,
};

use larder_core::Value;
use mlua::{
    Function, Lua, RegistryKey, Table, Value as LuaValue,
    ffi::{self, LUA_REGISTRYINDEX, lua_State},
};
use smallvec::SmallVec;

use crate::wire::Args;

/// The slots of Lua's stack that are reserved for reading a result. Each level of tables takes up to three.
const READ_SLOTS: c_int = 256;

/// Runs the command with these words for `redis.call` or `redis.pcall`. An error is thrown in the script.
pub(super) type CallHandler<'a> = &'a mut dyn FnMut(&[BorrowedValue<'_>], OnError) -> mlua::Result<OwnedValue>;

/// What a script wants to happen if a command fails.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OnError {
    Throw,
    Return,
}

/// A value for a script.
#[derive(Default)]
pub(super) enum OwnedValue {
    #[default]
    Nil,
    Boolean(bool),
    Number(f64),
    String(Value),
    Array(Vec<OwnedValue>),
    Table(Vec<(OwnedValue, OwnedValue)>),
}

/// A value from a script, which stays on Lua's stack during `'s`.
#[derive(Clone, Copy)]
pub(super) enum BorrowedValue<'s> {
    Nil,
    Boolean(bool),
    Number(f64),
    String(&'s [u8]),
    Table(BorrowedTable<'s>),
    Other,
}

/// Its methods ignore the metatable, so they run no code of the script.
#[derive(Clone, Copy)]
pub(super) struct BorrowedTable<'s> {
    frame: StackFrame,
    index: c_int,
    lifetime: PhantomData<&'s ()>,
}

pub(super) struct LuaBridge {
    /// Keeps the state of `frame` alive.
    lua: Lua,
    /// The frame in which no function runs.
    frame: StackFrame,
    start_script: RegistryKey,
    globals: RegistryKey,
    /// The strings `KEYS` and `ARGV`.
    argument_names: [RegistryKey; 2],
    calls: Rc<CallState>,
}

/// What [`call_command`] needs and must not own.
#[derive(Default)]
struct CallState {
    /// Points to a [`CallHandler`] while a script runs, except during a call.
    handler: Cell<Option<NonNull<()>>>,
    reply: Cell<OwnedValue>,
    /// The handler's error or panic, until it has been thrown.
    failure: Cell<Option<thread::Result<mlua::Error>>>,
}

/// The argument of [`start_script`].
struct ScriptStart<'a> {
    bridge: &'a LuaBridge,
    script: &'a RegistryKey,
    arguments: [Args<'a>; 2],
}

#[derive(Clone, Copy)]
struct StackFrame {
    state: *mut lua_State,
    /// The highest index that can be used without growing the stack.
    index_max: c_int,
}

impl LuaBridge {
    /// Adds `call` and `pcall` to the library `redis`. Neither this nor [`run`](Self::run) may be called by a function
    /// that `lua` is running.
    pub(super) fn new(lua: &Lua, globals: &Table, redis: &Table) -> mlua::Result<Self> {
        let calls = Rc::new(CallState::default());
        let failed_calls = calls.clone();
        // An error has to pass through mlua's other functions, so mlua throws it.
        let throw = lua.create_function(move |_, ()| match failed_calls.failure.take() {
            Some(failure) => Err(failure.unwrap_or_else(|panic| resume_unwind(panic))),
            None => Ok(()),
        })?;
        let mut state = ptr::null_mut();
        for (name, throws) in [("call", true), ("pcall", false)] {
            // SAFETY: The closure gets the upvalues that `call_command` expects. `throw` keeps the `CallState` alive.
            let function: Function = unsafe {
                lua.exec_raw((&throw, throws), |own_state| {
                    state = own_state;
                    ffi::lua_pushlightuserdata(state, Rc::as_ptr(&calls).cast_mut().cast());
                    ffi::lua_pushcclosure(state, call_command, 3);
                })?
            };
            redis.raw_set(name, function)?;
        }
        let memory_limit = lua.set_memory_limit(0)?;
        // SAFETY: Without a memory limit, growing the stack raises no error. The frame keeps that room for good.
        let has_room = unsafe { ffi::lua_checkstack(state, READ_SLOTS) != 0 };
        lua.set_memory_limit(memory_limit)?;
        // SAFETY: Only `run` can reach the function, and passes the argument that it expects.
        let start_script = unsafe { lua.create_c_function(start_script)? };
        Ok(Self {
            lua: lua.clone(),
            frame: StackFrame { state, index_max: if has_room { READ_SLOTS } else { 0 } },
            start_script: lua.create_registry_value(start_script)?,
            globals: lua.create_registry_value(globals)?,
            argument_names: [lua.create_registry_value("KEYS")?, lua.create_registry_value("ARGV")?],
            calls,
        })
    }

    /// Runs `script` with these `KEYS` and `ARGV`. Returns what `read` makes of its first result, or the value that it
    /// has thrown.
    pub(super) fn run<T>(
        &self,
        script: &RegistryKey,
        arguments: [Args<'_>; 2],
        mut handler: CallHandler<'_>,
        read: impl FnOnce(BorrowedValue<'_>) -> mlua::Result<T>,
    ) -> mlua::Result<Result<T, LuaValue>> {
        let start = ScriptStart { bridge: self, script, arguments };
        let state = self.frame.state;
        self.frame.with_two_slots(|first| {
            self.calls.handler.set(Some(NonNull::from(&mut handler).cast()));
            // SAFETY: The frame has room for both values, and `start` and `handler` outlive the protected call.
            let status = unsafe {
                ffi::lua_rawgeti_(state, LUA_REGISTRYINDEX, self.start_script.id());
                ffi::lua_pushlightuserdata(state, ptr::from_ref(&start).cast_mut().cast());
                ffi::lua_pcall(state, 1, 1, 0)
            };
            self.calls.handler.set(None);
            if status == ffi::LUA_OK {
                // SAFETY: The result stays on the stack until this closure returns.
                read(unsafe { self.frame.value_at(first) }).map(Ok)
            } else {
                // SAFETY: The call has left the thrown value on top of the stack.
                self.lua.exec_raw_lua(|lua| unsafe { lua.pop() }).map(Err)
            }
        })
    }
}

impl BorrowedTable<'_> {
    /// Reads the field whose name is in the registry.
    pub(super) fn field<T>(
        self,
        name: &RegistryKey,
        read: impl FnOnce(BorrowedValue<'_>) -> mlua::Result<T>,
    ) -> mlua::Result<T> {
        // SAFETY: The table is on the stack, and the field stays there until the closure returns.
        self.frame.with_two_slots(|first| unsafe {
            ffi::lua_rawgeti_(self.frame.state, LUA_REGISTRYINDEX, name.id());
            ffi::lua_rawget_(self.frame.state, self.index);
            read(self.frame.value_at(first))
        })
    }

    /// Visits the items from 1 up to the first `nil`.
    pub(super) fn for_each_item(
        self,
        mut visit: impl FnMut(BorrowedValue<'_>) -> mlua::Result<()>,
    ) -> mlua::Result<()> {
        // SAFETY: The table is on the stack, and each item stays there during its visit.
        self.frame.with_two_slots(|first| unsafe {
            for number in 1..=c_int::MAX {
                ffi::lua_rawgeti_(self.frame.state, self.index, number);
                match self.frame.value_at(first) {
                    BorrowedValue::Nil => break,
                    item => visit(item)?,
                }
                ffi::lua_pop(self.frame.state, 1);
            }
            Ok(())
        })
    }

    pub(super) fn for_each_pair(
        self,
        mut visit: impl FnMut(BorrowedValue<'_>, BorrowedValue<'_>) -> mlua::Result<()>,
    ) -> mlua::Result<()> {
        // SAFETY: As for the items. `lua_next` fails only for a key that the table lacks, and nothing changes the table.
        self.frame.with_two_slots(|first| unsafe {
            ffi::lua_pushnil(self.frame.state);
            while ffi::lua_next(self.frame.state, self.index) != 0 {
                visit(self.frame.value_at(first), self.frame.value_at(first + 1))?;
                ffi::lua_pop(self.frame.state, 1);
            }
            Ok(())
        })
    }
}

impl StackFrame {
    /// Passes the index of the first of two free slots to `work`, and empties both afterwards.
    fn with_two_slots<T>(self, work: impl FnOnce(c_int) -> mlua::Result<T>) -> mlua::Result<T> {
        // SAFETY: A frame is used only while its state is alive.
        let top = unsafe { ffi::lua_gettop(self.state) };
        if top + 2 > self.index_max {
            return Err(mlua::Error::runtime("reached lua stack limit"));
        }
        let result = work(top + 1);
        // SAFETY: This removes only what `work` has pushed.
        unsafe { ffi::lua_settop(self.state, top) };
        result
    }

    /// # Safety
    ///
    /// The value at the positive `index` must stay on the stack during `'s`.
    unsafe fn value_at<'s>(self, index: c_int) -> BorrowedValue<'s> {
        // SAFETY: Each value is read as its own type, so Lua converts and allocates nothing.
        unsafe {
            match ffi::lua_type(self.state, index) {
                ffi::LUA_TNIL => BorrowedValue::Nil,
                ffi::LUA_TBOOLEAN => BorrowedValue::Boolean(ffi::lua_toboolean(self.state, index) != 0),
                ffi::LUA_TNUMBER => BorrowedValue::Number(ffi::lua_tonumber(self.state, index)),
                ffi::LUA_TSTRING => {
                    let mut len = 0;
                    let start = ffi::lua_tolstring(self.state, index, &mut len);
                    BorrowedValue::String(slice::from_raw_parts(start.cast(), len))
                }
                ffi::LUA_TTABLE => BorrowedValue::Table(BorrowedTable { frame: self, index, lifetime: PhantomData }),
                _ => BorrowedValue::Other,
            }
        }
    }
}

impl CallState {
    /// Passes the running function's arguments to the handler. Returns whether that has left a reply, and not a failure.
    ///
    /// # Safety
    ///
    /// `state` must be running a C function.
    unsafe fn handle(&self, state: *mut lua_State, on_error: OnError) -> bool {
        let handler = self.handler.take();
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            let handler = handler.ok_or_else(|| mlua::Error::runtime("no script is running"))?;
            let frame = StackFrame { state, index_max: ffi::LUA_MINSTACK };
            // SAFETY: The arguments stay on the stack. `run` has lent the handler, and its pointer is out of the cell.
            unsafe {
                let words: SmallVec<_, 8> =
                    (1..ffi::lua_gettop(state) + 1).map(|index| frame.value_at(index)).collect();
                handler.cast::<CallHandler<'_>>().as_mut()(&words, on_error)
            }
        }));
        self.handler.set(handler);
        let has_reply = matches!(outcome, Ok(Ok(_)));
        match outcome {
            Ok(Ok(reply)) => self.reply.set(reply),
            Ok(Err(error)) => self.failure.set(Some(Ok(error))),
            Err(panic) => self.failure.set(Some(Err(panic))),
        }
        has_reply
    }
}

/// Sets `KEYS` and `ARGV`, and calls the script. Its argument points to a [`ScriptStart`].
unsafe extern "C-unwind" fn start_script(state: *mut lua_State) -> c_int {
    // SAFETY: A C function has 20 free slots, and this frame holds only references.
    unsafe {
        let ScriptStart { bridge, script, arguments } = &*ffi::lua_touserdata(state, 1).cast::<ScriptStart<'_>>();
        ffi::lua_rawgeti_(state, LUA_REGISTRYINDEX, bridge.globals.id());
        for (name, words) in bridge.argument_names.iter().zip(arguments) {
            ffi::lua_rawgeti_(state, LUA_REGISTRYINDEX, name.id());
            ffi::lua_createtable(state, words.len().try_into().unwrap_or(0), 0);
            for (word, number) in words.iter().zip(1..) {
                ffi::lua_pushlstring(state, word.as_ptr().cast(), word.len());
                ffi::lua_rawseti_(state, -2, number);
            }
            ffi::lua_rawset(state, -3);
        }
        ffi::lua_rawgeti_(state, LUA_REGISTRYINDEX, script.id());
        ffi::lua_call(state, 0, 1);
    }
    1
}

/// Implements `redis.call` and `redis.pcall`. Its upvalues are the function that throws a failure, whether a command's
/// error is one, and a pointer to the [`CallState`].
unsafe extern "C-unwind" fn call_command(state: *mut lua_State) -> c_int {
    // SAFETY: This frame holds only references. Scripts have no finalizers, so no call replaces the reply during `push`.
    unsafe {
        let throws = ffi::lua_toboolean(state, ffi::lua_upvalueindex(2)) != 0;
        let calls = &*ffi::lua_touserdata(state, ffi::lua_upvalueindex(3)).cast::<CallState>();
        let has_reply = calls.handle(state, if throws { OnError::Throw } else { OnError::Return });
        ffi::lua_settop(state, 0);
        if has_reply {
            push(state, &*calls.reply.as_ptr());
            calls.reply.set(OwnedValue::Nil);
        } else {
            ffi::lua_pushvalue(state, ffi::lua_upvalueindex(1));
            ffi::lua_call(state, 0, 1);
        }
    }
    1
}

/// # Safety
///
/// The stack must have a free slot, and no frame up to the protected call may own a value with a destructor.
unsafe fn push(state: *mut lua_State, value: &OwnedValue) {
    // SAFETY: A table reserves the slots for itself, a name and a value. This frame holds only references.
    unsafe {
        match value {
            OwnedValue::Nil => ffi::lua_pushnil(state),
            OwnedValue::Boolean(is_true) => ffi::lua_pushboolean(state, c_int::from(*is_true)),
            OwnedValue::Number(number) => ffi::lua_pushnumber(state, *number),
            OwnedValue::String(text) => {
                let bytes: &[u8] = text;
                ffi::lua_pushlstring(state, bytes.as_ptr().cast(), bytes.len());
            }
            OwnedValue::Array(items) => {
                ffi::luaL_checkstack(state, 3, ptr::null());
                // The length of a table with holes depends on how it has grown, and in Redis it starts empty.
                let has_holes = items.iter().any(|item| matches!(item, OwnedValue::Nil));
                ffi::lua_createtable(state, if has_holes { 0 } else { items.len().try_into().unwrap_or(0) }, 0);
                for (item, number) in items.iter().zip(1..) {
                    push(state, item);
                    ffi::lua_rawseti_(state, -2, number);
                }
            }
            OwnedValue::Table(fields) => {
                ffi::luaL_checkstack(state, 3, ptr::null());
                ffi::lua_createtable(state, 0, 1);
                for (name, value) in fields {
                    push(state, name);
                    push(state, value);
                    ffi::lua_rawset(state, -3);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use larder_core::testing::fuzz;
    use mlua::{HookTriggers, LuaOptions, StdLib, chunk::ChunkMode};

    use super::*;

    const ECHO: &str = "return redis.call(KEYS[1], {1.5, {name = ARGV[1]}}, true)";
    const ECHOED: &str = "{1=key 2={1=1.5 2={name=argument}} 3=true}";

    /// Its scripts have no library, and each of their calls returns its arguments.
    struct Interpreter {
        bridge: LuaBridge,
        globals: Table,
    }

    impl Interpreter {
        fn new() -> Self {
            let lua = Lua::new_with(StdLib::NONE, LuaOptions::new()).unwrap();
            let [globals, redis] = [(); 2].map(|()| lua.create_table().unwrap());
            globals.raw_set("redis", &redis).unwrap();
            let stop = |_: &Lua, _: &mlua::debug::Debug<'_>| Err(mlua::Error::runtime("too long"));
            lua.set_hook(HookTriggers::new().every_nth_instruction(10_000), stop).unwrap();
            Self { bridge: LuaBridge::new(&lua, &globals, &redis).unwrap(), globals }
        }

        /// Returns `None` if the script fails within `room` bytes.
        fn run(&self, source: &[u8], room: usize, handler: CallHandler<'_>) -> Option<String> {
            let LuaBridge { lua, frame, .. } = &self.bridge;
            let chunk = lua.load(source).set_mode(ChunkMode::Text).set_environment(self.globals.clone());
            lua.gc_stop();
            let script = lua.create_registry_value(chunk.into_function().ok()?).unwrap();
            lua.gc_restart();
            let free_slot = frame.with_two_slots(Ok).unwrap();
            lua.set_memory_limit(lua.used_memory() + room).unwrap();
            let result = self.bridge.run(&script, [&[b"key"], &[b"argument"]], handler, copy);
            lua.set_memory_limit(0).unwrap();
            assert_eq!(frame.with_two_slots(Ok).unwrap(), free_slot);
            Some(describe(&result.ok()?.ok()?))
        }
    }

    fn echo(words: &[BorrowedValue<'_>], _: OnError) -> mlua::Result<OwnedValue> {
        words.iter().copied().map(copy).collect::<mlua::Result<_>>().map(OwnedValue::Array)
    }

    fn copy(value: BorrowedValue<'_>) -> mlua::Result<OwnedValue> {
        Ok(match value {
            BorrowedValue::Nil | BorrowedValue::Other => OwnedValue::Nil,
            BorrowedValue::Boolean(is_true) => OwnedValue::Boolean(is_true),
            BorrowedValue::Number(number) => OwnedValue::Number(number),
            BorrowedValue::String(text) => OwnedValue::String(text.to_vec().into()),
            BorrowedValue::Table(table) => {
                let mut fields = Vec::new();
                table.for_each_item(|item| copy(item).map(drop))?;
                table.for_each_pair(|name, value| {
                    fields.push((copy(name)?, copy(value)?));
                    Ok(())
                })?;
                OwnedValue::Table(fields)
            }
        })
    }

    fn describe(value: &OwnedValue) -> String {
        match value {
            OwnedValue::Nil | OwnedValue::Array(_) => String::new(),
            OwnedValue::Boolean(is_true) => is_true.to_string(),
            OwnedValue::Number(number) => number.to_string(),
            OwnedValue::String(text) => String::from_utf8_lossy(text).into_owned(),
            OwnedValue::Table(fields) => {
                let mut fields = Vec::from_iter(fields.iter().map(|(name, it)| describe(name) + "=" + &describe(it)));
                fields.sort();
                format!("{{{}}}", fields.join(" "))
            }
        }
    }

    #[test]
    fn script_may_run_out_of_memory_at_any_allocation() {
        let mut failures = 0;
        for room in (0..2_000).step_by(8) {
            let interpreter = Interpreter::new();
            match interpreter.run(ECHO.as_bytes(), room, &mut echo) {
                Some(result) => assert_eq!(result, ECHOED),
                None => failures += 1,
            }
            assert_eq!(interpreter.run(ECHO.as_bytes(), 1 << 20, &mut echo).as_deref(), Some(ECHOED));
        }
        assert!((1..250).contains(&failures), "{failures}");
    }

    #[test]
    fn panic_of_a_command_reaches_the_caller() {
        let run = || Interpreter::new().run(ECHO.as_bytes(), 1 << 20, &mut |_, _| resume_unwind(Box::new(7)));
        assert_eq!(catch_unwind(run).unwrap_err().downcast_ref(), Some(&7));
    }

    #[test]
    fn fuzz_scripts_leave_the_stack_as_it_was() {
        let scripts = [
            ECHO,
            "local t = {} t[1] = t return t",
            "local t = {} t[t] = 1 return redis.pcall(t)",
            "return redis.call({[redis.call] = 1}, nil, 0/0, '')",
            "local s = 'x' for i = 1, 30 do s = redis.call(s .. s)[1] end",
            "local function f(...) return f(1, redis.pcall(...)[1], ...) end f()",
        ];
        for case in fuzz::cases(&scripts, 1_000) {
            Interpreter::new().run(&case.bytes, 256 << 10, &mut echo);
        }
    }
}
