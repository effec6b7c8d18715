//! Hashes. A hash is one value of the type [`CONTENT_TYPE`]: its fields and their values in turn, each after its length
//! as four big-endian bytes. Handoffs carry it between releases, so another layout needs another type.

use bytes::{Buf, BufMut, Bytes};
use indexmap::IndexMap;
use larder_core::Value;

use super::{
    Target, WRONG_TYPE,
    numbers::{add, add_floats, float},
};
use crate::{
    glob::ScanArgs,
    wire::{Args, Reply, ReplyError, Result, integer},
};

const CONTENT_TYPE: &str = "application/vnd.larder.hash";

/// Up to this many fields keep their order when one is removed, as in Redis. That takes linear time.
const ORDERED_FIELDS_MAX: usize = 512;

#[derive(Default)]
pub(super) struct Hash {
    fields: IndexMap<Bytes, Bytes>,
    is_changed: bool,
}

pub(super) fn is_hash(value: &Value) -> bool {
    value.content_type() == Some(CONTENT_TYPE)
}

impl Hash {
    fn decode(mut bytes: Bytes) -> Option<Self> {
        let next = |bytes: &mut Bytes| {
            let len = bytes.try_get_u32().ok()? as usize;
            (len <= bytes.len()).then(|| bytes.split_to(len))
        };
        let mut hash = Self::default();
        while !bytes.is_empty() {
            hash.fields.insert(next(&mut bytes)?, next(&mut bytes)?);
        }
        Some(hash)
    }

    pub(super) fn encode_if_changed(&self) -> Option<Value> {
        self.is_changed.then(|| self.encode())
    }

    fn encode(&self) -> Value {
        let mut bytes = Vec::new();
        for part in self.fields.iter().flat_map(|(field, value)| [field, value]) {
            // A request is far shorter than 4 GiB.
            bytes.put_u32(part.len() as u32);
            bytes.put_slice(part);
        }
        Value::new(bytes).with_content_type(CONTENT_TYPE)
    }
}

impl Target<'_> {
    /// Returns the key's hash, which is empty if the key is missing.
    fn hash(&mut self) -> Result<&mut Hash> {
        match self.draft.value() {
            Some(value) if !is_hash(value) => return Err(WRONG_TYPE.into()),
            Some(value) if self.hash.is_none() => {
                self.hash = Some(Box::new(Hash::decode(value.to_bytes()).ok_or(WRONG_TYPE)?));
            }
            _ => {}
        }
        Ok(self.hash.get_or_insert_default())
    }

    fn field(&mut self, field: &[u8]) -> Result<Option<&Bytes>> {
        Ok(self.hash()?.fields.get(field))
    }

    /// Returns whether the field is new.
    fn set_field(&mut self, field: &[u8], value: &[u8]) -> Result<bool> {
        self.charge(field.len() + value.len())?;
        if !self.exists() {
            // Later commands see the key's type and ttl in the draft. `finish` adds the fields.
            self.draft.put(Hash::default().encode());
        }
        let hash = self.hash()?;
        hash.is_changed = true;
        Ok(hash.fields.insert(Bytes::copy_from_slice(field), Bytes::copy_from_slice(value)).is_none())
    }
}

pub(crate) fn hset(key: &mut Target<'_>, args: Args<'_>) -> Result {
    set_fields(key, &args[1..], "hset").map(Reply::count)
}

pub(crate) fn hmset(key: &mut Target<'_>, args: Args<'_>) -> Result {
    set_fields(key, &args[1..], "hmset").map(|_| Reply::OK)
}

pub(crate) fn hsetnx(key: &mut Target<'_>, args: Args<'_>) -> Result {
    Ok(Reply::count(key.field(args[1])?.is_none() && key.set_field(args[1], args[2])?))
}

pub(crate) fn hget(key: &mut Target<'_>, args: Args<'_>) -> Result {
    Ok(Reply::bulk_or_null(key.field(args[1])?.cloned()))
}

