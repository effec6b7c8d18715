//! Reimplements Lua's string patterns, because the C library's matcher can backtrack for hours and can't be
//! interrupted.

use std::{ops::Range, rc::Rc};

use mlua::{Error, IntoLua, IntoLuaMulti, Lua, LuaString, MultiValue, Nil, Result, Table, Value as LuaValue};

use super::sandbox::{Limit, MEMORY_MAX, Meter};

/// How many steps of a match count as one of a script's instructions, and after how many the meter is told.
const STEPS_PER_INSTRUCTION: usize = 4;
const STEPS_PER_CHECK: usize = 4_096;

/// The limits of Lua's own matcher.
const CAPTURES_MAX: usize = 32;
const DEPTH_MAX: usize = 200;

/// Returns the function of the string library that is called `name`, if it takes a pattern.
pub(super) fn function(lua: &Lua, name: &[u8], meter: Rc<Meter>) -> Result<LuaValue> {
    let function = match name {
        b"find" => {
            lua.create_function(move |lua, (text, pattern, start, is_plain): (_, LuaString, _, Option<bool>)| {
                let pattern = pattern.as_bytes();
                let escape = |byte: &u8| (!byte.is_ascii_alphanumeric()).then_some(b'%').into_iter().chain([*byte]);
                let pattern =
                    if is_plain == Some(true) { pattern.iter().flat_map(escape).collect() } else { pattern.to_vec() };
                find(lua, &text, &pattern, start, &meter, true)
            })
        }
        b"match" => lua.create_function(move |lua, (text, pattern, start): (_, LuaString, _)| {
            find(lua, &text, &pattern.as_bytes(), start, &meter, false)
        }),
        b"gmatch" => lua.create_function(move |lua, (text, pattern): (LuaString, LuaString)| {
            let (meter, mut start) = (meter.clone(), 0);
            meter.has_iterators.set(true);
            lua.create_function_mut(move |lua, ()| {
                let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
                let mut matcher = Matcher::new(&text, &pattern, &meter);
                let Some(found) = matcher.search(start, false)? else { return Nil.into_lua_multi(lua) };
                start = found.end + usize::from(found.is_empty());
                matcher.values(lua, Some(found))
            })
        }),
        b"gsub" => lua.create_function(move |lua, (text, pattern, with, count_max): (LuaString, LuaString, _, _)| {
            // Lua doesn't count the results of nested calls. With these limits, they add up to less than twice its own.
            meter.nested(|depth| {
                gsub(
                    lua,
                    Matcher::new(&text.as_bytes(), &pattern.as_bytes(), &meter),
                    &with,
                    count_max,
                    MEMORY_MAX / depth.pow(2),
                )
            })
        }),
        _ => return Ok(Nil),
    };
    function.map(LuaValue::Function)
}

fn find(
    lua: &Lua,
    text: &LuaString,
    pattern: &[u8],
    start: Option<i64>,
    meter: &Meter,
    has_range: bool,
) -> Result<MultiValue> {
    let (text, start) = (text.as_bytes(), start.unwrap_or(1));
    let start = if start < 0 { start.saturating_add(text.len() as i64) } else { start - 1 }.clamp(0, text.len() as i64);
    let mut matcher = Matcher::new(&text, pattern, meter);
    match matcher.search(start as usize, pattern.starts_with(b"^"))? {
        None => Nil.into_lua_multi(lua),
        Some(found) if has_range => (found.start + 1, found.end, matcher.values(lua, None)?).into_lua_multi(lua),
        found => matcher.values(lua, found),
    }
}

fn gsub(
    lua: &Lua,
    mut matcher: Matcher<'_>,
    with: &LuaValue,
    count_max: Option<i64>,
    len_max: usize,
) -> Result<(LuaString, i64)> {
    let (text, is_anchored) = (matcher.text, matcher.pattern.starts_with(b"^"));
    let count_max = count_max.unwrap_or(i64::MAX).min(if is_anchored { 1 } else { i64::MAX });
    let (mut result, mut copied, mut start, mut count) = (Vec::new(), 0, 0, 0);
    let append = |result: &mut Vec<u8>, part: &[u8]| {
        result.extend_from_slice(part);
        if result.len() > len_max { Err(Error::external(Limit::Memory)) } else { Ok(()) }
    };
    let text_of =
        |value| lua.coerce_string(value)?.ok_or_else(|| Error::runtime("invalid replacement value in 'gsub'"));
    while count < count_max
        && let Some(found) = matcher.search(start, is_anchored)?
    {
        append(&mut result, &text[copied..found.start])?;
        (copied, start, count) = (found.end, found.end + usize::from(found.is_empty()), count + 1);
        let (values, whole) = (matcher.values(lua, Some(found.clone()))?, &text[found]);
        let value = match with {
            LuaValue::Table(table) => Table::get(table, &values[0])?,
            LuaValue::Function(function) => function.call(values)?,
            template => {
                let template = text_of(template.clone())?.as_bytes();
                matcher.step(template.len())?;
                let mut bytes = template.iter().copied();
                while let Some(byte) = bytes.next() {
                    match (byte == b'%').then(|| bytes.next().unwrap_or(0)) {
                        Some(b'0') => append(&mut result, whole)?,
                        Some(digit @ b'1'..=b'9') => {
                            let value = values.get(usize::from(digit - b'1')).ok_or_else(invalid_capture)?;
                            append(&mut result, &text_of(value.clone())?.as_bytes())?;
                        }
                        escaped => append(&mut result, &[escaped.unwrap_or(byte)])?,
                    }
                }
                continue;
            }
        };
        match value {
            LuaValue::Nil | LuaValue::Boolean(false) => append(&mut result, whole)?,
            value => append(&mut result, &text_of(value)?.as_bytes())?,
        }
    }
    append(&mut result, &text[copied..])?;
    Ok((lua.create_string(result)?, count))
}

