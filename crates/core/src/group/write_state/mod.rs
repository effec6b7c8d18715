//! [`WriteState`]: the write guards, idempotency results and uncacheable keys, which move with their slot (C2).
//!
//! The previous owner may still be writing a key to the origin when its slot is claimed. The new owner guards that key
//! as it would for a local write, until the write is reported as finished or times out.

mod idempotency;
mod uncacheable;

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{sync::oneshot, time::timeout};

pub(super) use self::idempotency::{CompletedWrite, UNPROVEN, WrittenVersion};
use self::{idempotency::IdempotencyCache, uncacheable::UncacheableKeys};
use super::{
    cache::LocalCache, fingerprint::WriteFingerprint, host::GroupHost, journal::GroupJournal, moves::GroupMoves,
};
use crate::{
    Key, Version,
    cluster::Cluster,
    message::{CARRIED_LEN_MAX, GUARDS_MAX, PastWrite, REMEMBERED_MAX, Record, RecordId, ReleasedState},
    placement::SlotSet,
};

/// How many keys per group this node blocks while previous owners finish writing them: enough for four claims. Further
/// keys are not blocked, but the previous owner still invalidates them when its write ends.
const INHERITED_GUARDS_MAX: usize = 4 * GUARDS_MAX;

/// Extra time beyond the write timeout for the previous owner's report to arrive.
const REPORT_GRACE: Duration = Duration::from_secs(1);

/// How many uncacheable keys a release lists individually, leaving room for idempotency results. If there are more, the
/// whole group becomes uncacheable for a while.
const UNCACHEABLE_MAX: usize = REMEMBERED_MAX / 2;

/// How many numbers are tried as keys to find one in a given slot. These reach every slot many times over.
const CARRIER_TRIES_MAX: u32 = 1_000_000;

pub(crate) struct WriteState {
    cluster: Arc<Cluster>,
    cache: Arc<LocalCache>,
    journal: Arc<GroupJournal>,
    moves: Arc<GroupMoves>,
    writes_through: bool,
    /// The keys that a previous owner is still writing, each with a channel that signals the end of the write.
    guards: Mutex<HashMap<Key, oneshot::Sender<()>>>,
    uncacheable: UncacheableKeys,
    idempotency: IdempotencyCache,
}

impl WriteState {
    pub(super) fn new(
        host: &GroupHost,
        cache: &Arc<LocalCache>,
        journal: &Arc<GroupJournal>,
        moves: &Arc<GroupMoves>,
        writes_through: bool,
    ) -> Self {
        Self {
            cluster: host.cluster.clone(),
            cache: cache.clone(),
            journal: journal.clone(),
            moves: moves.clone(),
            writes_through,
            guards: Mutex::default(),
            uncacheable: UncacheableKeys::default(),
            idempotency: IdempotencyCache::default(),
        }
    }

    /// Keeps `key` out of the cache for as long as a write with an unknown outcome may still reach the origin (P3).
    pub(super) fn suspend_caching(&self, key: &Key) {
        self.uncacheable.add(key, self.cache.now(), self.cache.config().hard_timeout);
    }

    /// Returns `false` while a write of `key` with an unknown outcome may still reach the origin (P3).
    #[inline]
    pub(super) fn is_cacheable(&self, key: &Key) -> bool {
        self.uncacheable.is_cacheable(key, || self.cache.now())
    }

    /// Returns the outcome of an earlier write of `key` with this idempotency key.
    pub(super) fn outcome_of(&self, key: &Key, idempotency_key: &Arc<str>) -> Option<CompletedWrite> {
        self.idempotency.get(key, idempotency_key, self.cache.now())
    }

    pub(super) fn remember(&self, key: &Key, idempotency_key: &Arc<str>, done: CompletedWrite) {
        self.idempotency.insert(key, idempotency_key, done, self.cache.now());
    }

    /// Updates the cache for an unflushed write that this node takes over. Drops any older cached value and remembers
    /// the write's idempotency key. An older value from the previous owner is rejected even after the flush.
    pub(crate) fn adopt_record(&self, record: &Record) {
        let Record { id: RecordId { place: location, version }, idempotency_key, .. } = record;
        self.cache.loads().with_key_locked(&location.key, || {
            self.cache.store().remove_if(location.key.as_bytes(), |hit| hit.meta().version < *version);
            self.moves.note_attempt(&location.key, location.slot);
            self.moves.shield(&location.key, location.slot, Some(*version));
        });
        // A superseded record may be from a write that was never visible, and whose condition a later one has used.
        if let Some(idempotency_key) = idempotency_key
            && self.journal.newest_version(&location.key) == Some(*version)
            && self.outcome_of(&location.key, idempotency_key).is_none()
        {
            let done = CompletedWrite {
                version: Some(*version),
                fingerprint: Some(WriteFingerprint::from_change(&record.change)),
            };
            self.remember(&location.key, idempotency_key, done);
        }
    }

