//! Sorted sets. Each member is stored as two items, so that one collection is ordered both by member and by score:
//!
//! - an item named `m` + member, with the score as its value;
//! - an item named `s` + score + member, without a value.
//!
//! So that scores sort bytewise, a score is stored as the eight big-endian bytes of its float with the sign bit
//! flipped, or with all bits flipped if it is negative. The second half of the items therefore lists the members by
//! rank.

use std::ops::{Bound, Range};

use bytes::Bytes;
use smallvec::SmallVec;

use super::{
    Target,
    collection::{Collection, CollectionKind::SortedSet},
    members::{pop_count, random_ranks},
    numbers::float,
    scan::scan,
};
use crate::wire::{Args, Reply, ReplyError, Result, format_float, integer, lower};

const SCORE_LEN: usize = 8;

/// The name of an item. A member as long as a UUID needs no allocation.
type ItemName = SmallVec<u8, 48>;

/// What the two ends of a range are.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum RangeBy {
    Rank,
    Score,
    Lex,
}

/// The two ends of a range. An end by score or by name is given as the bytes that the items are compared with.
enum RangeEnds {
    Ranks(i64, i64),
    Scores([Bound<Vec<u8>>; 2]),
    Names([Bound<Vec<u8>>; 2]),
    Empty,
}

impl RangeEnds {
    fn parse(by: RangeBy, min: &[u8], max: &[u8]) -> Result<Self> {
        let score_end = |word: &[u8]| {
            let bytes_of = |number| float(number).map(|score| encode(score).to_vec());
            let end = match word {
                [b'(', number @ ..] => bytes_of(number).map(Bound::Excluded),
                number => bytes_of(number).map(Bound::Included),
            };
            end.map_err(|_| "ERR min or max is not a float")
        };
        let name_end = |word: &[u8]| match word {
            b"-" | b"+" => Ok(Bound::Unbounded),
            [b'(', name @ ..] => Ok(Bound::Excluded(name.to_vec())),
            [b'[', name @ ..] => Ok(Bound::Included(name.to_vec())),
            _ => Err("ERR min or max not valid string range item"),
        };
        Ok(match by {
            RangeBy::Rank => Self::Ranks(integer(min)?, integer(max)?),
            RangeBy::Score => Self::Scores([score_end(min)?, score_end(max)?]),
            RangeBy::Lex => {
                let ends = [name_end(min)?, name_end(max)?];
                if min == b"+" || max == b"-" { Self::Empty } else { Self::Names(ends) }
            }
        })
    }

    /// Returns the ascending ranks of the members in the range. If it `is_reversed`, its own ranks count from the top.
    fn ranks(&self, set: &Collection, is_reversed: bool) -> Range<usize> {
        let len = set.len() / 2;
        let (ends, compared) = match self {
            Self::Empty => return 0..0,
            Self::Ranks(start, end) => {
                let from_zero = |rank: i64| if rank < 0 { rank.saturating_add(len as i64) } else { rank };
                let within = |rank: i64| rank.clamp(0, len as i64) as usize;
                let (start, end) = (within(from_zero(*start)), within(from_zero(*end).saturating_add(1)));
                return if is_reversed { len - end..len - start.min(end) } else { start.min(end)..end };
            }
            Self::Scores(ends) => (ends, 1..1 + SCORE_LEN),
            Self::Names(ends) => (ends, 1 + SCORE_LEN..usize::MAX),
        };
        let count_before = |end: &[u8], includes_end: bool| {
            let is_before = |name: &[u8]| {
                let part = name.get(compared.start..compared.end.min(name.len())).unwrap_or_default();
                name < b"s".as_slice() || part < end || includes_end && part == end
            };
            set.partition_point(is_before).saturating_sub(len).min(len)
        };
        let [start, end] = [(&ends[0], false), (&ends[1], true)].map(|(end, is_upper)| match end {
            Bound::Unbounded => usize::from(is_upper) * len,
            Bound::Included(end) => count_before(end, is_upper),
            Bound::Excluded(end) => count_before(end, !is_upper),
        });
        start.min(end)..end
    }
}

