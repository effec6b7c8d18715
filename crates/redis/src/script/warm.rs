//! Caches one interpreter per thread, with its compiled scripts. Building one costs as much as a hundred commands.
//!
//! No script may affect the next, so an interpreter is reused only if its state is unchanged. A script can't assign to
//! a global. It sees each library through an empty proxy table, which receives any changes that the script makes. Only
//! `getmetatable` and `setmetatable` can bypass the proxies, and a script that uses them is detected because its source
//! must contain their names.

use std::cell::{Cell, RefCell};

use mlua::{Lua, Table, Value as LuaValue};

use super::sandbox::{MeterLimits, Sandbox};

/// An interpreter that holds more than this is dropped, so that neither garbage nor old scripts take the next one's
/// memory. That is room for a few hundred scripts.
const KEPT_MEMORY_MAX: usize = 2 << 20;

/// The end of the names of the functions that reach the interpreter's shared tables.
const REFLECTION: &[u8] = b"etmetatable";

const LIBRARIES: [&[u8]; 8] = [b"bit", b"cjson", b"cmsgpack", b"math", b"redis", b"string", b"struct", b"table"];

thread_local! {
    static KEPT: Cell<Option<Box<Sandbox>>> = const { Cell::new(None) };
}

/// Runs `work` in an interpreter that is as good as new. An error, such as an exceeded limit, discards it.
pub(super) fn with_sandbox<T>(limits: MeterLimits, work: impl FnOnce(&Sandbox) -> mlua::Result<T>) -> mlua::Result<T> {
    let sandbox = KEPT.take().map_or_else(|| Sandbox::new().map(Box::new), Ok)?;
    sandbox.meter.restart(limits);
    let result = work(&sandbox)?;
    if sandbox.is_unchanged() && sandbox.lua.used_memory() <= KEPT_MEMORY_MAX {
        if sandbox.meter.has_iterators.take() {
            sandbox.lua.gc_collect()?;
        }
        KEPT.set(Some(sandbox));
    }
    Ok(result)
}

/// The empty tables that stand for the libraries.
#[derive(Default)]
pub(super) struct Facades {
    /// Each facade with its library.
    tables: RefCell<Vec<(Table, Table)>>,
    is_exposed: Cell<bool>,
}

impl Facades {
    /// Returns the table through which scripts see `library`.
    pub(super) fn add(&self, lua: &Lua, library: Table) -> mlua::Result<Table> {
        if self.is_exposed.get() {
            return Ok(library);
        }
        let facade = lua.create_table()?;
        facade.set_metatable(Some(lua.create_table_from([("__index", &library)])?))?;
        self.tables.borrow_mut().push((facade.clone(), library));
        Ok(facade)
    }

    /// Fills the facades for a script that could notice them, by reflection or by a call such as `pairs(math)`.
    pub(super) fn expose_if_inspected(&self, source: &[u8]) -> mlua::Result<()> {
        let mut arguments = source.split(|byte| b"(,)".contains(byte)).map(<[u8]>::trim_ascii);
        if arguments.any(|word| LIBRARIES.contains(&word))
            || source.windows(REFLECTION.len()).any(|it| it == REFLECTION)
        {
            self.is_exposed.set(true);
            for (facade, library) in self.tables.take() {
                library.for_each(|name: LuaValue, value: LuaValue| facade.raw_set(name, value))?;
            }
        }
        Ok(())
    }

    pub(super) fn are_untouched(&self) -> bool {
        !self.is_exposed.get() && self.tables.borrow().iter().all(|(facade, _)| facade.is_empty())
    }
}
