//! The libraries `bit`, `cjson`, `cmsgpack` and `struct`, which Redis adds to Lua.

use std::rc::Rc;

use mlua::{
    Error, FromLuaMulti, IntoLua, IntoLuaMulti, Lua, LuaString, MultiValue, Nil, Result, Table, Value as LuaValue,
    Variadic,
};

use super::{
    decode::{NESTING_MAX, decode},
    msgpack,
    sandbox::{Limit, MEMORY_MAX, Meter},
};
use crate::wire::format_float;

/// Returns the library that is called `name`, if there is one.
pub(super) fn library(lua: &Lua, name: &[u8], meter: &Rc<Meter>) -> Result<LuaValue> {
    let table = match name {
        b"bit" => bit(lua)?,
        b"cjson" => lua.create_table_from([
            ("encode", metered(lua, meter, |lua, value, meter| encode_json(lua, &value, meter))?),
            ("decode", metered(lua, meter, |lua, text: LuaString, meter| decode_json(lua, &text.as_bytes(), meter))?),
            ("null", LuaValue::NULL),
        ])?,
        b"cmsgpack" => lua.create_table_from([
            ("pack", metered(lua, meter, |lua, values, meter| msgpack::pack(lua, &values, meter))?),
            ("unpack", metered(lua, meter, |lua, it: LuaString, meter| msgpack::unpack(lua, &it.as_bytes(), meter))?),
        ])?,
        b"struct" => lua.create_table_from([
            ("pack", metered(lua, meter, |lua, args, _| pack(lua, args))?),
            ("unpack", metered(lua, meter, |lua, args, _| unpack(lua, args))?),
            ("size", metered(lua, meter, |_, format, _| Ok(fields(&format)?.iter().map(|it| it.len).sum::<usize>()))?),
        ])?,
        _ => return Ok(Nil),
    };
    Ok(LuaValue::Table(table))
}

/// Creates a function that can take so long that the time is checked before each call.
fn metered<A: FromLuaMulti, R: IntoLuaMulti>(
    lua: &Lua,
    meter: &Rc<Meter>,
    function: impl Fn(&Lua, A, &Meter) -> Result<R> + 'static,
) -> Result<LuaValue> {
    let meter = meter.clone();
    lua.create_function(move |lua, args| meter.charge(1).and_then(|()| function(lua, args, &meter)))
        .map(LuaValue::Function)
}

fn bit(lua: &Lua) -> Result<Table> {
    let to_bits = |number: f64| number.round_ties_even().rem_euclid(4_294_967_296.0) as u32;
    let folded = [
        ("band", (|a, b| a & b) as fn(u32, u32) -> u32),
        ("bor", |a, b| a | b),
        ("bxor", |a, b| a ^ b),
        ("lshift", u32::wrapping_shl),
        ("rshift", u32::wrapping_shr),
        ("arshift", |a, b| a.cast_signed().wrapping_shr(b).cast_unsigned()),
        ("rol", u32::rotate_left),
        ("ror", u32::rotate_right),
    ];
    let unary = [("tobit", (|a| a) as fn(u32) -> u32), ("bnot", |a| !a), ("bswap", u32::swap_bytes)];
    let table = lua.create_table()?;
    for (name, operation) in folded {
        let fold = move |first, rest: Variadic<f64>| rest.into_iter().map(to_bits).fold(to_bits(first), operation);
        table.raw_set(name, lua.create_function(move |_, (first, rest)| Ok(fold(first, rest).cast_signed()))?)?;
    }
    for (name, operation) in unary {
        table.raw_set(name, lua.create_function(move |_, number| Ok(operation(to_bits(number)).cast_signed()))?)?;
    }
    let to_hex = lua.create_function(move |_, (number, digits): (f64, Option<i32>)| {
        let (bits, digits) = (to_bits(number), digits.unwrap_or(8));
        let text = if digits < 0 { format!("{bits:08X}") } else { format!("{bits:08x}") };
        Ok(text[8 - digits.unsigned_abs().min(8) as usize..].to_owned())
    })?;
    table.raw_set("tohex", to_hex)?;
    Ok(table)
}

/// Writes the same bytes as Redis, because scripts store and compare them. A Lua string need not be UTF-8.
fn encode_json(lua: &Lua, value: &LuaValue, meter: &Meter) -> Result<LuaString> {
    let mut text = Vec::new();
    write_json(&mut text, value, 0, meter)?;
    lua.create_string(text)
}

