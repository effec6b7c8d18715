//! Converts between Lua's values and those of the protocol, by Redis's rules for RESP2.

use mlua::{IntoLua, Lua, Table, Value as LuaValue};

use super::sandbox::{Limit, MEMORY_MAX};
use crate::wire::{Reply, ReplyError, Result};

/// How deeply a script's result may nest. A table can contain itself.
const DEPTH_MAX: usize = 64;

/// Converts the arguments of `redis.call`.
pub(super) fn words(values: &[LuaValue]) -> Result<Vec<Vec<u8>>> {
    if values.is_empty() {
        return Err("ERR Please specify at least one argument for this redis lib call".into());
    }
    let mut copier = Copier(MEMORY_MAX);
    let word = |value: &LuaValue| match value {
        LuaValue::String(text) => Ok(copier.copy(&text.as_bytes())?),
        LuaValue::Integer(number) => Ok(number.to_string().into()),
        LuaValue::Number(number) => Ok(number.to_string().into()),
        _ => Err("ERR Lua redis lib command arguments must be strings or integers".into()),
    };
    values.iter().map(word).collect()
}

pub(super) fn to_lua(lua: &Lua, reply: Reply) -> mlua::Result<LuaValue> {
    match reply {
        Reply::Null => Ok(LuaValue::Boolean(false)),
        Reply::Integer(number) => number.into_lua(lua),
        Reply::Bulk(value) => lua.create_string(value).map(LuaValue::String),
        Reply::Encoded(bytes) => lua.create_string(bytes).map(LuaValue::String),
        Reply::Status(text) => lua.create_table_from([("ok", text)]).map(LuaValue::Table),
        Reply::Error(error) => lua.create_table_from([("err", error.0)]).map(LuaValue::Table),
        Reply::Array(items) | Reply::Map(items) => {
            let table = lua.create_table()?;
            items.into_iter().try_for_each(|item| table.raw_push(to_lua(lua, item)?))?;
            Ok(LuaValue::Table(table))
        }
    }
}

pub(super) fn to_reply(value: LuaValue) -> mlua::Result<Reply> {
    Copier(MEMORY_MAX).reply(value, 0)
}

/// Copies a limited number of bytes out of Lua, where a string or table takes memory only once however often it occurs.
struct Copier(usize);

impl Copier {
    fn charge(&mut self, len: usize) -> mlua::Result<()> {
        self.0 = self.0.checked_sub(len).ok_or_else(|| mlua::Error::external(Limit::Memory))?;
        Ok(())
    }

    fn copy(&mut self, bytes: &[u8]) -> mlua::Result<Vec<u8>> {
        self.charge(bytes.len()).map(|()| bytes.to_vec())
    }

    fn reply(&mut self, value: LuaValue, depth: usize) -> mlua::Result<Reply> {
        self.charge(size_of::<Reply>())?;
        Ok(match value {
            LuaValue::Boolean(true) => Reply::Integer(1),
            LuaValue::Integer(number) => Reply::count(number),
            LuaValue::Number(number) => Reply::Integer(number as i64),
            LuaValue::String(text) => Reply::bulk(self.copy(&text.as_bytes())?),
            LuaValue::Table(_) if depth == DEPTH_MAX => return Err(mlua::Error::runtime("reached lua stack limit")),
            LuaValue::Table(table) => {
                if let Some(text) = self.text(&table, "err")? {
                    Reply::Error(text.into())
                } else if let Some(text) = self.text(&table, "ok")? {
                    Reply::Status(text.into())
                } else {
                    let items = table.sequence_values().map(|item| self.reply(item?, depth + 1));
                    Reply::Array(items.collect::<mlua::Result<_>>()?)
                }
            }
            _ => Reply::Null,
        })
    }

    fn text(&mut self, table: &Table, field: &str) -> mlua::Result<Option<String>> {
        let LuaValue::String(text) = table.raw_get(field)? else { return Ok(None) };
        self.charge(text.as_bytes().len()).map(|()| Some(text.to_string_lossy()))
    }
}

impl From<mlua::Error> for ReplyError {
    fn from(error: mlua::Error) -> Self {
        let message = match error {
            mlua::Error::CallbackError { cause, .. } => return mlua::Error::clone(&cause).into(),
            mlua::Error::SyntaxError { message, .. } => format!("Error compiling script (new function): {message}"),
            mlua::Error::RuntimeError(message) => message,
            other => match other.downcast_ref::<Self>() {
                Some(error) => return error.clone(),
                None => other.to_string(),
            },
        };
        // The other lines are a stack trace.
        format!("ERR {}", larder_core::Excerpt(message.lines().next().unwrap_or_default())).into()
    }
}
