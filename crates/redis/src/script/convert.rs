//! Converts between Lua's values and those of the protocol, by Redis's rules for the protocol that the script has chosen.

use mlua::{IntoLua, Lua, Table, Value as LuaValue};

use super::sandbox::{Limit, MEMORY_MAX};
use crate::wire::{Protocol, Reply, ReplyError, Result, format_float};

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

pub(super) fn to_lua(lua: &Lua, reply: Reply, protocol: Protocol) -> mlua::Result<LuaValue> {
    let (is_resp3, convert) = (protocol == Protocol::Resp3, |reply| to_lua(lua, reply, protocol));
    let named = |name, value: LuaValue| lua.create_table_from([(name, value)]).map(LuaValue::Table);
    let pairs_of = |items: Vec<Reply>| {
        let mut items = items.into_iter();
        std::iter::from_fn(move || items.next().zip(items.next()))
    };
    match reply {
        Reply::Null | Reply::NullArray if is_resp3 => Ok(LuaValue::Nil),
        Reply::Null | Reply::NullArray => Ok(LuaValue::Boolean(false)),
        Reply::Boolean(is_true) => is_true.into_lua(lua),
        Reply::Double(number) if is_resp3 => named("double", LuaValue::Number(number)),
        Reply::Double(number) => format_float(number, None).into_lua(lua),
        Reply::Map(items) if is_resp3 => {
            let map = lua.create_table()?;
            pairs_of(items).try_for_each(|(name, value)| map.raw_set(convert(name)?, convert(value)?))?;
            named("map", LuaValue::Table(map))
        }
        Reply::Set(items) if is_resp3 => {
            let set = lua.create_table()?;
            items.into_iter().try_for_each(|member| set.raw_set(convert(member)?, true))?;
            named("set", LuaValue::Table(set))
        }
        Reply::Pairs(items) if is_resp3 => {
            convert(Reply::Array(pairs_of(items).map(|(a, b)| Reply::Array(vec![a, b])).collect()))
        }
        Reply::Integer(number) => number.into_lua(lua),
        Reply::Bulk(value) => lua.create_string(value).map(LuaValue::String),
        Reply::Encoded(bytes) => lua.create_string(bytes).map(LuaValue::String),
        Reply::Status(text) => lua.create_table_from([("ok", text)]).map(LuaValue::Table),
        Reply::Error(error) => lua.create_table_from([("err", error.0)]).map(LuaValue::Table),
        Reply::Array(items) | Reply::Map(items) | Reply::Set(items) | Reply::Pairs(items) => {
            let table = lua.create_table()?;
            (1..).zip(items).try_for_each(|(index, item)| table.raw_set(index, convert(item)?))?;
            Ok(LuaValue::Table(table))
        }
    }
}

pub(super) fn to_reply(value: LuaValue, protocol: Protocol) -> mlua::Result<Reply> {
    Copier(MEMORY_MAX).reply(value, protocol, 0)
}

/// Converts what a script has thrown.
pub(super) fn to_error(thrown: &LuaValue) -> ReplyError {
    let own_text = thrown.as_table().and_then(|table| table.raw_get::<mlua::LuaString>("err").ok());
    match (own_text, thrown) {
        (Some(text), _) => text.to_string_lossy().into(),
        (None, LuaValue::Table(_)) => "ERR the script has thrown a table without the field err".into(),
        (None, other) => other.to_string().map_or_else(|error| error, mlua::Error::runtime).into(),
    }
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

    fn reply(&mut self, value: LuaValue, protocol: Protocol, depth: usize) -> mlua::Result<Reply> {
        self.charge(size_of::<Reply>())?;
        Ok(match value {
            LuaValue::Boolean(is_true) if protocol == Protocol::Resp3 => Reply::Boolean(is_true),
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
                } else if let double @ (LuaValue::Integer(_) | LuaValue::Number(_)) = table.raw_get("double")? {
                    Reply::Double(double.as_number().or(double.as_integer().map(|it| it as f64)).unwrap_or_default())
                } else if let LuaValue::Table(map) = table.raw_get("map")? {
                    Reply::Map(self.pairs(&map, true, protocol, depth + 1)?)
                } else if let LuaValue::Table(set) = table.raw_get("set")? {
                    Reply::Set(self.pairs(&set, false, protocol, depth + 1)?)
                } else {
                    let items = table.sequence_values().map(|item| self.reply(item?, protocol, depth + 1));
                    Reply::Array(items.collect::<mlua::Result<_>>()?)
                }
            }
            _ => Reply::Null,
        })
    }

    fn pairs(&mut self, table: &Table, has_values: bool, protocol: Protocol, depth: usize) -> mlua::Result<Vec<Reply>> {
        let mut items = Vec::new();
        for pair in table.pairs() {
            let (name, value) = pair?;
            for item in [Some(name), has_values.then_some(value)].into_iter().flatten() {
                items.push(self.reply(item, protocol, depth)?);
            }
        }
        Ok(items)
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