fn write_json(text: &mut Vec<u8>, value: &LuaValue, depth: usize, meter: &Meter) -> Result<()> {
    meter.charge(1)?;
    let cannot = |what: &str| Err(Error::runtime(format!("Cannot serialise {what}")));
    match value {
        _ if text.len() > MEMORY_MAX / 4 => return Err(Error::external(Limit::Memory)),
        LuaValue::Nil | LuaValue::LightUserData(_) => text.extend(b"null"),
        LuaValue::Boolean(is_true) => text.extend(is_true.to_string().bytes()),
        LuaValue::Integer(number) => text.extend(format_float(*number as f64, Some(14)).bytes()),
        LuaValue::Number(number) if number.is_finite() => text.extend(format_float(*number, Some(14)).bytes()),
        LuaValue::String(string) => write_json_string(text, &string.as_bytes(), meter)?,
        LuaValue::Table(_) if depth == NESTING_MAX => return cannot("a table that nests so deeply"),
        LuaValue::Table(table) => {
            let (mut count, mut last) = (0, Some(0));
            table.for_each(|key: LuaValue, _: LuaValue| {
                let index = key.as_integer().filter(|index| *index > 0);
                (count, last) = (count + 1, last.zip(index).map(|(last, index)| index.max(last)));
                Ok(())
            })?;
            let start = text.len();
            let brackets = match last.filter(|_| count > 0) {
                Some(last) if last > 10.max(2 * count) => return cannot("table: excessively sparse array"),
                Some(last) => {
                    for index in 1..=last {
                        text.push(b',');
                        write_json(text, &table.raw_get(index)?, depth + 1, meter)?;
                    }
                    b"[]"
                }
                None => {
                    table.for_each(|key: LuaString, value: LuaValue| {
                        text.push(b',');
                        write_json(text, &LuaValue::String(key), depth, meter)?;
                        text.push(b':');
                        write_json(text, &value, depth + 1, meter)
                    })?;
                    b"{}"
                }
            };
            // The first comma makes way for the bracket.
            text.splice(start..text.len().min(start + 1), [brackets[0]]);
            text.push(brackets[1]);
        }
        other => return cannot(other.type_name()),
    }
    Ok(())
}

fn write_json_string(text: &mut Vec<u8>, string: &[u8], meter: &Meter) -> Result<()> {
    /// The time is checked after this many bytes.
    const PART_LEN: usize = 64 << 10;
    // The string and its encoding must both fit into the script's memory, which is checked before any is taken.
    let mut needed = string.len() + text.len();
    for byte in string {
        needed += match byte {
            b'"' | b'\\' | b'/' | b'\x08' | b'\x0c' | b'\n' | b'\r' | b'\t' => 2,
            ..b' ' | 0x7f => 6,
            _ => 1,
        };
        if needed > MEMORY_MAX {
            return Err(Error::external(Limit::Memory));
        }
    }
    text.reserve(needed - string.len() - text.len() + 2);
    text.push(b'"');
    for part in string.chunks(PART_LEN) {
        if part.len() == PART_LEN {
            meter.charge(1)?;
        }
        for byte in part.iter().copied() {
            let digit = |nibble: u8| b"0123456789abcdef"[usize::from(nibble)];
            match b"\"\\/\x08\x0c\n\r\t".iter().position(|special| *special == byte) {
                Some(index) => text.extend([b'\\', b"\"\\/bfnrt"[index]]),
                None if byte.is_ascii_control() => {
                    text.extend([b'\\', b'u', b'0', b'0', digit(byte >> 4), digit(byte & 15)]);
                }
                None => text.push(byte),
            }
        }
    }
    text.push(b'"');
    Ok(())
}

fn decode_json(lua: &Lua, text: &[u8], meter: &Meter) -> Result<LuaValue> {
    let mut input = serde_json::Deserializer::from_slice(text);
    let value = decode(lua, meter, &LuaValue::NULL, &mut input)?;
    input.end().map(|()| value).map_err(Error::runtime)
}

/// One field of a format of `struct`.
struct PackedField {
    letter: u8,
    len: usize,
    is_big_endian: bool,
}

impl PackedField {
    /// Converts between little-endian bytes and the field's.
    fn ordered(&self, bytes: &[u8]) -> Vec<u8> {
        if self.is_big_endian { bytes.iter().rev().copied().collect() } else { bytes.to_vec() }
    }
}

