//! [`InheritedGuards`]: keys that their former owner was writing to their origin when their slot was claimed (rule C2).
//!
//! Until that one reports the end, or can't any more, this node guards them as if a write of its own were under way.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{sync::oneshot, time::timeout};

use super::{
    Group, GroupInner,
    idempotency::{CompletedWrite, WriteFingerprint},
};
use crate::{
    Key, Version,
    claim::{CARRIED_LEN_MAX, GUARDS_MAX, PastWrite, REMEMBERED_MAX, ReleasedState},
    placement::{Slot, SlotSet},
};

/// The most keys of a group that are guarded for former owners: as many as four claims bring. Others end by their writers' word alone.
const INHERITED_MAX: usize = 4 * GUARDS_MAX;

/// How much longer than the write may take its end may take to be told.
const REPORT_GRACE: Duration = Duration::from_secs(1);

/// How many keys of which nothing is kept go with slots one by one: as many as leave room for answers to writes. If there are more, nothing of
/// their group is kept.
const UNCACHEABLE_MAX: usize = REMEMBERED_MAX / 2;

/// Who is told that the write of a key has ended.
#[derive(Default)]
pub(super) struct InheritedGuards(Mutex<HashMap<Key, oneshot::Sender<()>>>);

impl Group {
    /// Adds keys of slots that are released of which nothing is kept (rule P3). They go before all else, and take half of the room at most.
    pub(crate) fn export_uncacheable(&self, slots: &SlotSet, carried: &mut ReleasedState, room: &mut usize) {
        let GroupInner { name, uncacheable: unsettled, .. } = &*self.0;
        let (keys, mut all_left) = unsettled.matching(|key| slots.contains(Slot::of(name, key.as_bytes())), self.now());
        let hard_timeout = self.config().hard_timeout;
        let in_doubt = |key: Key, outcome, left| {
            let (group, idempotency_key, age) = (name.clone(), "".into(), hard_timeout.saturating_sub(left));
            PastWrite { group, key, idempotency_key, version: outcome, fingerprint: 0, age }
        };
        let first = keys.first().map(|(key, _)| key.clone());
        for (key, left) in keys {
            let len = name.len() + key.as_bytes().len();
            if carried.write_outcomes.len() < UNCACHEABLE_MAX && *room >= CARRIED_LEN_MAX / 2 + len {
                *room -= len;
                carried.write_outcomes.push(in_doubt(key, None, left));
            } else {
                all_left = all_left.max(left);
            }
        }
        // One key speaks for all.
        if let Some(key) = first.filter(|_| !all_left.is_zero()) {
            *room = room.saturating_sub(name.len() + key.as_bytes().len());
            carried.write_outcomes.push(in_doubt(key, Some(Version::ZERO), all_left));
        }
    }

    /// Adds what goes with slots of this group that are released, as far as there are so many bytes of `room`.
    pub(crate) fn export_write_state(&self, slots: &SlotSet, carried: &mut ReleasedState, room: &mut usize) {
        let GroupInner { name, leases, loads, idempotency: memory, .. } = &*self.0;
        let slot_of = |key: &Key| Slot::of(name, key.as_bytes());
        let in_slots = |key: &Key| slots.contains(slot_of(key));
        let now = self.now();
        leases.export(slots, slot_of, now, carried);
        let mut fits = |len: usize| {
            let left = room.checked_sub(len);
            *room = left.unwrap_or(*room);
            left.is_some()
        };
        for key in loads.committing_keys(in_slots) {
            if carried.guards.len() < GUARDS_MAX && fits(name.len() + key.as_bytes().len()) {
                carried.guards.push((name.clone(), key));
            }
        }
        memory.visit(in_slots, now, |key, idempotency_key, CompletedWrite { version: outcome, fingerprint }, age| {
            // That would say something else, and nobody repeats a write by it.
            if idempotency_key.is_empty() {
                return true;
            }
            let has_room = carried.write_outcomes.len() < REMEMBERED_MAX
                && fits(name.len() + key.as_bytes().len() + idempotency_key.len());
            if has_room {
                let (group, key, idempotency_key) = (name.clone(), key.clone(), idempotency_key.clone());
                let fingerprint = fingerprint.map_or(0, WriteFingerprint::to_bits);
                carried.write_outcomes.push(PastWrite {
                    group,
                    key,
                    idempotency_key,
                    version: outcome,
                    fingerprint,
                    age,
                });
            }
            has_room
        });
    }

    /// Takes what came with slots of this group.
    pub(crate) fn import_write_outcome(&self, report: &PastWrite) {
        let PastWrite { key, idempotency_key, version: outcome, fingerprint, age, .. } = report;
        let (GroupInner { idempotency: memory, uncacheable: unsettled, .. }, now) = (&*self.0, self.now());
        if !idempotency_key.is_empty() {
            let done = CompletedWrite { version: *outcome, fingerprint: WriteFingerprint::from_bits(*fingerprint) };
            return memory.insert(key, idempotency_key, done, now.before(*age));
        }
        let left = self.config().hard_timeout.saturating_sub(*age);
        match outcome {
            None => unsettled.add(key, now, left),
            Some(_) => unsettled.add_all(now, left),
        }
    }

