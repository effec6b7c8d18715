//! Builds Lua's values while JSON or MessagePack is parsed, so that they count towards the script's limits at once.

use std::{cell::Cell, fmt};

use mlua::{IntoLua, Lua, LuaString, Value as LuaValue};
use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

use super::sandbox::Meter;

/// How deeply tables may nest. Each level takes some of a worker's stack.
pub(super) const NESTING_MAX: usize = 128;

/// Reads one value from `input`, with `null` for the format's missing value.
pub(super) fn decode<'de>(
    lua: &Lua,
    meter: &Meter,
    null: &LuaValue,
    input: impl Deserializer<'de>,
) -> mlua::Result<LuaValue> {
    let failure = &Cell::new(None);
    let decoded = ValueBuilder { lua, meter, null, failure, depth: 0 }.deserialize(input);
    decoded.map_err(|error| failure.take().unwrap_or_else(|| mlua::Error::runtime(error)))
}

#[derive(Clone, Copy)]
struct ValueBuilder<'a> {
    lua: &'a Lua,
    meter: &'a Meter,
    null: &'a LuaValue,
    /// A parser's error carries only a text, but an exceeded limit must stay recognizable.
    failure: &'a Cell<Option<mlua::Error>>,
    depth: usize,
}

impl ValueBuilder<'_> {
    fn check<T, E: de::Error>(self, result: mlua::Result<T>) -> Result<T, E> {
        result.map_err(|error| {
            self.failure.set(Some(error));
            E::custom("Lua has failed")
        })
    }

    fn convert<E: de::Error>(self, value: impl IntoLua) -> Result<LuaValue, E> {
        self.check(value.into_lua(self.lua))
    }
}

impl<'de> DeserializeSeed<'de> for ValueBuilder<'_> {
    type Value = LuaValue;

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<LuaValue, D::Error> {
        self.check(self.meter.charge(1))?;
        if self.depth > NESTING_MAX {
            return Err(de::Error::custom("the data nests too deeply"));
        }
        input.deserialize_any(Self { depth: self.depth + 1, ..self })
    }
}

impl<'de> Visitor<'de> for ValueBuilder<'_> {
    type Value = LuaValue;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value that Lua has")
    }

    fn visit_unit<E: de::Error>(self) -> Result<LuaValue, E> {
        Ok(self.null.clone())
    }

    fn visit_bool<E: de::Error>(self, is_true: bool) -> Result<LuaValue, E> {
        self.convert(is_true)
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<LuaValue, E> {
        self.convert(number as f64)
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<LuaValue, E> {
        self.convert(number as f64)
    }

    fn visit_f64<E: de::Error>(self, number: f64) -> Result<LuaValue, E> {
        self.convert(number)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<LuaValue, E> {
        self.convert(text)
    }

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<LuaValue, E> {
        self.convert(LuaString::wrap(bytes))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<LuaValue, A::Error> {
        let table = self.check(self.lua.create_table())?;
        let mut index = 0;
        while let Some(item) = items.next_element_seed(self)? {
            index += 1;
            self.check(table.raw_set(index, item))?;
        }
        Ok(LuaValue::Table(table))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<LuaValue, A::Error> {
        let table = self.check(self.lua.create_table())?;
        while let Some((name, value)) = members.next_entry_seed(self, self)? {
            self.check(table.raw_set(name, value))?;
        }
        Ok(LuaValue::Table(table))
    }
}