    /// Tells the new owner of `slots`, through `carried`, which keys it must not cache because a write with an unknown
    /// result may still reach the origin (P3). These keys have priority over idempotency results, but leave half the
    /// space.
    pub(crate) fn export_uncacheable_keys(&self, slots: &SlotSet, carried: &mut ReleasedState, room: &mut usize) {
        let name = self.cache.peer_name();
        let (keys, mut all_left) =
            self.uncacheable.matching(|key| slots.contains(self.cache.slot_of(key)), self.cache.now());
        let hard_timeout = self.cache.config().hard_timeout;
        let in_doubt = |key: Key, outcome, left| {
            let (group, idempotency_key, age) = (name.clone(), "".into(), hard_timeout.saturating_sub(left));
            PastWrite { group, key, idempotency_key, version: outcome, fingerprint: 0, age }
        };
        for (key, left) in keys {
            let len = name.len() + key.as_bytes().len();
            if carried.write_outcomes.len() < UNCACHEABLE_MAX && *room >= CARRIED_LEN_MAX / 2 + len {
                *room -= len;
                carried.write_outcomes.push(in_doubt(key, None, left));
            } else {
                all_left = all_left.max(left);
            }
        }
        // A single entry with a version marks the whole group as uncacheable. Any key of the slots can carry it.
        let candidates = (0..CARRIER_TRIES_MAX).filter_map(|number| Key::new(number.to_string()).ok());
        let mut carriers = candidates.filter(|key| slots.contains(self.cache.slot_of(key)));
        if !all_left.is_zero()
            && !slots.is_empty()
            && let Some(key) = carriers.next()
        {
            *room = room.saturating_sub(name.len() + key.as_bytes().len());
            carried.write_outcomes.push(in_doubt(key, Some(Version::ZERO), all_left));
        }
    }

    /// Adds the write guards of `slots` to a release, using at most `room` bytes.
    ///
    /// In a strong group, the values that these writes replace at the origin don't move. If a write is never reported,
    /// the new owner would serve the old value until the guard ends, which is later than the write may take effect.
    pub(crate) fn export_guards(&self, slots: &SlotSet, carried: &mut ReleasedState, room: &mut usize) {
        let name = self.cache.peer_name();

        for key in self.cache.loads().committing_keys(|key| slots.contains(self.cache.slot_of(key))) {
            if self.writes_through && self.cache.is_strong() {
                self.cache.store().remove(key.as_bytes());
            }
            carried.add_guard(name, key, room);
        }
    }

    /// Returns the newest idempotency results of `slots`, as many as a release can take.
    pub(crate) fn recent_writes(&self, slots: &SlotSet) -> Vec<PastWrite> {
        let name = self.cache.peer_name();
        let mut writes = Vec::new();
        let in_slots = |key: &Key| slots.contains(self.cache.slot_of(key));
        self.idempotency.visit(
            in_slots,
            self.cache.now(),
            |key, idempotency_key, CompletedWrite { version, fingerprint }, age| {
                // On the wire an empty idempotency key marks an uncacheable key. No client retries with one.
                if !idempotency_key.is_empty() {
                    let (group, key, idempotency_key) = (name.clone(), key.clone(), idempotency_key.clone());
                    let fingerprint = fingerprint.map_or(0, WriteFingerprint::to_bits);
                    writes.push(PastWrite { group, key, idempotency_key, version, fingerprint, age });
                }
                writes.len() < REMEMBERED_MAX
            },
        );
        writes
    }

    /// Imports an idempotency result or an uncacheable key from the previous owner.
    pub(crate) fn import_write_outcome(&self, report: &PastWrite) {
        let PastWrite { key, idempotency_key, version: outcome, fingerprint, age, .. } = report;
        let now = self.cache.now();
        if !idempotency_key.is_empty() {
            let done = CompletedWrite { version: *outcome, fingerprint: WriteFingerprint::from_bits(*fingerprint) };
            return self.idempotency.insert(key, idempotency_key, done, now.before(*age));
        }
        let left = self.cache.config().hard_timeout.saturating_sub(*age);
        match outcome {
            None => self.uncacheable.add(key, now, left),
            Some(_) => self.uncacheable.add_all(now, left),
        }
    }

    /// Blocks loads and writes of `key` until its previous owner reports that its own write has finished, or
    /// `hard_timeout` elapses.
    pub(crate) fn inherit_guard(self: &Arc<Self>, key: &Key) {
        let mut keys = self.guards.lock();
        if keys.len() >= INHERITED_GUARDS_MAX && !keys.contains_key(key) {
            return;
        }
        let Some(mut writer) = self.cache.loads().write(key) else { return };
        // If the slot moves again, the next owner must inherit the guard too.
        writer.begin_commit(|| true);
        let (done_tx, report) = oneshot::channel();
        // This ends a guard from an earlier claim, whose time may run out before the current write does.
        keys.insert(key.clone(), done_tx);
        let (this, key, wait) = (self.clone(), key.clone(), self.cache.config().hard_timeout + REPORT_GRACE);
        tokio::spawn(async move {
            if timeout(wait, report).await.is_err() && this.writes_through {
                // The write's outcome is unknown, and the origin may still apply it (P3).
                this.suspend_caching(&key);
            }
            writer.turn().await;
            // The previous owner still caches the old value, which the next writer must not fetch.
            writer.end(|| this.moves.drop_replaced_entry(&key, this.cache.slot_of(&key)));
            let mut keys = this.guards.lock();
            // A later claim may have installed a new guard for the same key.
            if keys.get(&key).is_some_and(oneshot::Sender::is_closed) {
                keys.remove(&key);
            }
        });
    }