pub(crate) fn zadd(key: &mut Target<'_>, args: Args<'_>) -> Result {
    const OPTIONS: [&[u8]; 6] = [b"nx", b"xx", b"gt", b"lt", b"ch", b"incr"];
    let (options, rest) =
        args[1..].split_at(args[1..].iter().take_while(|word| OPTIONS.contains(&&*lower(word))).count());
    let [nx, xx, gt, lt, ch, incr] = OPTIONS.map(|name| options.iter().any(|word| word.eq_ignore_ascii_case(name)));
    let (pairs @ [_, ..], []) = rest.as_chunks() else { return Err(ReplyError::SYNTAX) };
    if nx && xx {
        return Err("ERR XX and NX options at the same time are not compatible".into());
    }
    if nx && (gt || lt) || gt && lt {
        return Err("ERR GT, LT, and/or NX options at the same time are not compatible".into());
    }
    if incr && pairs.len() > 1 {
        return Err("ERR INCR option supports a single increment-element pair".into());
    }
    let scores = pairs.iter().map(|[score, _]| float(score)).collect::<Result<SmallVec<_, 4>>>()?;
    let (mut count, mut last) = (0, None);
    for ([_, member], score) in pairs.iter().zip(scores) {
        let old = score_of(key.collection(SortedSet)?, member);
        if old.map_or(xx, |_| nx) {
            continue;
        }
        let score = if incr { old.unwrap_or(0.0) + score } else { score };
        if score.is_nan() {
            return Err("ERR resulting score is not a number (NaN)".into());
        }
        if old.is_some_and(|old| gt && score <= old || lt && score >= old) {
            continue;
        }
        (count, last) = (count + usize::from(old.is_none_or(|old| ch && old != score)), Some(score));
        if old != Some(score) {
            key.insert(SortedSet, &rank_name(score, member), b"")?;
            key.insert(SortedSet, &member_name(member), &encode(score))?;
            key.remove_items(SortedSet, old.map(|old| rank_name(old, member)).as_slice())?;
        }
    }
    Ok(if incr { last.map_or(Reply::Null, Reply::Double) } else { Reply::count(count) })
}

pub(crate) fn zincrby(key: &mut Target<'_>, args: Args<'_>) -> Result {
    zadd(key, &[args[0], b"incr", args[1], args[2]])
}

pub(crate) fn zrem(key: &mut Target<'_>, args: Args<'_>) -> Result {
    remove(key, &args[1..]).map(Reply::count)
}

pub(crate) fn zscore(key: &mut Target<'_>, args: Args<'_>) -> Result {
    Ok(score_of(key.collection(SortedSet)?, args[1]).map_or(Reply::Null, Reply::Double))
}

pub(crate) fn zmscore(key: &mut Target<'_>, args: Args<'_>) -> Result {
    let set = key.collection(SortedSet)?;
    Ok(Reply::Array(args[1..].iter().map(|member| score_of(set, member).map_or(Reply::Null, Reply::Double)).collect()))
}

pub(crate) fn zcard(key: &mut Target<'_>, _: Args<'_>) -> Result {
    Ok(Reply::count(key.collection(SortedSet)?.len() / 2))
}

pub(crate) fn zcount(key: &mut Target<'_>, args: Args<'_>, by: RangeBy) -> Result {
    Ok(Reply::count(RangeEnds::parse(by, args[1], args[2])?.ranks(key.collection(SortedSet)?, false).len()))
}

pub(crate) fn zrank(key: &mut Target<'_>, args: Args<'_>, is_reversed: bool) -> Result {
    let set = key.collection(SortedSet)?;
    let Some(wanted) = score_of(set, args[1]).map(|score| rank_name(score, args[1])) else { return Ok(Reply::Null) };
    let (len, position) = (set.len() / 2, set.partition_point(|name| *name < *wanted));
    Ok(Reply::count(if is_reversed { set.len().saturating_sub(position + 1) } else { position.saturating_sub(len) }))
}

/// Runs `ZRANGE`, or an older command whose name says `by` what and whether in reverse.
pub(crate) fn zrange(key: &mut Target<'_>, args: Args<'_>, fixed: Option<(RangeBy, bool)>) -> Result {
    let ((mut by, mut is_reversed), mut options) = (fixed.unzip(), &args[3..]);
    let (mut has_scores, mut offset, mut limit) = (false, 0, -1);
    while let Some(option) = options.split_off_first() {
        match (&*lower(option), options) {
            (b"withscores", _) => has_scores = true,
            (b"limit", [first, count, rest @ ..]) => {
                (offset, limit, options) = (integer(first)?, integer(count)?, rest);
            }
            (b"rev", _) if is_reversed.is_none() => is_reversed = Some(true),
            (b"byscore", _) if by.is_none() => by = Some(RangeBy::Score),
            (b"bylex", _) if by.is_none() => by = Some(RangeBy::Lex),
            _ => return Err(ReplyError::SYNTAX),
        }
    }
    let (by, is_reversed) = (by.unwrap_or(RangeBy::Rank), is_reversed == Some(true));
    if by == RangeBy::Rank && limit != -1 {
        return Err("ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX".into());
    }
    if by == RangeBy::Lex && has_scores {
        return Err("ERR syntax error, WITHSCORES not supported in combination with BYLEX".into());
    }
    let [min, max] = if is_reversed && by != RangeBy::Rank { [args[2], args[1]] } else { [args[1], args[2]] };
    let (ends, set) = (RangeEnds::parse(by, min, max)?, key.collection(SortedSet)?);
    let [offset, limit] =
        [if by == RangeBy::Rank { 0 } else { offset }, limit].map(|it| it.try_into().unwrap_or(usize::MAX));
    let members = members_in(set, ends.ranks(set, is_reversed), is_reversed, offset, limit);
    Ok(if has_scores {
        Reply::Pairs(with_scores(members))
    } else {
        Reply::Array(members.map(|it| Reply::bulk(it.0)).collect())
    })
}