pub(crate) fn hmget(key: &mut Target<'_>, args: Args<'_>) -> Result {
    let fields = &key.hash()?.fields;
    Ok(Reply::Array(args[1..].iter().map(|field| Reply::bulk_or_null(fields.get(*field).cloned())).collect()))
}

pub(crate) fn hgetall(key: &mut Target<'_>, _: Args<'_>) -> Result {
    Ok(Reply::Map(flatten(key.hash()?.fields.iter())))
}

pub(crate) fn hkeys(key: &mut Target<'_>, _: Args<'_>) -> Result {
    Ok(Reply::Array(key.hash()?.fields.keys().cloned().map(Reply::bulk).collect()))
}

pub(crate) fn hvals(key: &mut Target<'_>, _: Args<'_>) -> Result {
    Ok(Reply::Array(key.hash()?.fields.values().cloned().map(Reply::bulk).collect()))
}

pub(crate) fn hlen(key: &mut Target<'_>, _: Args<'_>) -> Result {
    Ok(Reply::count(key.hash()?.fields.len()))
}

pub(crate) fn hexists(key: &mut Target<'_>, args: Args<'_>) -> Result {
    Ok(Reply::count(key.field(args[1])?.is_some()))
}

pub(crate) fn hstrlen(key: &mut Target<'_>, args: Args<'_>) -> Result {
    Ok(Reply::count(key.field(args[1])?.map_or(0, Bytes::len)))
}

/// Returns all matching fields in one page, as Redis does for a small hash.
pub(crate) fn hscan(key: &mut Target<'_>, args: Args<'_>) -> Result {
    let ScanArgs { glob, type_name: None, .. } = ScanArgs::parse(&args[1..])? else { return Err(ReplyError::SYNTAX) };
    let cost = glob.cost(key.hash()?.fields.keys().map(Bytes::len).sum());
    key.charge(cost)?;
    let matching = flatten(key.hash()?.fields.iter().filter(|(field, _)| glob.matches(field)));
    Ok(Reply::Array(vec![Reply::bulk("0"), Reply::Array(matching)]))
}

pub(crate) fn hdel(key: &mut Target<'_>, args: Args<'_>) -> Result {
    let Hash { fields, is_changed } = key.hash()?;
    let len_before = fields.len();
    for field in &args[1..] {
        if fields.len() <= ORDERED_FIELDS_MAX {
            fields.shift_remove(*field);
        } else {
            fields.swap_remove(*field);
        }
    }
    let removed = len_before - fields.len();
    *is_changed |= removed > 0;
    if fields.is_empty() {
        key.remove();
    }
    Ok(Reply::count(removed))
}

pub(crate) fn hincrby(key: &mut Target<'_>, args: Args<'_>) -> Result {
    let by = integer(args[2])?;
    let old = key.field(args[1])?.map_or(Ok(0), |old| integer(old)).map_err(|_| "ERR hash value is not an integer")?;
    let sum = add(old, by)?;
    key.set_field(args[1], sum.to_string().as_bytes())?;
    Ok(Reply::Integer(sum))
}

pub(crate) fn hincrbyfloat(key: &mut Target<'_>, args: Args<'_>) -> Result {
    let by = Some(float(args[2])?).filter(|by| by.is_finite()).ok_or("ERR value is NaN or Infinity")?;
    let old = key.field(args[1])?.map_or(Ok(0.0), |old| float(old)).map_err(|_| "ERR hash value is not a float")?;
    let sum = add_floats(old, by)?;
    key.set_field(args[1], sum.as_bytes())?;
    Ok(Reply::bulk(sum))
}

/// Returns how many fields are new.
fn set_fields(key: &mut Target<'_>, pairs: Args<'_>, command: &str) -> Result<usize> {
    let (pairs, []) = pairs.as_chunks() else { return Err(ReplyError::arity(command)) };
    pairs.iter().map(|[field, value]| key.set_field(field, value).map(usize::from)).sum()
}

fn flatten<'a>(fields: impl Iterator<Item = (&'a Bytes, &'a Bytes)>) -> Vec<Reply> {
    fields.flat_map(|(field, value)| [field, value]).cloned().map(Reply::bulk).collect()
}