    /// Cancels the inherited guard on `key`.
    pub(crate) fn cancel_inherited_guard(&self, key: &Key) {
        // Dropping the sender wakes the task that holds the guard.
        self.guards.lock().remove(key);
    }

    #[cfg(test)]
    pub(crate) fn has_inherited_guard(&self, key: &Key) -> bool {
        self.guards.lock().get(key).is_some_and(|done_tx| !done_tx.is_closed())
    }

    /// Unblocks `key` after its previous owner has finished writing it. `outcome_key` is the write's idempotency key,
    /// which is stored to recognize retries. `None` means that the result is unknown, so the key is not cached for a
    /// while (P3).
    ///
    /// A report does not name its write. So while any write of the key is unaccounted for, the guard has to time out:
    ///
    /// 1. A write ends with an unknown outcome, or outlasts its guard. Its report is delayed.
    /// 2. The next owner starts another write, and the slot moves here with that write's guard.
    /// 3. The first report arrives. Ending the guard would let a third write run alongside the second.
    pub(super) fn finish_inherited_write(&self, key: &Key, outcome_key: Option<Arc<str>>) {
        // A takeover without a release loses track of such writes, which a strong group cannot risk.
        let ends_guard = self.is_cacheable(key) && (outcome_key.is_some() || !self.cache.is_strong());
        // Record the outcome before releasing the guard, because the waiting requests depend on it.
        match outcome_key {
            Some(outcome_key) if self.outcome_of(key, &outcome_key).is_some() => {}
            Some(outcome_key) => {
                let done = CompletedWrite { version: Some(self.cluster.next_version()), fingerprint: None };
                self.remember(key, &outcome_key, done);
            }
            None => self.suspend_caching(key),
        }
        if ends_guard && let Some(done_tx) = self.guards.lock().remove(key) {
            // The guard's task may have timed out already.
            let _gone = done_tx.send(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Group, GroupConfig, Node, NodeConfig,
        placement::Slot,
        testing::{
            fake_peer::FakeNetwork,
            node::{members, node_config},
        },
    };

    fn group() -> Group {
        let config = NodeConfig { seed: 1, ..node_config("a", FakeNetwork::default()) };
        let node = Node::new(config, members(&["a"])).unwrap();
        node.open_group("g", GroupConfig::default(), None).unwrap()
    }

    fn key(number: usize) -> Key {
        Key::new(number.to_string()).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn uncacheable_keys_move_with_their_slots_and_overflow_to_the_whole_group() {
        for (count, is_other_cacheable) in [(10, true), (UNCACHEABLE_MAX, true), (UNCACHEABLE_MAX + 1, false)] {
            let (from, to) = (group(), group());
            let (now, wait) = (from.cache().now(), from.config().hard_timeout);
            (0..count).for_each(|number| from.parts().write_state.uncacheable.add(&key(number), now, wait));
            let (mut carried, mut room) = (ReleasedState::default(), CARRIED_LEN_MAX);
            from.parts().write_state.export_uncacheable_keys(&Slot::all().collect(), &mut carried, &mut room);
            assert!(carried.write_outcomes.len() <= UNCACHEABLE_MAX + 1 && room >= CARRIED_LEN_MAX / 2);
            carried
                .write_outcomes
                .iter()
                .for_each(|remembered| to.parts().write_state.import_write_outcome(remembered));
            let is_cacheable = |number, at| to.parts().write_state.uncacheable.is_cacheable(&key(number), || at);
            assert!((0..count).all(|number| !is_cacheable(number, now)));
            assert_eq!(is_cacheable(count, now), is_other_cacheable, "of {count}");
            assert!(is_cacheable(0, now + wait) && is_cacheable(count, now + wait));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn uncacheable_group_moves_with_a_slot_that_has_no_listed_key() {
        let (from, to) = (group(), group());
        from.parts().write_state.uncacheable.add_all(from.cache().now(), from.config().hard_timeout);
        let (mut carried, mut room) = (ReleasedState::default(), CARRIED_LEN_MAX);
        from.parts().write_state.export_uncacheable_keys(&Slot::all().take(1).collect(), &mut carried, &mut room);
        carried.write_outcomes.iter().for_each(|remembered| to.parts().write_state.import_write_outcome(remembered));
        assert!(!to.parts().write_state.uncacheable.is_cacheable(&key(0), || to.cache().now()));
    }
}