pub(crate) fn zremrange(key: &mut Target<'_>, args: Args<'_>, by: RangeBy) -> Result {
    let (ends, set) = (RangeEnds::parse(by, args[1], args[2])?, key.collection(SortedSet)?);
    let members: Vec<_> =
        members_in(set, ends.ranks(set, false), false, 0, usize::MAX).map(|(member, _)| member).collect();
    remove(key, &members).map(Reply::count)
}

pub(crate) fn zpop(key: &mut Target<'_>, args: Args<'_>, is_reversed: bool) -> Result {
    let (count, set) = (pop_count(&args[1..])?, key.collection(SortedSet)?);
    let members: Vec<_> = members_in(set, 0..set.len() / 2, is_reversed, 0, count.unwrap_or(1)).collect();
    remove(key, &Vec::from_iter(members.iter().map(|(member, _)| member)))?;
    let words = with_scores(members.into_iter());
    Ok(if count.is_some() { Reply::Pairs(words) } else { Reply::Array(words) })
}

pub(super) fn members_by_score(set: &Collection) -> Vec<Bytes> {
    members_in(set, 0..set.len() / 2, false, 0, usize::MAX).map(|(member, _)| member).collect()
}

pub(crate) fn zscan(key: &mut Target<'_>, args: Args<'_>) -> Result {
    scan(key, (SortedSet, |name| name.strip_prefix(b"m")), args, |set, member| {
        score_of(set, &member).map(|score| [member, format_float(score, None).into()])
    })
}

pub(crate) fn zrandmember(key: &mut Target<'_>, args: Args<'_>) -> Result {
    let choice = random_ranks(key, SortedSet, &args[1..], Some(b"withscores"))?;
    let set = key.collection(SortedSet)?;
    Ok(choice.reply(|rank| replies_of(member_of(&set.item(set.len() / 2 + rank).0))))
}

fn members_in(
    set: &Collection,
    ranks: Range<usize>,
    is_reversed: bool,
    offset: usize,
    limit: usize,
) -> impl Iterator<Item = (Bytes, f64)> {
    let places = offset.min(ranks.len())..offset.saturating_add(limit).min(ranks.len());
    let first = set.len() / 2 + if is_reversed { ranks.end - places.end } else { ranks.start + places.start };
    let mut items = set.items_in(first..first + places.len());
    if is_reversed {
        items.reverse();
    }
    items.into_iter().map(|(name, _)| member_of(&name))
}

fn with_scores(members: impl Iterator<Item = (Bytes, f64)>) -> Vec<Reply> {
    members.flat_map(replies_of).collect()
}

fn replies_of((member, score): (Bytes, f64)) -> [Reply; 2] {
    [Reply::bulk(member), Reply::Double(score)]
}

/// Returns how many of the members were there.
fn remove(key: &mut Target<'_>, members: &[impl AsRef<[u8]>]) -> Result<usize> {
    let set = key.collection(SortedSet)?;
    let names_of = |member: &[u8]| Some([member_name(member), rank_name(score_of(set, member)?, member)]);
    let names: Vec<_> = members.iter().filter_map(|member| names_of(member.as_ref())).flatten().collect();
    Ok(key.remove_items(SortedSet, &names)? / 2)
}

fn score_of(set: &Collection, member: &[u8]) -> Option<f64> {
    set.get(&member_name(member)).map(|score| decode(&score))
}

/// An HTTP client can store any items under this media type, so a name may be too short.
fn member_of(name: &Bytes) -> (Bytes, f64) {
    (name.slice(name.len().min(1 + SCORE_LEN)..), decode(name.get(1..).unwrap_or_default()))
}

/// Returns the names and the values of a member's two items.
pub(super) fn items_of(member: &[u8], score: f64) -> [[Box<[u8]>; 2]; 2] {
    [[member_name(member)[..].into(), encode(score).into()], [rank_name(score, member)[..].into(), Box::default()]]
}

fn member_name(member: &[u8]) -> ItemName {
    let mut name = ItemName::from(b"m");
    name.extend_from_slice_copy(member);
    name
}

fn rank_name(score: f64, member: &[u8]) -> ItemName {
    let mut name = ItemName::from(b"s");
    name.extend_from_slice_copy(&encode(score));
    name.extend_from_slice_copy(member);
    name
}

fn encode(score: f64) -> [u8; SCORE_LEN] {
    // Adding zero turns -0 into 0.
    let bits = (score + 0.0).to_bits();
    if score < 0.0 { !bits } else { bits | 1 << 63 }.to_be_bytes()
}

fn decode(bytes: &[u8]) -> f64 {
    let bits = bytes.first_chunk().map_or(1 << 63, |bytes| u64::from_be_bytes(*bytes));
    f64::from_bits(if bits >> 63 == 0 { !bits } else { bits ^ 1 << 63 })
}
