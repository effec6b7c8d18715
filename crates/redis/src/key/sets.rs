//! Sets. Each member is the name of an item without a value.

use bytes::Bytes;
use indexmap::IndexSet;

use super::{
    Target,
    collection::CollectionKind::Set,
    members::{pop_count, random_ranks, scan},
};
use crate::wire::{Args, Reply, Result};

/// How the sets of several keys are combined.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum SetOperation {
    Union,
    Intersection,
    Difference,
}

impl SetOperation {
    /// Combines replies to `SMEMBERS`.
    pub(crate) fn apply(self, replies: impl Iterator<Item = Result>) -> Result {
        let mut sets = replies.map(|reply| reply?.into_bulks().map(IndexSet::<Bytes>::from_iter));
        let mut result = sets.next().transpose()?.unwrap_or_default();
        for set in sets {
            let set = set?;
            match self {
                Self::Union => result.extend(set),
                Self::Intersection => result.retain(|member| set.contains(member)),
                Self::Difference => result.retain(|member| !set.contains(member)),
            }
        }
        Ok(Reply::Set(result.into_iter().map(Reply::bulk).collect()))
    }
}

pub(crate) fn sadd(key: &mut Target<'_>, args: Args<'_>) -> Result {
    args[1..]
        .iter()
        .map(|member| key.insert(Set, member, b"").map(usize::from))
        .sum::<Result<usize>>()
        .map(Reply::count)
}

pub(crate) fn srem(key: &mut Target<'_>, args: Args<'_>) -> Result {
    key.remove_items(Set, &args[1..]).map(Reply::count)
}

pub(crate) fn smembers(key: &mut Target<'_>, _: Args<'_>) -> Result {
    Ok(Reply::Set(key.collection(Set)?.items().map(|(member, _)| Reply::bulk(member)).collect()))
}

pub(crate) fn sismember(key: &mut Target<'_>, args: Args<'_>) -> Result {
    Ok(Reply::count(key.collection(Set)?.get(args[1]).is_some()))
}

pub(crate) fn smismember(key: &mut Target<'_>, args: Args<'_>) -> Result {
    let set = key.collection(Set)?;
    Ok(Reply::Array(args[1..].iter().map(|member| Reply::count(set.get(member).is_some())).collect()))
}

pub(crate) fn scard(key: &mut Target<'_>, _: Args<'_>) -> Result {
    Ok(Reply::count(key.collection(Set)?.len()))
}

pub(crate) fn sscan(key: &mut Target<'_>, args: Args<'_>) -> Result {
    scan(key, args, |key| Ok(key.collection(Set)?.items().map(|(member, _)| (member, None)).collect()))
}

pub(crate) fn srandmember(key: &mut Target<'_>, args: Args<'_>) -> Result {
    let choice = random_ranks(key, Set, &args[1..], None)?;
    let set = key.settled(Set)?;
    Ok(choice.reply(|rank| [Reply::bulk(set.item(rank).0), Reply::Null]))
}

pub(crate) fn spop(key: &mut Target<'_>, args: Args<'_>) -> Result {
    let (count, choice) = (pop_count(&args[1..])?, random_ranks(key, Set, &args[1..], None)?);
    let set = key.settled(Set)?;
    let members: Vec<_> = choice.ranks.into_iter().map(|rank| set.item(rank).0).collect();
    key.remove_items(Set, &members)?;
    let mut members = members.into_iter().map(Reply::bulk);
    Ok(if count.is_some() { Reply::Set(members.collect()) } else { members.next().unwrap_or(Reply::Null) })
}