enum Capture {
    Open(usize),
    Closed(Range<usize>),
    Position(usize),
}

struct Matcher<'a> {
    text: &'a [u8],
    pattern: &'a [u8],
    meter: &'a Meter,
    captures: Vec<Capture>,
    steps: usize,
}

impl<'a> Matcher<'a> {
    fn new(text: &'a [u8], pattern: &'a [u8], meter: &'a Meter) -> Self {
        Self { text, pattern, meter, captures: Vec::new(), steps: 0 }
    }

    /// Returns the first match from `start` on. An anchored pattern is only tried there.
    fn search(&mut self, start: usize, is_anchored: bool) -> Result<Option<Range<usize>>> {
        for start in (start..=self.text.len()).take(if is_anchored { 1 } else { usize::MAX }) {
            self.captures.clear();
            if let Some(end) = self.match_at(start, &self.pattern[usize::from(is_anchored)..], 0)? {
                return Ok(Some(start..end));
            }
        }
        Ok(None)
    }

    /// Returns the captures of the last match, or the `whole` match if there are none.
    fn values(&self, lua: &Lua, whole: Option<Range<usize>>) -> Result<MultiValue> {
        let whole = whole.filter(|_| self.captures.is_empty()).map(Capture::Closed);
        let value = |capture: &Capture| match capture {
            Capture::Open(_) => Err(Error::runtime("unfinished capture")),
            Capture::Closed(range) => lua.create_string(&self.text[range.clone()]).map(LuaValue::String),
            Capture::Position(position) => (position + 1).into_lua(lua),
        };
        self.captures.iter().chain(&whole).map(value).collect()
    }

    /// Returns where a match of `pattern` from `at` ends. If there is none, the captures are as before.
    fn match_at(&mut self, mut at: usize, mut pattern: &'a [u8], depth: usize) -> Result<Option<usize>> {
        if depth > DEPTH_MAX || self.captures.len() > CAPTURES_MAX {
            return Err(Error::runtime("pattern too complex"));
        }
        loop {
            self.step(1)?;
            let (len, rest) = match pattern {
                [] => return Ok(Some(at)),
                [b'$'] => return Ok((at == self.text.len()).then_some(at)),
                [b'(', b')', rest @ ..] => return self.capture(Capture::Position(at), at, rest, depth),
                [b'(', rest @ ..] => return self.capture(Capture::Open(at), at, rest, depth),
                [b')', rest @ ..] => return self.close_capture(at, rest, depth),
                [b'%', b'b', open, close, rest @ ..] => (self.balanced_len(at, *open, *close)?, rest),
                [b'%', b'b', ..] => return Err(Error::runtime("unbalanced pattern")),
                [b'%', b'f', rest @ ..] if rest.starts_with(b"[") => {
                    let (class, rest) = self.split_class(rest)?;
                    let has = |at: Option<usize>| is_in(class, at.and_then(|at| self.text.get(at)).map_or(0, |it| *it));
                    ((!has(at.checked_sub(1)) && has(Some(at))).then_some(0), rest)
                }
                [b'%', digit @ b'0'..=b'9', rest @ ..] => {
                    let capture = digit.checked_sub(b'1').and_then(|index| self.captures.get(usize::from(index)));
                    let Some(Capture::Closed(range)) = capture else { return Err(invalid_capture()) };
                    let earlier = &self.text[range.clone()];
                    self.step(earlier.len() / 16)?;
                    (self.text[at..].starts_with(earlier).then_some(earlier.len()), rest)
                }
                _ => match self.split_class(pattern)? {
                    (class, [count @ (b'?' | b'*' | b'+' | b'-'), rest @ ..]) => {
                        return self.repeat(class, *count, at, rest, depth);
                    }
                    (class, rest) => (self.has_at(class, at)?.then_some(1), rest),
                },
            };
            let Some(len) = len else { return Ok(None) };
            (at, pattern) = (at + len, rest);
        }
    }

