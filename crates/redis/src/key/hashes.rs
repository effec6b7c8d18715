//! Hashes. Each field is an item of a collection.

use super::{
    Target,
    collection::CollectionKind::Hash,
    members::random_ranks,
    numbers::{add, add_floats, float},
    scan::scan,
};
use crate::wire::{Args, Reply, ReplyError, Result, integer};

pub(crate) fn hset(key: &mut Target<'_>, args: Args<'_>) -> Result {
    set_fields(key, &args[1..], "hset").map(Reply::count)
}

pub(crate) fn hmset(key: &mut Target<'_>, args: Args<'_>) -> Result {
    set_fields(key, &args[1..], "hmset").map(|_| Reply::OK)
}

pub(crate) fn hsetnx(key: &mut Target<'_>, args: Args<'_>) -> Result {
    Ok(Reply::count(key.collection(Hash)?.get(args[1]).is_none() && key.insert(Hash, args[1], args[2])?))
}

pub(crate) fn hget(key: &mut Target<'_>, args: Args<'_>) -> Result {
    Ok(Reply::bulk_or_null(key.collection(Hash)?.get(args[1])))
}

pub(crate) fn hmget(key: &mut Target<'_>, args: Args<'_>) -> Result {
    let hash = key.collection(Hash)?;
    Ok(Reply::Array(args[1..].iter().map(|field| Reply::bulk_or_null(hash.get(field))).collect()))
}

pub(crate) fn hgetall(key: &mut Target<'_>, _: Args<'_>) -> Result {
    Ok(Reply::Map(key.collection(Hash)?.items().flat_map(<[_; 2]>::from).map(Reply::bulk).collect()))
}

pub(crate) fn hkeys(key: &mut Target<'_>, _: Args<'_>) -> Result {
    Ok(Reply::Array(key.collection(Hash)?.items().map(|(field, _)| Reply::bulk(field)).collect()))
}

pub(crate) fn hvals(key: &mut Target<'_>, _: Args<'_>) -> Result {
    Ok(Reply::Array(key.collection(Hash)?.items().map(|(_, value)| Reply::bulk(value)).collect()))
}

pub(crate) fn hlen(key: &mut Target<'_>, _: Args<'_>) -> Result {
    Ok(Reply::count(key.collection(Hash)?.len()))
}

pub(crate) fn hexists(key: &mut Target<'_>, args: Args<'_>) -> Result {
    Ok(Reply::count(key.collection(Hash)?.get(args[1]).is_some()))
}

pub(crate) fn hstrlen(key: &mut Target<'_>, args: Args<'_>) -> Result {
    Ok(Reply::count(key.collection(Hash)?.get(args[1]).map_or(0, |value| value.len())))
}

pub(crate) fn hscan(key: &mut Target<'_>, args: Args<'_>) -> Result {
    scan(key, (Hash, |field| Some(field)), args, |hash, field| hash.get(&field).map(|value| [field, value]))
}

pub(crate) fn hrandfield(key: &mut Target<'_>, args: Args<'_>) -> Result {
    let choice = random_ranks(key, Hash, &args[1..], Some(b"withvalues"))?;
    let hash = key.collection(Hash)?;
    Ok(choice.reply(|rank| <[_; 2]>::from(hash.item(rank)).map(Reply::bulk)))
}

pub(crate) fn hdel(key: &mut Target<'_>, args: Args<'_>) -> Result {
    key.remove_items(Hash, &args[1..]).map(Reply::count)
}

pub(crate) fn hincrby(key: &mut Target<'_>, args: Args<'_>) -> Result {
    let (by, old) = (integer(args[2])?, key.collection(Hash)?.get(args[1]));
    let sum = add(old.map_or(Ok(0), |old| integer(&old)).map_err(|_| "ERR hash value is not an integer")?, by)?;
    key.insert(Hash, args[1], sum.to_string().as_bytes())?;
    Ok(Reply::Integer(sum))
}

pub(crate) fn hincrbyfloat(key: &mut Target<'_>, args: Args<'_>) -> Result {
    let by = Some(float(args[2])?).filter(|by| by.is_finite()).ok_or("ERR value is NaN or Infinity")?;
    let old = key.collection(Hash)?.get(args[1]).map_or(Ok(0.0), |old| float(&old));
    let sum = add_floats(old.map_err(|_| "ERR hash value is not a float")?, by)?;
    key.insert(Hash, args[1], sum.as_bytes())?;
    Ok(Reply::bulk(sum))
}

/// Returns how many fields are new.
fn set_fields(key: &mut Target<'_>, pairs: Args<'_>, command: &str) -> Result<usize> {
    let (pairs, []) = pairs.as_chunks() else { return Err(ReplyError::arity(command)) };
    pairs.iter().map(|[field, value]| key.insert(Hash, field, value).map(usize::from)).sum()
}