fn fields(format: &LuaString) -> Result<Vec<PackedField>> {
    const FORMAT_LEN_MAX: usize = 8_000;
    let (format, mut fields, mut is_big_endian) = (format.as_bytes(), Vec::new(), false);
    let invalid = || Error::runtime("invalid format for struct, or one with alignment");
    let mut rest = format.get(..).filter(|format| format.len() <= FORMAT_LEN_MAX).ok_or_else(invalid)?;
    while let Some(&letter) = rest.split_off_first() {
        let digits = rest.split_off(..rest.iter().take_while(|byte| byte.is_ascii_digit()).count()).unwrap_or_default();
        let number = (!digits.is_empty()).then(|| String::from_utf8_lossy(digits).parse().unwrap_or(usize::MAX));
        let len = match (letter, number) {
            (b' ', None) => continue,
            (b'<' | b'>' | b'=', None) => {
                is_big_endian = letter == b'>';
                continue;
            }
            (b's', None) => 0,
            (b'b' | b'B' | b'c' | b'x', None) => 1,
            (b'h' | b'H', None) => 2,
            (b'i' | b'I' | b'f', None) => 4,
            (b'l' | b'L' | b'T' | b'd', None) => 8,
            (b'i' | b'I', Some(len @ 1..=8)) | (b'c', Some(len @ 0..=MEMORY_MAX)) => len,
            _ => return Err(invalid()),
        };
        fields.push(PackedField { letter, len, is_big_endian });
    }
    Ok(fields)
}

fn pack(lua: &Lua, (format, mut values): (LuaString, MultiValue)) -> Result<LuaString> {
    let mut bytes = Vec::new();
    for field in fields(&format)? {
        let mut next = || values.pop_front().unwrap_or(Nil);
        match field.letter {
            _ if bytes.len() > MEMORY_MAX => return Err(Error::external(Limit::Memory)),
            b'x' => bytes.push(0),
            b'c' | b's' => {
                let text = lua.unpack::<LuaString>(next())?.as_bytes();
                let part = if field.len == 0 { Some(&text[..]) } else { text.get(..field.len) };
                bytes.extend(part.ok_or_else(|| Error::runtime("string too short"))?);
                bytes.extend((field.letter == b's').then_some(0));
            }
            b'f' => bytes.extend(field.ordered(&(lua.unpack::<f64>(next())? as f32).to_le_bytes())),
            b'd' => bytes.extend(field.ordered(&lua.unpack::<f64>(next())?.to_le_bytes())),
            _ => bytes.extend(field.ordered(&(lua.unpack::<f64>(next())? as i128).to_le_bytes()[..field.len])),
        }
    }
    lua.create_string(bytes)
}

/// Returns the values, and then the position after them.
fn unpack(lua: &Lua, (format, bytes, start): (LuaString, LuaString, Option<usize>)) -> Result<MultiValue> {
    let (bytes, mut values) = (bytes.as_bytes(), MultiValue::new());
    let too_short = || Error::runtime("data string too short");
    let mut rest = start.unwrap_or(1).checked_sub(1).and_then(|start| bytes.get(start..)).ok_or_else(too_short)?;
    for field in fields(&format)? {
        let len = match (field.letter, field.len) {
            (b's', _) => rest.iter().position(|byte| *byte == 0).ok_or_else(too_short)? + 1,
            (b'c', 0) => lua.unpack(values.pop_back().unwrap_or(Nil))?,
            (_, len) => len,
        };
        let part = rest.split_off(..len).ok_or_else(too_short)?;
        let bits = || field.ordered(part).iter().rev().fold(0_u64, |bits, byte| bits << 8 | u64::from(*byte));
        values.push_back(match field.letter {
            b'x' => continue,
            b'c' | b's' => LuaValue::String(lua.create_string(&part[..len - usize::from(field.letter == b's')])?),
            b'f' => LuaValue::Number(f32::from_bits(bits() as u32).into()),
            b'd' => LuaValue::Number(f64::from_bits(bits())),
            b'a'..=b'z' => LuaValue::Number(((bits() << (64 - 8 * len)).cast_signed() >> (64 - 8 * len)) as f64),
            _ => LuaValue::Number(bits() as f64),
        });
    }
    values.push_back((bytes.len() - rest.len() + 1).into_lua(lua)?);
    Ok(values)
}