    fn repeat(&mut self, class: &[u8], count: u8, at: usize, rest: &'a [u8], depth: usize) -> Result<Option<usize>> {
        let mut end = at;
        if count == b'-' {
            loop {
                match self.match_at(end, rest, depth + 1)? {
                    None if self.has_at(class, end)? => end += 1,
                    found => return Ok(found),
                }
            }
        }
        while (count != b'?' || end == at) && self.has_at(class, end)? {
            end += 1;
        }
        for end in (at + usize::from(count == b'+')..=end).rev() {
            if let Some(found) = self.match_at(end, rest, depth + 1)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    fn capture(&mut self, capture: Capture, at: usize, rest: &'a [u8], depth: usize) -> Result<Option<usize>> {
        self.captures.push(capture);
        let found = self.match_at(at, rest, depth + 1)?;
        self.captures.truncate(self.captures.len() - usize::from(found.is_none()));
        Ok(found)
    }

    fn close_capture(&mut self, at: usize, rest: &'a [u8], depth: usize) -> Result<Option<usize>> {
        let open = |(index, capture): (usize, &Capture)| {
            if let Capture::Open(start) = capture { Some((index, *start)) } else { None }
        };
        let last_open = self.captures.iter().enumerate().rev().find_map(open);
        let (index, start) = last_open.ok_or_else(|| Error::runtime("invalid pattern capture"))?;
        self.captures[index] = Capture::Closed(start..at);
        let found = self.match_at(at, rest, depth + 1)?;
        if found.is_none() {
            self.captures[index] = Capture::Open(start);
        }
        Ok(found)
    }

    fn balanced_len(&mut self, at: usize, open: u8, close: u8) -> Result<Option<usize>> {
        let Some(rest) = self.text[at..].strip_prefix(&[open]) else { return Ok(None) };
        let mut depth = 1;
        let last = rest.iter().position(|byte| {
            depth += if *byte == close { -1 } else { i64::from(*byte == open) };
            depth == 0
        });
        self.step(last.unwrap_or(rest.len()))?;
        Ok(last.map(|last| last + 2))
    }

    /// Splits off the part of `pattern` that stands for one byte.
    fn split_class(&mut self, pattern: &'a [u8]) -> Result<(&'a [u8], &'a [u8])> {
        let mut len = if pattern[0] == b'%' { 2 } else { 1 };
        if pattern[0] == b'[' {
            len += usize::from(pattern.get(1) == Some(&b'^'));
            // The first member may be a bracket.
            let first = len;
            while pattern.get(len).is_some_and(|byte| *byte != b']' || len == first) {
                len += if pattern[len] == b'%' { 2 } else { 1 };
            }
            len += 1;
        }
        self.step(len / 4)?;
        pattern.split_at_checked(len).ok_or_else(|| Error::runtime("malformed pattern"))
    }

    fn has_at(&mut self, class: &[u8], at: usize) -> Result<bool> {
        self.step(1 + class.len() / 4)?;
        Ok(self.text.get(at).is_some_and(|byte| is_in(class, *byte)))
    }

    fn step(&mut self, count: usize) -> Result<()> {
        self.steps += count;
        if self.steps < STEPS_PER_CHECK {
            return Ok(());
        }
        self.meter.charge((std::mem::take(&mut self.steps) / STEPS_PER_INSTRUCTION) as u64)
    }
}

fn is_in(class: &[u8], byte: u8) -> bool {
    let (mut members, is_negated) = match class {
        [b'.'] => return true,
        [b'%', letter] => return is_of_kind(*letter, byte),
        [b'[', b'^', members @ .., _] => (members, true),
        [b'[', members @ .., _] => (members, false),
        _ => return class == [byte],
    };
    loop {
        let (is_member, rest) = match members {
            [] => return is_negated,
            [b'%', letter, rest @ ..] => (is_of_kind(*letter, byte), rest),
            [from, b'-', to, rest @ ..] => ((*from..=*to).contains(&byte), rest),
            [one, rest @ ..] => (*one == byte, rest),
        };
        if is_member {
            return !is_negated;
        }
        members = rest;
    }
}

/// Tests `byte` against an escape such as `%a`. A capital letter means the opposite.
fn is_of_kind(letter: u8, byte: u8) -> bool {
    let is_member = match letter.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return letter == byte,
    };
    is_member != letter.is_ascii_uppercase()
}

fn invalid_capture() -> Error {
    Error::runtime("invalid capture index")
}
