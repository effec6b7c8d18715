//! The commands that read and change a ttl.

use std::time::Duration;

use super::{Target, collection::CollectionKind, flat::TREE_LEN_MIN};
use crate::wire::{Args, Reply, ReplyError, Result, excerpt, integer, lower};

/// How a command states an expiry. The variants are named after the options of `SET`.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Unit {
    Ex,
    Px,
    ExAt,
    PxAt,
}

impl Unit {
    pub(crate) fn of_option(option: &[u8]) -> Option<Self> {
        match option {
            b"ex" => Some(Self::Ex),
            b"px" => Some(Self::Px),
            b"exat" => Some(Self::ExAt),
            b"pxat" => Some(Self::PxAt),
            _ => None,
        }
    }

    /// Returns the unit's length, and the time from which it counts, in milliseconds.
    fn scale(self, wall_ms: i64) -> (i64, i64) {
        match self {
            Self::Ex => (1_000, wall_ms),
            Self::Px => (1, wall_ms),
            Self::ExAt => (1_000, 0),
            Self::PxAt => (1, 0),
        }
    }

    /// Converts `time` to a ttl, which is zero for a time in the past. Returns `None` on overflow.
    fn ttl(self, time: i64, wall_ms: i64) -> Option<Duration> {
        let (unit_ms, base_ms) = self.scale(wall_ms);
        let left_ms = time.checked_mul(unit_ms)?.checked_add(base_ms)?.saturating_sub(wall_ms);
        Some(Duration::from_millis(left_ms.max(0).unsigned_abs()))
    }

    /// Parses a time that has to be positive.
    pub(crate) fn parse_ttl(self, time: &[u8], wall_ms: i64, command: &str) -> Result<Duration> {
        let time = integer(time)?;
        self.ttl(time, wall_ms).filter(|_| time > 0).ok_or_else(|| invalid_time(command))
    }
}

impl Target<'_> {
    pub(super) fn expire_in(&mut self, ttl: Duration) {
        if ttl.is_zero() { self.remove() } else { self.change_ttl(Some(ttl)) }
    }

    /// A new ttl makes a new entry, which copies the value unless that is a tree.
    fn change_ttl(&mut self, ttl: Option<Duration>) {
        self.draft.set_ttl(ttl);
        let kind = self.draft.value().filter(|value| value.len() >= TREE_LEN_MIN).and_then(CollectionKind::of);
        if let Some(Ok(collection)) = kind.map(|kind| self.collection(kind)) {
            collection.become_tree_if_large();
        }
    }
}

pub(crate) fn expire(key: &mut Target<'_>, args: Args<'_>, unit: Unit, command: &str) -> Result {
    let [mut nx, mut xx, mut gt, mut lt] = [false; 4];
    for option in &args[2..] {
        match &*lower(option) {
            b"nx" => nx = true,
            b"xx" => xx = true,
            b"gt" => gt = true,
            b"lt" => lt = true,
            _ => return Err(format!("ERR Unsupported option {}", excerpt(option)).into()),
        }
    }
    if nx && (xx || gt || lt) {
        return Err("ERR NX and XX, GT or LT options at the same time are not compatible".into());
    }
    if gt && lt {
        return Err("ERR GT and LT options at the same time are not compatible".into());
    }
    let ttl = unit.ttl(integer(args[1])?, key.wall_ms).ok_or_else(|| invalid_time(command))?;
    let is_refused = match key.draft.ttl() {
        None => xx || gt,
        Some(old) => nx || gt && ttl <= old || lt && ttl >= old,
    };
    let applies = key.exists() && !is_refused;
    if applies {
        key.expire_in(ttl);
    }
    Ok(Reply::count(applies))
}

pub(crate) fn ttl(key: &Target<'_>, unit: Unit) -> Result {
    Ok(Reply::Integer(match key.draft.ttl() {
        _ if !key.exists() => -2,
        None => -1,
        Some(left) => {
            let left_ms = i64::try_from(left.as_nanos().div_ceil(1_000_000)).unwrap_or(i64::MAX);
            let (unit_ms, base_ms) = unit.scale(key.wall_ms);
            left_ms.saturating_add(key.wall_ms - base_ms).saturating_add(unit_ms / 2) / unit_ms
        }
    }))
}

pub(crate) fn persist(key: &mut Target<'_>, _: Args<'_>) -> Result {
    let expires = key.exists() && key.draft.ttl().is_some();
    if expires {
        key.change_ttl(None);
    }
    Ok(Reply::count(expires))
}

fn invalid_time(command: &str) -> ReplyError {
    format!("ERR invalid expire time in '{command}' command").into()
}
