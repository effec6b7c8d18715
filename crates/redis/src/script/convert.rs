//! Converts between Lua's values and those of the protocol, by Redis's rules for the protocol that the script has chosen.

use std::borrow::Cow;

use larder_core::Value;
use mlua::{Lua, RegistryKey, Value as LuaValue};
use smallvec::SmallVec;

use super::{
    bridge::{BorrowedTable, BorrowedValue, OwnedValue},
    sandbox::{Limit, MEMORY_MAX},
};
use crate::wire::{Protocol, Reply, ReplyError, Result, format_float};

/// How deeply a script's result may nest. A table can contain itself.
const DEPTH_MAX: usize = 64;

/// A field that makes a table stand for another type than an array.
#[derive(Clone, Copy)]
enum TypeField {
    Error,
    Status,
    Double,
    Map,
    Set,
}

/// The names of those fields as Lua's strings, in the order in which Redis looks for them.
pub(super) struct TypeFields([(TypeField, RegistryKey); 5]);

impl TypeFields {
    pub(super) fn new(lua: &Lua) -> mlua::Result<Self> {
        Ok(Self([
            (TypeField::Error, lua.create_registry_value("err")?),
            (TypeField::Status, lua.create_registry_value("ok")?),
            (TypeField::Double, lua.create_registry_value("double")?),
            (TypeField::Map, lua.create_registry_value("map")?),
            (TypeField::Set, lua.create_registry_value("set")?),
        ]))
    }
}

/// Passes the arguments of `redis.call` to `run` as a request.
pub(super) fn with_request<T>(values: &[BorrowedValue<'_>], run: impl FnOnce(&[&[u8]]) -> T) -> Result<T> {
    if values.is_empty() {
        return Err("ERR Please specify at least one argument for this redis lib call".into());
    }
    let mut words = SmallVec::<Cow<'_, [u8]>, 8>::new();
    for value in values {
        words.push(match *value {
            BorrowedValue::String(text) => text.into(),
            BorrowedValue::Number(number) => number_text(number).into_bytes().into(),
            _ => return Err("ERR Lua redis lib command arguments must be strings or integers".into()),
        });
    }
    // In Lua, a string takes memory only once however often it occurs.
    if words.iter().map(|word| word.len()).fold(0, usize::saturating_add) > MEMORY_MAX {
        return Err(mlua::Error::external(Limit::Memory).into());
    }
    Ok(run(&words.iter().map(AsRef::as_ref).collect::<SmallVec<_, 8>>()))
}

fn number_text(number: f64) -> String {
    let integer = number as i64;
    let is_exact = integer < i64::MAX && (integer as f64).to_bits() == number.to_bits();
    if is_exact { itoa::Buffer::new().format(integer).to_owned() } else { number.to_string() }
}

pub(super) fn to_lua(reply: Reply, protocol: Protocol) -> OwnedValue {
    let is_resp3 = protocol == Protocol::Resp3;
    let convert = |reply| to_lua(reply, protocol);
    let named = |name: &'static str, value| OwnedValue::Table(vec![(OwnedValue::String(name.into()), value)]);
    let text = |text: Cow<'static, str>| match text {
        Cow::Borrowed(text) => OwnedValue::String(text.into()),
        Cow::Owned(text) => OwnedValue::String(text.into()),
    };
    let pairs_of = |items: Vec<Reply>| {
        let mut items = items.into_iter().map(convert);
        std::iter::from_fn(move || items.next().zip(items.next()))
    };
    match reply {
        Reply::Null | Reply::NullArray if is_resp3 => OwnedValue::Nil,
        Reply::Null | Reply::NullArray => OwnedValue::Boolean(false),
        Reply::Boolean(is_true) => OwnedValue::Boolean(is_true),
        Reply::Double(number) if is_resp3 => named("double", OwnedValue::Number(number)),
        Reply::Double(number) => text(format_float(number, None).into()),
        Reply::Map(items) if is_resp3 => named("map", OwnedValue::Table(pairs_of(items).collect())),
        Reply::Set(items) if is_resp3 => {
            let members = items.into_iter().map(|member| (convert(member), OwnedValue::Boolean(true)));
            named("set", OwnedValue::Table(members.collect()))
        }
        Reply::Pairs(items) if is_resp3 => {
            OwnedValue::Array(pairs_of(items).map(|(first, second)| OwnedValue::Array(vec![first, second])).collect())
        }
        Reply::Members(set) => convert(Reply::set(set.members())),
        Reply::Integer(number) => OwnedValue::Number(number as f64),
        Reply::Bulk(value) => OwnedValue::String(value),
        Reply::Encoded(bytes) => OwnedValue::String(Value::new(bytes)),
        Reply::Status(status) => named("ok", text(status)),
        Reply::Error(error) => named("err", text(error.text)),
        Reply::Publishing(publication) => convert(publication.reply.unwrap_or_default()),
        Reply::Array(items) | Reply::Push(items) | Reply::Map(items) | Reply::Set(items) | Reply::Pairs(items) => {
            OwnedValue::Array(items.into_iter().map(convert).collect())
        }
    }
}

