//! [`IdempotencyCache`]: stores the outcomes of writes that carry an idempotency key. A retry gets the original
//! response, and a different write that reuses the key is detected.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;

use crate::{Key, Moment, Version, group::fingerprint::WriteFingerprint};

/// How long an outcome is stored. Long enough to cover manual and automatic retries.
const OUTCOME_TTL: Duration = Duration::from_secs(600);

/// The maximum number of outcomes per group, about 3 MB at 200 bytes each. The oldest are evicted first.
const OUTCOMES_MAX: usize = 16_384;

/// The version that a write produced, or `None` if its condition was not met.
pub(in crate::group) type WrittenVersion = Option<Version>;

/// Stands for the version of a write that the origin applied after the owner's proof had expired. A retry may neither
/// apply it again nor report success (A2).
pub(in crate::group) const UNPROVEN: Version = Version::ZERO;

/// Identifies a write by its cache key and its idempotency key.
type WriteId = (Key, Arc<str>);

/// The stored outcome of a write with an idempotency key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::group) struct CompletedWrite {
    pub(in crate::group) version: WrittenVersion,
    /// `None` if the write ran on a peer that sent no fingerprint.
    pub(in crate::group) fingerprint: Option<WriteFingerprint>,
}

impl CompletedWrite {
    /// Returns whether a write with this fingerprint counts as a retry of the stored one.
    pub(in crate::group) fn matches(&self, fingerprint: WriteFingerprint) -> bool {
        self.fingerprint.is_none_or(|stored| stored == fingerprint)
    }
}

#[derive(Default)]
pub(super) struct IdempotencyCache(Mutex<CompletedWrites>);

#[derive(Default)]
struct CompletedWrites {
    by_id: HashMap<WriteId, (CompletedWrite, Moment)>,
    /// The IDs in insertion order, for expiry and eviction.
    order: VecDeque<(WriteId, Moment)>,
}

impl IdempotencyCache {
    /// Returns the outcome of an earlier write with the same key and idempotency key.
    pub(super) fn get(&self, key: &Key, idempotency_key: &Arc<str>, now: Moment) -> Option<CompletedWrite> {
        let writes = self.0.lock();
        let (done, at) = writes.by_id.get(&(key.clone(), idempotency_key.clone()))?;
        (now.since(*at) < OUTCOME_TTL).then_some(*done)
    }

    /// Stores the outcome of a write that completed at time `at`.
    pub(super) fn insert(&self, key: &Key, idempotency_key: &Arc<str>, done: CompletedWrite, at: Moment) {
        let id = (key.clone(), idempotency_key.clone());
        let mut writes = self.0.lock();
        if writes.by_id.get(&id).is_some_and(|(stored, since)| *stored == done && at.since(*since) < OUTCOME_TTL) {
            return;
        }
        writes.by_id.insert(id.clone(), (done, at));
        writes.order.push_back((id, at));
        while let Some((_, first)) = writes.order.front()
            && (writes.order.len() > OUTCOMES_MAX || at.since(*first) >= OUTCOME_TTL)
        {
            let Some((id, first)) = writes.order.pop_front() else { break };
            // Keep the entry if it has been inserted again since.
            if writes.by_id.get(&id).is_some_and(|(_, at)| *at == first) {
                writes.by_id.remove(&id);
            }
        }
    }

    /// Visits the outcomes whose keys match `filter`, newest first, until `visit` returns `false`.
    pub(super) fn visit(
        &self,
        filter: impl Fn(&Key) -> bool,
        now: Moment,
        mut visit: impl FnMut(&Key, &Arc<str>, CompletedWrite, Duration) -> bool,
    ) {
        let writes = self.0.lock();
        for ((key, idempotency_key), at) in writes.order.iter().rev().filter(|((key, _), _)| filter(key)) {
            let age = now.since(*at);
            let stored = writes.by_id.get(&(key.clone(), idempotency_key.clone())).filter(|(_, stored)| stored == at);
            if let Some((done, _)) = stored
                && age < OUTCOME_TTL
                && !visit(key, idempotency_key, *done, age)
            {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::HybridTime;
    use crate::{Change, message::WriteOp};

    fn at(seconds: u64) -> Moment {
        Moment::default() + Duration::from_secs(seconds)
    }

    fn completed_with(number: u64) -> CompletedWrite {
        CompletedWrite { version: Some(Version::new(HybridTime::from_bits(number), 1)), fingerprint: None }
    }

    #[test]
    fn fingerprint_depends_only_on_operation_and_value() {
        let put = |value: &'static str| WriteOp::Put { value: value.into(), ttl: None };
        let (one, delete) = (WriteFingerprint::from_op(&put("1")), WriteFingerprint::from_op(&WriteOp::Delete));
        for other in [put("2"), put(""), WriteOp::Delete, WriteOp::Invalidate { ends_guard: false }] {
            assert_ne!(one, WriteFingerprint::from_op(&other), "{other:?}");
        }
        let typed = WriteOp::Put { value: crate::Value::from("1").with_content_type("a/b"), ttl: Some(OUTCOME_TTL) };
        assert_eq!(one, WriteFingerprint::from_op(&typed));
        assert_eq!(one, WriteFingerprint::from_change(&Change::Put("1".into())));
        assert_eq!(delete, WriteFingerprint::from_change(&Change::Delete));
        // The fingerprint must be stable across Larder versions.
        assert_eq!(one.to_bits(), 0xc8ae_f905_2fd3_5c34);
        let stored = CompletedWrite { version: None, fingerprint: WriteFingerprint::from_bits(one.to_bits()) };
        assert!(stored.matches(one) && !stored.matches(delete) && completed_with(1).matches(delete));
    }

    #[test]
    fn retry_gets_the_original_outcome_for_ten_minutes() {
        let (cache, key, first) = (IdempotencyCache::default(), Key::new("k").unwrap(), Arc::from("first"));
        cache.insert(&key, &first, completed_with(1), at(0));
        let unmet = CompletedWrite { version: None, fingerprint: None };
        cache.insert(&key, &"other".into(), unmet, at(1));
        assert_eq!(cache.get(&key, &first, at(599)), Some(completed_with(1)));
        assert_eq!(cache.get(&key, &"other".into(), at(2)), Some(unmet));
        assert_eq!(
            cache.get(&Key::new("l").unwrap(), &first, at(2)),
            None,
            "idempotency keys are scoped to one cache key"
        );
        assert_eq!(cache.get(&key, &first, at(600)), None);
    }

    #[test]
    fn newest_outcomes_are_retained_and_visited_first() {
        let (cache, key) = (IdempotencyCache::default(), Key::new("k").unwrap());
        for number in 0..=OUTCOMES_MAX {
            cache.insert(&key, &number.to_string().into(), completed_with(number as u64), at(0));
        }
        assert_eq!(cache.get(&key, &"0".into(), at(0)), None);
        assert_eq!(cache.0.lock().by_id.len(), OUTCOMES_MAX);
        let mut visited = Vec::new();
        cache.visit(
            |_| true,
            at(5),
            |_, id, _, age| {
                visited.push((id.to_string(), age.as_secs()));
                visited.len() < 2
            },
        );
        assert_eq!(visited, [(OUTCOMES_MAX.to_string(), 5), ((OUTCOMES_MAX - 1).to_string(), 5)]);
    }
}
