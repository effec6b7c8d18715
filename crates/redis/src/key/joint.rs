//! The commands that need all their keys in one edit. Each is made of commands on single keys.

use bytes::Bytes;
use indexmap::IndexMap;
use larder_core::internal::EDITED_KEYS_MAX;

use super::{
    NamedTargets,
    collection::CollectionKind,
    numbers::float,
    sets::{LOOKUP_COST, SetOperation},
    sorted_sets,
};
use crate::wire::{Args, Reply, ReplyError, Result, integer, lower};

/// How many members the sources of a `STORE` command may have together. It occupies a worker while it reads them.
const SOURCE_MEMBERS_MAX: i64 = 500_000;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum JointCommand {
    MSetNx,
    SMove,
    StoreSet(SetOperation),
    StoreSortedSet(SetOperation),
}

type Scores = IndexMap<Bytes, f64>;

impl JointCommand {
    pub(crate) fn keys<'a>(self, name: &str, args: Args<'a>) -> Result<Vec<&'a [u8]>> {
        Ok(match self {
            Self::MSetNx if args.len().is_multiple_of(2) => args.iter().step_by(2).copied().collect(),
            Self::MSetNx => return Err(ReplyError::arity(name)),
            Self::SMove => args[..2].to_vec(),
            Self::StoreSet(_) => args.to_vec(),
            Self::StoreSortedSet(_) => [&args[..1], sources_and_options(name, args)?.0].concat(),
        })
    }

    pub(super) fn run(self, keys: &mut NamedTargets<'_, '_>, name: &str, args: Args<'_>) -> Result {
        match self {
            Self::MSetNx => {
                let are_missing = matches!(call(keys, b"exists", &self.keys(name, args)?)?, Reply::Integer(0));
                if are_missing {
                    call(keys, b"mset", args)?;
                }
                Ok(Reply::count(are_missing))
            }
            Self::SMove => move_member(keys, args[0], args[1], args[2]),
            Self::StoreSet(operation) => {
                count_members(keys, &args[1..])?;
                let members = operation.apply(args[1..].iter().map(|key| keys.run(&[b"smembers", key])))?;
                let items = members.iter().map(|member| [&member[..], b""]).collect();
                keys.clear(args[0])?.fill(CollectionKind::Set, items);
                Ok(Reply::count(members.len()))
            }
            Self::StoreSortedSet(operation) => {
                let (sources, options) = sources_and_options(name, args)?;
                let sources = read_sources(keys, sources, operation)?;
                let scores = ScoreRules::parse(operation, sources.len(), options)?.combine(sources);
                let items = scores.iter().flat_map(|(member, score)| sorted_sets::items_of(member, *score)).collect();
                keys.clear(args[0])?.fill(CollectionKind::SortedSet, items);
                Ok(Reply::count(scores.len()))
            }
        }
    }
}

fn call(keys: &mut NamedTargets<'_, '_>, name: &[u8], args: Args<'_>) -> Result {
    keys.run(&[&[name], args].concat())
}

fn move_member(keys: &mut NamedTargets<'_, '_>, from: &[u8], to: &[u8], member: &[u8]) -> Result {
    if matches!(keys.run(&[b"scard", from])?, Reply::Integer(0)) {
        return Ok(Reply::Integer(0));
    }
    // This fails if the destination is no set.
    keys.run(&[b"scard", to])?;
    let is_member = matches!(keys.run(&[b"sismember", from, member])?, Reply::Integer(1));
    if is_member && from != to {
        keys.run(&[b"srem", from, member])?;
        keys.run(&[b"sadd", to, member])?;
    }
    Ok(Reply::count(is_member))
}

/// Returns how many members each source has. Fails if they are too many, or a source is no set of either kind.
fn count_members(keys: &mut NamedTargets<'_, '_>, sources: Args<'_>) -> Result<Vec<i64>> {
    let mut counts = Vec::new();
    for key in sources {
        let reply = keys.run(&[b"zcard", key]).or_else(|_| keys.run(&[b"scard", key]))?;
        counts.push(if let Reply::Integer(count) = reply { count } else { 0 });
    }
    if sources.len() > EDITED_KEYS_MAX || counts.iter().sum::<i64>() > SOURCE_MEMBERS_MAX {
        return Err(ReplyError::unsupported(format!(
            "a STORE command reads up to {EDITED_KEYS_MAX} keys and {SOURCE_MEMBERS_MAX} members"
        )));
    }
    Ok(counts)
}

