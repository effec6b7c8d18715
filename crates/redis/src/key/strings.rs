//! Strings and counters. A string is a plain value, which HTTP and gRPC clients read and write too.

use std::time::Duration;

use super::{
    Target,
    expiry::Unit,
    numbers::{add, add_floats, float},
};
use crate::wire::{Args, Reply, ReplyError, Result, integer, lower};

/// The options of `SET` and `GETEX`.
#[derive(Default)]
pub(crate) struct Options<'a> {
    pub(crate) nx: bool,
    pub(crate) xx: bool,
    pub(crate) get: bool,
    pub(crate) keep_ttl: bool,
    persist: bool,
    expiry: Option<(Unit, &'a [u8])>,
}

impl<'a> Options<'a> {
    pub(crate) fn parse(mut words: Args<'a>) -> Result<Self> {
        let mut options = Self::default();
        while let Some(word) = words.split_off_first() {
            match &*lower(word) {
                b"nx" => options.nx = true,
                b"xx" => options.xx = true,
                b"get" => options.get = true,
                b"keepttl" => options.keep_ttl = true,
                b"persist" => options.persist = true,
                other => {
                    let unit = Unit::of_option(other).filter(|unit| options.expiry.is_none_or(|(old, _)| old == *unit));
                    options.expiry = Some(unit.zip(words.split_off_first().copied()).ok_or(ReplyError::SYNTAX)?);
                }
            }
        }
        let conflict = options.nx && options.xx || options.expiry.is_some() && (options.keep_ttl || options.persist);
        if conflict { Err(ReplyError::SYNTAX) } else { Ok(options) }
    }

    fn ttl(&self, wall_ms: i64, command: &str) -> Result<Option<Duration>> {
        self.expiry.map(|(unit, time)| unit.parse_ttl(time, wall_ms, command)).transpose()
    }
}

pub(crate) fn get(key: &mut Target<'_>, _: Args<'_>) -> Result {
    Ok(Reply::bulk_or_null(key.string()?.cloned()))
}

/// Unlike `GET`, this treats a collection as a missing key.
pub(crate) fn mget(key: &mut Target<'_>, args: Args<'_>) -> Result {
    Ok(get(key, args).unwrap_or(Reply::Null))
}

pub(crate) fn set(key: &mut Target<'_>, args: Args<'_>) -> Result {
    let options = Options::parse(&args[2..])?;
    if options.persist {
        return Err(ReplyError::SYNTAX);
    }
    let ttl = options.ttl(key.wall_ms, "set")?;
    let old = options.get.then(|| get(key, args)).transpose()?;
    if options.nx && key.exists() || options.xx && !key.exists() {
        return Ok(old.unwrap_or(Reply::Null));
    }
    let kept_ttl = (options.keep_ttl && key.exists()).then(|| key.draft.ttl());
    key.put(args[1])?;
    if let Some(kept_ttl) = kept_ttl {
        key.draft.set_ttl(kept_ttl);
    } else if let Some(ttl) = ttl {
        key.expire_in(ttl);
    }
    Ok(old.unwrap_or(Reply::OK))
}

pub(crate) fn setnx(key: &mut Target<'_>, args: Args<'_>) -> Result {
    let is_new = !key.exists();
    if is_new {
        key.put(args[1])?;
    }
    Ok(Reply::count(is_new))
}

pub(crate) fn setex(key: &mut Target<'_>, args: Args<'_>, unit: Unit, command: &str) -> Result {
    let ttl = unit.parse_ttl(args[1], key.wall_ms, command)?;
    key.put(args[2])?;
    key.expire_in(ttl);
    Ok(Reply::OK)
}

pub(crate) fn getset(key: &mut Target<'_>, args: Args<'_>) -> Result {
    let old = get(key, args)?;
    key.put(args[1])?;
    Ok(old)
}

pub(crate) fn getdel(key: &mut Target<'_>, args: Args<'_>) -> Result {
    let old = get(key, args)?;
    key.remove();
    Ok(old)
}

pub(crate) fn getex(key: &mut Target<'_>, args: Args<'_>) -> Result {
    let options = Options::parse(&args[1..])?;
    if options.nx || options.xx || options.get || options.keep_ttl {
        return Err(ReplyError::SYNTAX);
    }
    let Some(value) = key.string()?.cloned() else { return Ok(Reply::Null) };
    if let Some(ttl) = options.ttl(key.wall_ms, "getex")? {
        key.expire_in(ttl);
    } else if options.persist {
        key.draft.set_ttl(None);
    }
    Ok(Reply::Bulk(value))
}

pub(crate) fn strlen(key: &mut Target<'_>, _: Args<'_>) -> Result {
    Ok(Reply::count(bytes_of(key)?.len()))
}

pub(crate) fn getrange(key: &mut Target<'_>, args: Args<'_>) -> Result {
    let (start, end, bytes) = (integer(args[1])?, integer(args[2])?, bytes_of(key)?);
    let position = |index: i64| {
        let distance = usize::try_from(index.unsigned_abs()).unwrap_or(usize::MAX);
        if index < 0 { bytes.len().saturating_sub(distance) } else { distance.min(bytes.len()) }
    };
    let is_reversed = end < start && start < 0;
    let part = bytes.get(position(start)..bytes.len().min(position(end) + 1)).filter(|_| !is_reversed);
    Ok(Reply::bulk(part.unwrap_or_default().to_vec()))
}

pub(crate) fn append(key: &mut Target<'_>, args: Args<'_>) -> Result {
    let len = bytes_of(key)?.len();
    write_at(key, len, args[1])
}

pub(crate) fn setrange(key: &mut Target<'_>, args: Args<'_>) -> Result {
    let offset = integer(args[1])?.try_into().map_err(|_| "ERR offset is out of range")?;
    if args[2].is_empty() { strlen(key, args) } else { write_at(key, offset, args[2]) }
}

pub(crate) fn incr(key: &mut Target<'_>, by: i64) -> Result {
    let sum = add(key.string()?.map_or(Ok(0), |old| integer(old))?, by)?;
    key.draft.update(itoa::Buffer::new().format(sum).as_bytes().to_vec().into());
    Ok(Reply::Integer(sum))
}

pub(crate) fn incrby(key: &mut Target<'_>, args: Args<'_>) -> Result {
    incr(key, integer(args[1])?)
}

pub(crate) fn decrby(key: &mut Target<'_>, args: Args<'_>) -> Result {
    incr(key, integer(args[1])?.checked_neg().ok_or("ERR decrement would overflow")?)
}

pub(crate) fn incrbyfloat(key: &mut Target<'_>, args: Args<'_>) -> Result {
    let sum = add_floats(key.string()?.map_or(Ok(0.0), |old| float(old))?, float(args[1])?)?;
    key.draft.update(sum.clone().into());
    Ok(Reply::bulk(sum))
}

fn bytes_of<'a>(key: &'a Target<'_>) -> Result<&'a [u8]> {
    Ok(key.string()?.map_or(&[], |value| value))
}

fn write_at(key: &mut Target<'_>, offset: usize, part: &[u8]) -> Result {
    let end = offset.saturating_add(part.len());
    let len = bytes_of(key)?.len().max(end);
    key.check_len(len)?;
    key.charge(len)?;
    let mut bytes = bytes_of(key)?.to_vec();
    bytes.resize(len, 0);
    bytes[offset..end].copy_from_slice(part);
    key.draft.update(bytes.into());
    Ok(Reply::count(len))
}
