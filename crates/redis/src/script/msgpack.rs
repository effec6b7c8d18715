//! The library `cmsgpack`. It writes the same bytes as Redis, because scripts store and compare them.

use mlua::{Error, ExternalResult, Lua, LuaString, MultiValue, Nil, Result, Table, Value as LuaValue};
use rmp::encode;

use super::{
    decode::decode,
    sandbox::{Limit, MEMORY_MAX, Meter},
};

/// Redis writes nil for a table that nests more deeply, which also ends one that contains itself.
const DEPTH_MAX: usize = 16;

/// The most values that one call returns. Lua's stack holds 8,000, as does mlua's for its references.
const UNPACKED_MAX: usize = 4_000;

pub(super) fn pack(lua: &Lua, values: &MultiValue, meter: &Meter) -> Result<LuaString> {
    if values.is_empty() {
        return Err(Error::runtime("MessagePack pack needs input."));
    }
    let mut bytes = Vec::new();
    values.iter().try_for_each(|value| write(&mut bytes, value, 0, meter))?;
    lua.create_string(bytes)
}

pub(super) fn unpack(lua: &Lua, mut bytes: &[u8], meter: &Meter) -> Result<MultiValue> {
    let mut values = MultiValue::new();
    while !bytes.is_empty() {
        if values.len() == UNPACKED_MAX {
            return Err(Error::runtime(format!("cmsgpack.unpack returns up to {UNPACKED_MAX} values")));
        }
        values.push_back(decode(lua, meter, &Nil, &mut rmp_serde::Deserializer::new(&mut bytes))?);
    }
    Ok(values)
}

fn write(bytes: &mut Vec<u8>, value: &LuaValue, depth: usize, meter: &Meter) -> Result<()> {
    meter.charge(1)?;
    match *value {
        _ if bytes.len() > MEMORY_MAX / 4 => Err(Error::external(Limit::Memory)),
        LuaValue::Boolean(is_true) => encode::write_bool(bytes, is_true).into_lua_err(),
        LuaValue::Integer(number) => encode::write_sint(bytes, number).map(drop).into_lua_err(),
        LuaValue::Number(number) if f64::from(number as f32) == number => {
            encode::write_f32(bytes, number as f32).into_lua_err()
        }
        LuaValue::Number(number) => encode::write_f64(bytes, number).into_lua_err(),
        LuaValue::String(ref text) => {
            encode::write_str_len(bytes, text.as_bytes().len() as u32).into_lua_err()?;
            bytes.extend_from_slice(&text.as_bytes());
            Ok(())
        }
        LuaValue::Table(ref table) if depth < DEPTH_MAX => write_table(bytes, table, depth + 1, meter),
        _ => encode::write_nil(bytes).into_lua_err(),
    }
}

fn write_table(bytes: &mut Vec<u8>, table: &Table, depth: usize, meter: &Meter) -> Result<()> {
    let count = table.pairs::<LuaValue, LuaValue>().count();
    let is_array = table.sequence_values::<LuaValue>().count() == count;
    if is_array {
        encode::write_array_len(bytes, count as u32).into_lua_err()?;
        return table.sequence_values().try_for_each(|item| write(bytes, &item?, depth, meter));
    }
    encode::write_map_len(bytes, count as u32).into_lua_err()?;
    table.for_each(|name, value| {
        write(bytes, &name, depth, meter)?;
        write(bytes, &value, depth, meter)
    })
}
