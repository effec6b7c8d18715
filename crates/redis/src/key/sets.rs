//! Sets. Each member is the name of an item without a value.

use bytes::Bytes;
use indexmap::IndexSet;

use super::{
    Target,
    collection::{Collection, CollectionKind::Set},
    members::{pop_count, random_ranks},
    scan::scan,
};
use crate::wire::{Args, MemberSet, Reply, Result};

/// Looking a member up in a collection takes about as long as listing this many.
pub(super) const LOOKUP_COST: u8 = 4;

/// How the sets of several keys are combined.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum SetOperation {
    Union,
    Intersection,
    Difference,
}

impl SetOperation {
    /// Combines replies to `SMEMBERS`.
    pub(crate) fn apply(self, replies: impl Iterator<Item = Result>) -> Result<Vec<Bytes>> {
        let mut sets = replies.map(|reply| reply?.into_member_set()).collect::<Result<Vec<_>>>()?;
        let Some(bound) = self.bounding_set(&Vec::from_iter(sets.iter().map(|set| set.count()))) else {
            let union: IndexSet<_> = sets.iter().flat_map(|set| set.members()).collect();
            return Ok(union.into_iter().collect());
        };
        let mut members = sets.swap_remove(bound).members();
        for mut set in sets {
            if set.count() <= usize::from(LOOKUP_COST) * members.len() {
                set = Box::new(IndexSet::<Bytes>::from_iter(set.members()));
            }
            members.retain(|member| set.has(member) == (self == Self::Intersection));
        }
        Ok(members)
    }

    /// Returns the index of the smallest set that has all members of the result, given the sizes of the sets.
    pub(super) fn bounding_set(self, sizes: &[impl Ord]) -> Option<usize> {
        let mut indexes = 0..sizes.len();
        match self {
            Self::Union => None,
            Self::Intersection => indexes.min_by_key(|index| &sizes[*index]),
            Self::Difference => indexes.next(),
        }
    }
}

impl MemberSet for Collection {
    fn count(&self) -> usize {
        self.len()
    }

    fn bytes_len(&self) -> usize {
        self.encoded_len()
    }

    fn has(&self, member: &[u8]) -> bool {
        self.get(member).is_some()
    }

    fn members(&self) -> Vec<Bytes> {
        self.items().map(|(member, _)| member).collect()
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
    Ok(Reply::Members(Box::new(key.collection(Set)?.clone())))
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
    scan(key, (Set, |member| Some(member)), args, |_, member| Some([member]))
}

pub(crate) fn srandmember(key: &mut Target<'_>, args: Args<'_>) -> Result {
    let choice = random_ranks(key, Set, &args[1..], None)?;
    let set = key.collection(Set)?;
    Ok(choice.reply(|rank| [Reply::bulk(set.item(rank).0), Reply::Null]))
}

pub(crate) fn spop(key: &mut Target<'_>, args: Args<'_>) -> Result {
    let (count, choice) = (pop_count(&args[1..])?, random_ranks(key, Set, &args[1..], None)?);
    let set = key.collection(Set)?;
    let members: Vec<_> = choice.ranks.into_iter().map(|rank| set.item(rank).0).collect();
    key.remove_items(Set, &members)?;
    let mut members = members.into_iter().map(Reply::bulk);
    Ok(if count.is_some() { Reply::Set(members.collect()) } else { members.next().unwrap_or(Reply::Null) })
}

#[cfg(test)]
mod tests {
    use super::*;

    struct AllNumbers;

    impl MemberSet for AllNumbers {
        fn count(&self) -> usize {
            usize::MAX
        }

        fn bytes_len(&self) -> usize {
            usize::MAX
        }

        fn has(&self, member: &[u8]) -> bool {
            member.iter().all(u8::is_ascii_digit)
        }

        fn members(&self) -> Vec<Bytes> {
            panic!("the set is too large to be listed")
        }
    }

    #[test]
    fn large_set_is_not_listed_for_an_intersection_or_a_difference() {
        let small = || Ok(Reply::Encoded("*2\r\n$1\r\n7\r\n$1\r\na\r\n".into()));
        let large = || Ok(Reply::Members(Box::new(AllNumbers)));
        assert_eq!(SetOperation::Intersection.apply([large(), small()].into_iter()).unwrap(), ["7"]);
        assert_eq!(SetOperation::Difference.apply([small(), large()].into_iter()).unwrap(), ["a"]);
    }
}