    /// Guards a key that its former owner is writing, until that one says that it has ended, or `hard_timeout` has passed.
    pub(crate) fn inherit_guard(&self, key: &Key) {
        let GroupInner { inherited_guards: inherited, loads, .. } = &*self.0;
        let mut keys = inherited.0.lock();
        if keys.len() >= INHERITED_MAX || keys.get(key).is_some_and(|done_tx| !done_tx.is_closed()) {
            return;
        }
        let Some(mut writer) = loads.write(key) else { return };
        // Who claims the slot from this node guards the key in turn.
        writer.begin_commit(|| true);
        let (done_tx, report) = oneshot::channel();
        keys.insert(key.clone(), done_tx);
        let (group, key, wait) = (self.clone(), key.clone(), self.config().hard_timeout + REPORT_GRACE);
        tokio::spawn(async move {
            // Told or not: what was loaded meanwhile was not kept, and nothing of it can be under way at the origin any more.
            drop(timeout(wait, report).await);
            writer.turn().await;
            writer.end(|| {
                group.0.store.remove(key.as_bytes());
                // The former owner holds what was there before the write, and the next writer must not take that over.
                group.add_tombstone(&key, Slot::of(group.name(), key.as_bytes()));
            });
            let mut keys = group.0.inherited_guards.0.lock();
            // Another claim may have brought the key anew.
            if keys.get(&key).is_some_and(oneshot::Sender::is_closed) {
                keys.remove(&key);
            }
        });
    }

    /// A key need not be guarded for its former owner.
    pub(crate) fn cancel_inherited_guard(&self, key: &Key) {
        // Who waits to be told sees that nobody will.
        self.0.inherited_guards.0.lock().remove(key);
    }

    /// Whether a key is guarded for its former owner.
    #[cfg(test)]
    pub(super) fn has_inherited_guard(&self, key: &Key) -> bool {
        self.0.inherited_guards.0.lock().get(key).is_some_and(|done_tx| !done_tx.is_closed())
    }

    /// The former owner of a key has ended its write of it. If it knows what came of that, a repetition under this idempotency key is not done
    /// again; else nothing of the key is kept for a while (rule P3).
    pub(super) fn finish_inherited_write(&self, key: &Key, outcome_key: Option<Arc<str>>) {
        let GroupInner { inherited_guards: inherited, idempotency: memory, uncacheable: unsettled, node, .. } =
            &*self.0;
        // In this order: who waits for the end goes by it.
        match outcome_key {
            Some(outcome_key) => {
                let done = CompletedWrite { version: Some(node.next_version()), fingerprint: None };
                memory.insert(key, &outcome_key, done, self.now());
            }
            None => unsettled.add(key, self.now(), self.config().hard_timeout),
        }
        if let Some(done_tx) = inherited.0.lock().remove(key) {
            // If it has waited long enough already, it is gone.
            let _gone = done_tx.send(());
        }
    }
}

#[cfg(all(test, feature = "testing"))]
#[expect(clippy::unwrap_used, reason = "a test that can't go on fails")]
mod tests {
    use super::*;
    use crate::{
        GroupConfig, Member, Members, Node, NodeConfig, Ring,
        testing::{clock::TokioClock, fake_peer::FakeNetwork},
    };

    fn group() -> Group {
        let config = NodeConfig {
            name: "a".into(),
            http: "".into(),
            ring: Ring::Slots,
            incarnation: 1,
            seed: 1,
            clock: Arc::new(TokioClock::new()),
            transport: Arc::new(FakeNetwork::default()),
        };
        let node = Node::new(config, Members::new([Member::new("a", "a")]).unwrap()).unwrap();
        node.open_group("g", GroupConfig::default(), None).unwrap()
    }

    fn key(number: usize) -> Key {
        Key::new(number.to_string()).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn uncacheable_keys_move_with_their_slots_and_overflow_to_the_whole_group() {
        for (count, is_other_cacheable) in [(10, true), (UNCACHEABLE_MAX, true), (UNCACHEABLE_MAX + 1, false)] {
            let (from, to) = (group(), group());
            let (now, wait) = (from.now(), from.config().hard_timeout);
            (0..count).for_each(|number| from.0.uncacheable.add(&key(number), now, wait));
            let (mut carried, mut room) = (ReleasedState::default(), CARRIED_LEN_MAX);
            from.export_uncacheable(&Slot::all().collect(), &mut carried, &mut room);
            assert!(carried.write_outcomes.len() <= UNCACHEABLE_MAX + 1 && room >= CARRIED_LEN_MAX / 2);
            carried.write_outcomes.iter().for_each(|remembered| to.import_write_outcome(remembered));
            let is_cacheable = |number, at| to.0.uncacheable.is_cacheable(&key(number), || at);
            assert!((0..count).all(|number| !is_cacheable(number, now)));
            assert_eq!(is_cacheable(count, now), is_other_cacheable, "of {count}");
            assert!(is_cacheable(0, now + wait) && is_cacheable(count, now + wait));
        }
    }
}