pub(super) fn to_reply(value: BorrowedValue<'_>, protocol: Protocol, fields: &TypeFields) -> mlua::Result<Reply> {
    Copier { len_left: MEMORY_MAX, protocol, fields }.reply(value, 0)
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
struct Copier<'a> {
    len_left: usize,
    protocol: Protocol,
    fields: &'a TypeFields,
}

impl Copier<'_> {
    fn charge(&mut self, len: usize) -> mlua::Result<()> {
        self.len_left = self.len_left.checked_sub(len).ok_or_else(|| mlua::Error::external(Limit::Memory))?;
        Ok(())
    }

    fn reply(&mut self, value: BorrowedValue<'_>, depth: usize) -> mlua::Result<Reply> {
        self.charge(size_of::<Reply>())?;
        Ok(match value {
            BorrowedValue::Boolean(is_true) if self.protocol == Protocol::Resp3 => Reply::Boolean(is_true),
            BorrowedValue::Boolean(true) => Reply::Integer(1),
            BorrowedValue::Number(number) => Reply::Integer(number as i64),
            BorrowedValue::String(text) => {
                self.charge(text.len())?;
                Reply::bulk(text.to_vec())
            }
            BorrowedValue::Table(_) if depth == DEPTH_MAX => {
                return Err(mlua::Error::runtime("reached lua stack limit"));
            }
            BorrowedValue::Table(table) => self.table(table, depth + 1)?,
            BorrowedValue::Boolean(false) | BorrowedValue::Nil | BorrowedValue::Other => Reply::Null,
        })
    }

    fn table(&mut self, table: BorrowedTable<'_>, depth: usize) -> mlua::Result<Reply> {
        for (field, name) in &self.fields.0 {
            if let Some(reply) = table.field(name, |value| self.typed(*field, value, depth))? {
                return Ok(reply);
            }
        }
        let mut items = Vec::new();
        table.for_each_item(|item| self.reply(item, depth).map(|reply| items.push(reply)))?;
        Ok(Reply::Array(items))
    }

    /// Returns `None` if the field does not have the type that would make it count.
    fn typed(&mut self, field: TypeField, value: BorrowedValue<'_>, depth: usize) -> mlua::Result<Option<Reply>> {
        Ok(Some(match (field, value) {
            (TypeField::Error, BorrowedValue::String(text)) => Reply::Error(self.text(text)?.into()),
            (TypeField::Status, BorrowedValue::String(text)) => Reply::Status(self.text(text)?.into()),
            (TypeField::Double, BorrowedValue::Number(number)) => Reply::Double(number),
            (TypeField::Map, BorrowedValue::Table(map)) => Reply::Map(self.pairs(map, true, depth)?),
            (TypeField::Set, BorrowedValue::Table(set)) => Reply::Set(self.pairs(set, false, depth)?),
            _ => return Ok(None),
        }))
    }

    fn pairs(&mut self, table: BorrowedTable<'_>, has_values: bool, depth: usize) -> mlua::Result<Vec<Reply>> {
        let mut items = Vec::new();
        table.for_each_pair(|name, value| {
            items.push(self.reply(name, depth)?);
            if has_values {
                items.push(self.reply(value, depth)?);
            }
            Ok(())
        })?;
        Ok(items)
    }

    fn text(&mut self, text: &[u8]) -> mlua::Result<String> {
        self.charge(text.len())?;
        Ok(String::from_utf8_lossy(text).into_owned())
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
