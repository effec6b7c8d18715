//! What the commands of hashes, sets and sorted sets have in common: random choices and pops.

use std::hash::BuildHasher;

use indexmap::IndexSet;

use super::{Target, collection::CollectionKind};
use crate::wire::{Args, Reply, ReplyError, Result, integer};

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
    let len = key.collection(kind)?.len() / kind.items_per_member();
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