/// Returns the scores of each source. Of a large one, it reads only the members that can be in the result.
fn read_sources(keys: &mut NamedTargets<'_, '_>, sources: Args<'_>, operation: SetOperation) -> Result<Vec<Scores>> {
    let counts = count_members(keys, sources)?;
    let Some(bound) = operation.bounding_set(&counts) else {
        return sources.iter().map(|key| scores_of(keys, key)).collect();
    };
    let candidates = scores_of(keys, sources[bound])?;
    let mut scores = Vec::new();
    for (index, key) in sources.iter().enumerate().filter(|(index, _)| *index != bound) {
        let is_large = counts[index] > i64::from(LOOKUP_COST) * counts[bound];
        scores.push(if is_large { scores_among(keys, key, &candidates)? } else { scores_of(keys, key)? });
    }
    scores.insert(bound, candidates);
    Ok(scores)
}

/// Like [`scores_of`], for those members that are `candidates`.
fn scores_among(keys: &mut NamedTargets<'_, '_>, key: &[u8], candidates: &Scores) -> Result<Scores> {
    if candidates.is_empty() {
        return Ok(Scores::new());
    }
    let args = Vec::from_iter([key].into_iter().chain(candidates.keys().map(AsRef::as_ref)));
    let replies = call(keys, b"zmscore", &args).or_else(|_| call(keys, b"smismember", &args))?;
    let Reply::Array(replies) = replies else { return Ok(Scores::new()) };
    let scored = |(member, reply): (&Bytes, Reply)| match reply {
        Reply::Double(score) => Some((member.clone(), score)),
        Reply::Integer(1) => Some((member.clone(), 1.0)),
        _ => None,
    };
    Ok(candidates.keys().zip(replies).filter_map(scored).collect())
}

fn sources_and_options<'a>(name: &str, args: Args<'a>) -> Result<(Args<'a>, Args<'a>)> {
    let Ok(count @ 1..) = usize::try_from(integer(args[1])?) else {
        return Err(format!("ERR at least 1 input key is needed for '{name}' command").into());
    };
    args[2..].split_at_checked(count).ok_or(ReplyError::SYNTAX)
}

/// The members of a plain set have the score 1.
fn scores_of(keys: &mut NamedTargets<'_, '_>, key: &[u8]) -> Result<Scores> {
    let Ok(Reply::Pairs(pairs)) = keys.run(&[b"zrange", key, b"0", b"-1", b"withscores"]) else {
        return Ok(keys
            .run(&[b"smembers", key])?
            .into_member_set()?
            .members()
            .into_iter()
            .map(|member| (member, 1.0))
            .collect());
    };
    let scored = |pair: &[Reply]| match pair {
        [Reply::Bulk(member), Reply::Double(score)] => Some((member.to_bytes(), *score)),
        _ => None,
    };
    Ok(pairs.chunks(2).filter_map(scored).collect())
}

struct ScoreRules {
    operation: SetOperation,
    weights: Vec<f64>,
    aggregate: fn(f64, f64) -> f64,
}

impl ScoreRules {
    fn parse(operation: SetOperation, source_count: usize, mut options: Args<'_>) -> Result<Self> {
        let sum = |one, other| zero_if_undefined(one + other);
        let mut rules = Self { operation, weights: vec![1.0; source_count], aggregate: sum };
        while let Some(option) = options.split_off_first() {
            match &*lower(option) {
                _ if operation == SetOperation::Difference => return Err(ReplyError::SYNTAX),
                b"weights" => {
                    let words = options.split_off(..source_count).ok_or(ReplyError::SYNTAX)?;
                    let weights = words.iter().map(|word| float(word)).collect::<Result<_>>();
                    rules.weights = weights.map_err(|_| "ERR weight value is not a float")?;
                }
                b"aggregate" => {
                    rules.aggregate = match &*lower(options.split_off_first().ok_or(ReplyError::SYNTAX)?) {
                        b"sum" => sum,
                        b"min" => f64::min,
                        b"max" => f64::max,
                        _ => return Err(ReplyError::SYNTAX),
                    };
                }
                _ => return Err(ReplyError::SYNTAX),
            }
        }
        Ok(rules)
    }

    fn combine(&self, mut sources: Vec<Scores>) -> Scores {
        for (source, weight) in sources.iter_mut().zip(&self.weights) {
            source.values_mut().for_each(|score| *score = zero_if_undefined(*score * weight));
        }
        let mut sources = sources.into_iter();
        let mut result = sources.next().unwrap_or_default();
        for source in sources {
            match self.operation {
                SetOperation::Union => {}
                SetOperation::Intersection => result.retain(|member, _| source.contains_key(member)),
                SetOperation::Difference => result.retain(|member, _| !source.contains_key(member)),
            }
            for (member, score) in source {
                if let Some(known) = result.get_mut(&member) {
                    *known = (self.aggregate)(*known, score);
                } else if self.operation == SetOperation::Union {
                    result.insert(member, score);
                }
            }
        }
        result
    }
}

/// Redis does this for infinity minus infinity, and for infinity times zero.
fn zero_if_undefined(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}
