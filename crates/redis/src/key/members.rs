//! What the commands of hashes, sets and sorted sets have in common: scans and random choices.

use std::hash::BuildHasher;

use bytes::Bytes;
use indexmap::IndexSet;
use larder_core::internal::crc_32;

use super::{
    Target,
    collection::{Collection, CollectionKind},
};
use crate::{
    glob::ScanArgs,
    wire::{Args, Reply, ReplyError, Result, integer},
};

/// A collection of up to this many members comes in one page, as a small one does in Redis.
const ONE_PAGE_MAX: usize = 512;

/// Each page costs a pass over the whole collection. So whatever `COUNT` says, a page has at least this share of the
/// members, or else [`PAGE_FLOOR_MAX`]. Clients pass a page to Lua's `unpack`, which takes up to 8,000 values.
const PAGES_MAX: usize = 64;
const PAGE_FLOOR_MAX: usize = 2_000;

/// Returns one page of a collection. `names_in` lists its members, and `words_of` looks one up for the reply.
///
/// A cursor is a place in the order of the names' checksums. That order is the same on every node, and does not change
/// while members come and go, so a scan returns each member that stays. A scan need not return a member that was added
/// after its first page, so the later pages of a script reuse the list.
pub(super) fn scan<const WORDS: usize>(
    key: &mut Target<'_>,
    kind: CollectionKind,
    args: Args<'_>,
    names_in: impl FnOnce(&Collection) -> Vec<Bytes>,
    words_of: impl Fn(&Collection, Bytes) -> Option<[Bytes; WORDS]>,
) -> Result {
    let ScanArgs { cursor, count, glob, type_name: None } = ScanArgs::parse(&args[1..])? else {
        return Err(ReplyError::SYNTAX);
    };
    let collection = key.collection(kind)?;
    if cursor == 0 || collection.scanned.is_empty() {
        let names = names_in(collection);
        key.charge(names.iter().map(Bytes::len).sum())?;
        let mut members = Vec::from_iter(names.into_iter().map(|name| (u64::from(crc_32(&name)), name)));
        if members.len() > ONE_PAGE_MAX {
            members.sort_unstable_by_key(|(place, _)| *place);
        }
        key.collection(kind)?.scanned = members;
    }
    let (page, next) = page_at(&key.collection(kind)?.scanned, cursor, count);
    key.charge(glob.cost(page.iter().map(Bytes::len).sum()))?;
    let collection = key.collection(kind)?;
    let matching = page.into_iter().filter(|name| glob.matches(name));
    let words = matching.filter_map(|name| words_of(collection, name)).flatten().map(Reply::bulk);
    Ok(Reply::Array(vec![Reply::bulk(next.to_string()), Reply::Array(words.collect())]))
}

/// Returns the names on a page, and the cursor of the next page or 0. A large collection's `members` must be sorted.
fn page_at(members: &[(u64, Bytes)], cursor: u64, count: usize) -> (Vec<Bytes>, u64) {
    if members.len() <= ONE_PAGE_MAX {
        return (members.iter().filter(|(place, _)| cursor <= *place).map(|(_, name)| name.clone()).collect(), 0);
    }
    let page_len = count.max((members.len() / PAGES_MAX).min(PAGE_FLOOR_MAX));
    let ahead = &members[members.partition_point(|(place, _)| *place < cursor)..];
    // Members with the same checksum share a page.
    let last_place = ahead.get(page_len - 1).map_or(u64::MAX, |(place, _)| *place);
    let (page, rest) = ahead.split_at(ahead.partition_point(|(place, _)| *place <= last_place));
    (page.iter().map(|(_, name)| name.clone()).collect(), rest.first().map_or(0, |_| last_place + 1))
}

/// The members that a command has chosen at random.
pub(super) struct RandomChoice {
    pub(super) ranks: Vec<usize>,
    has_count: bool,
    has_values: bool,
}

impl RandomChoice {
    /// Returns the reply, given the name and the value of the member with each rank.
    pub(super) fn reply(self, member: impl Fn(usize) -> [Reply; 2]) -> Reply {
        let members = self.ranks.into_iter().map(member);
        if self.has_values {
            return Reply::Pairs(members.flatten().collect());
        }
        let mut names = members.map(|[name, _]| name);
        if self.has_count { Reply::Array(names.collect()) } else { names.next().unwrap_or(Reply::Null) }
    }
}

/// Chooses by the arguments `[count [with_values]]`. With a negative count, members may repeat.
pub(super) fn random_ranks(
    key: &mut Target<'_>,
    kind: CollectionKind,
    args: Args<'_>,
    with_values: Option<&[u8]>,
) -> Result<RandomChoice> {
    let count = match args {
        [] => 1,
        [count] => integer(count)?,
        [count, option] if with_values.is_some_and(|name| name.eq_ignore_ascii_case(option)) => integer(count)?,
        [count, ..] => {
            return Err(integer(count).err().filter(|_| with_values.is_some()).unwrap_or(ReplyError::SYNTAX));
        }
    };
    let len = key.collection(kind)?.len() / if kind == CollectionKind::SortedSet { 2 } else { 1 };
    let wanted = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
    let mut rng = fastrand::Rng::with_seed(foldhash::fast::RandomState::default().hash_one(key.wall_ms));
    let ranks = if count < 0 && len > 0 {
        key.charge(wanted.saturating_mul(4 * size_of::<Reply>()))?;
        (0..wanted).map(|_| rng.usize(..len)).collect()
    } else {
        // Floyd's algorithm takes time in proportion to the count, and not to the collection.
        let mut chosen = IndexSet::new();
        for last in len.saturating_sub(wanted)..len {
            if !chosen.insert(rng.usize(..=last)) {
                chosen.insert(last);
            }
        }
        chosen.into_iter().collect()
    };
    Ok(RandomChoice { ranks, has_count: !args.is_empty(), has_values: args.len() == 2 })
}

/// Parses the optional count of a command that pops members.
pub(super) fn pop_count(args: Args<'_>) -> Result<Option<usize>> {
    let [count] = args else { return if args.is_empty() { Ok(None) } else { Err(ReplyError::SYNTAX) } };
    let count = integer(count).ok().and_then(|count| count.try_into().ok());
    Ok(Some(count.ok_or("ERR value is out of range, must be positive")?))
}
