//! Exports a group's entries at a clean shutdown, and restores them at the next start (N1, N3).
//!
//! This module decides which entries stay valid. The `larder` crate keeps them in a file, and makes sure that the node
//! has not run between the export and the restore. A member of a cluster restores its entries through `group/saved/`.

use std::{collections::HashSet, time::Duration};

use super::Group;
use crate::{
    Key, Moment,
    group::copies::FrozenCopies,
    message::{GroupRecord, SavedView},
    placement::{Slot, SlotSet},
    ports::saved_blocks::SavedEntry,
    store::{ConditionalInsert, EvictionRank, Hottest, MemoryStore, Meta, Provenance, Tier},
    support::{Rule, is_enabled},
    types::{HybridTime, Now},
};

/// The longest stop after which values with an origin are restored. Invalidations fail while the node is down, and not
/// every client repeats them. This covers a reboot, and dropping such values costs only their loads.
const DOWNTIME_MAX: Duration = Duration::from_secs(600);

/// A group that acknowledges no more changes.
pub struct FrozenGroup {
    group: Group,
    /// The keys of writes that the origin or the journal may still take.
    committing: HashSet<Key>,
    /// The slots that no peer has taken over, and whose entries are current.
    own: SlotSet,
    copies: FrozenCopies,
    view: SavedView,
    /// Whether loaded and filled values are saved too. Their invalidations fail while the node is down.
    has_loaded_values: bool,
    now: Now,
}

impl FrozenGroup {
    /// Freezes a group whose node has [stopped serving](crate::Node::stop_serving).
    ///
    /// Returns `None` if the group follows a change feed, because nobody hears the changes while the node is down (T3).
    #[must_use]
    pub fn new(group: &Group, has_loaded_values: bool) -> Option<Self> {
        let parts = &group.0.parts;
        if is_enabled(Rule::N1) {
            parts.marks.freeze();
        }
        // This locks every key, so it also waits for the writes that passed their final check just before the stop.
        let committing = parts.cache.loads().committing_keys(|_| true).into_iter().collect();
        let (view, now) = (parts.cluster.saved_view(), parts.cluster.identity().now());
        let held = parts.ownership.unclaimed().difference(&parts.moves.contents.freeze_withheld());
        // A slot whose copy has yet to be found has no values here, and must not hide that copy.
        let searching = parts.moves.contents.searching();
        let own = held.difference(&parts.ownership.slots().purging(&held)).difference(&searching);
        let arriving = parts.cache.slots_in_use(&parts.moves.receiving(&own));
        if !arriving.is_empty() && !group.has_origin() {
            tracing::error!(group = %group.name(), slots = arriving.len(), "values that were still arriving are lost: raise the drain timeout");
        }
        let (_, unused) = parts.saving.unused_values();
        let changed = parts.moves.contents.written_keys().iter().map(|key| parts.cache.slot_of(key)).collect();
        let others = Slot::all().collect::<SlotSet>().difference(&SlotSet::union_of([&own, &unused, &changed]));
        let copies = group.copies().map(|copies| copies.freeze(&others, &view)).unwrap_or_default();
        let frozen = Self { group: group.clone(), committing, own, copies, view, has_loaded_values, now };
        group.feed().is_connected().is_none().then_some(frozen)
    }

    /// Returns the group.
    #[must_use]
    pub fn group(&self) -> &Group {
        &self.group
    }

    /// Returns what a member saves beside the entries (N4).
    #[must_use]
    pub fn record(&self) -> GroupRecord {
        self.group.saving().final_record(self.view.clone(), self.own.clone(), self.copies.saved.clone())
    }

    /// Passes the entries that this node answers for to `visit`, until that fails. They include those of its last
    /// snapshot that are still waiting for their owner.
    ///
    /// # Errors
    ///
    /// Returns the first error of `visit`.
    pub fn visit_own<E>(&self, mut visit: impl FnMut(&SavedEntry<'_>) -> Result<(), E>) -> Result<(), E> {
        let cache = self.group.cache();
        self.scan(cache.store(), &self.own.union(&self.copies.parked), &mut visit)?;
        let (Some(blocks), unused) = self.group.saving().unused_values() else { return Ok(()) };
        let is_unused = |entry: &SavedEntry<'_>| unused.contains(Slot::of(cache.peer_name(), entry.key));
        blocks.try_for_each(|entry| if is_unused(entry) { visit(entry) } else { Ok(()) })
    }

    /// Like [`visit_own`](Self::visit_own), for the second copies that this node holds. Call it afterwards, because
    /// parked values may be moving to their store.
    ///
    /// # Errors
    ///
    /// Returns the first error of `visit`.
    pub fn visit_copies<E>(&self, mut visit: impl FnMut(&SavedEntry<'_>) -> Result<(), E>) -> Result<(), E> {
        self.group.copies().map_or(Ok(()), |copies| self.scan(copies.held_store(), &self.copies.held, &mut visit))
    }

    fn scan<E>(
        &self,
        store: &MemoryStore,
        slots: &SlotSet,
        visit: &mut impl FnMut(&SavedEntry<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let (mut scan, now) = (Hottest::in_any_order(), self.now);
        let millis = |time: Duration| time.as_millis() as u64;
        let to_wall =
            |at: Moment| (now.wall_ms + millis(at.since(now.moment))).saturating_sub(millis(now.moment.since(at)));
        while !scan.is_at_end() && !slots.is_empty() {
            for (hit, rank) in store.next_ranked(&mut scan, usize::MAX, now.moment, |slot| slots.contains(slot)) {
                let (key, Meta { tier, version, load_start, fresh_until, keep_until, .. }) = (hit.key(), hit.meta());
                let is_wanted = tier == Tier::Main && (self.has_loaded_values || hit.was_put());
                if is_wanted && !self.committing.contains(key) && !has_record(&self.group, key) {
                    let expiry_ms = (fresh_until != Moment::NEVER).then(|| (to_wall(fresh_until), to_wall(keep_until)));
                    visit(&SavedEntry { key, value: hit.clone().into_value(), version, load_start, expiry_ms, rank })?;
                }
            }
        }
        Ok(())
    }
}

/// Returns whether the key has an unflushed record, which is authoritative and has its own file (B3).
fn has_record(group: &Group, key: &[u8]) -> bool {
    let journal = &group.0.parts.journal;
    group.cache().writes_behind() && Key::copy_from(key).is_ok_and(|key| journal.newest_version(&key).is_some())
}

/// A single node's group that takes saved entries. No request may reach it yet.
pub struct ThawingGroup<'a> {
    group: &'a Group,
    now: Now,
    is_downtime_known: bool,
}

impl<'a> ThawingGroup<'a> {
    /// Prepares for entries that were saved when the wall clock showed `saved_at_ms`.
    ///
    /// # Errors
    ///
    /// Returns the reason if all of them may be stale.
    pub fn new(group: &'a Group, saved_at_ms: u64) -> Result<Self, &'static str> {
        let now = group.0.parts.cluster.identity().now();
        if now.wall_ms < saved_at_ms && is_enabled(Rule::N3) {
            // The keys that are not restored had versions too.
            group.0.parts.cluster.identity().start_above(HybridTime::before(saved_at_ms + 1, Duration::ZERO));
        }
        match now.wall_ms.checked_sub(saved_at_ms).map(Duration::from_millis) {
            None if group.has_origin() => Err("the clock went back"),
            Some(downtime) if group.has_origin() && downtime > DOWNTIME_MAX => {
                Err("the node was down for so long that it may have missed invalidations")
            }
            downtime => Ok(Self { group, now, is_downtime_known: downtime.is_some() }),
        }
    }

    /// Returns `false` if the clock went back. Any ttl may then be over, so only entries without one are restored.
    #[must_use]
    pub fn is_downtime_known(&self) -> bool {
        self.is_downtime_known
    }

    /// Stores those of `entries` that are still valid, evicting as usual if they don't fit. Several threads may call it.
    pub fn restore<'e>(&self, entries: impl Iterator<Item = SavedEntry<'e>>) {
        let restored = entries.filter(|entry| self.restore_entry(entry));
        let latest = restored.map(|entry| entry.version.reading().max(entry.load_start)).max();
        // Later writes and invalidations must outrank these entries, even if the wall clock went back (N3).
        if let Some(latest) = latest.filter(|_| is_enabled(Rule::N3)) {
            self.group.0.parts.cluster.identity().start_above(latest);
        }
    }

    /// Like [`restore`](Self::restore), for a snapshot of 0.1.1 or earlier. That may have entries which the origin
    /// would not let the group cache today, such as a private response.
    pub fn restore_older_snapshot<'e>(&self, entries: impl Iterator<Item = SavedEntry<'e>>) {
        let origin = self.group.0.parts.origin.get();
        self.restore(entries.filter(|entry| {
            let Some((origin, value)) = origin.zip(entry.value.as_ref()) else { return true };
            let age = self.group.cache().age_of(entry.load_start);
            // A load gets its version when it ends.
            let was_put = entry.load_start == entry.version.reading();
            origin.loader().accepts_from_older_snapshot(value, age, was_put)
        }));
    }

    fn restore_entry(&self, entry: &SavedEntry<'_>) -> bool {
        let (&SavedEntry { key, ref value, version, load_start, expiry_ms, rank }, now) = (entry, self.now);
        let to_moment = |ms: u64| match ms.checked_sub(now.wall_ms) {
            Some(left) => now.moment + Duration::from_millis(left),
            None => now.moment.before(Duration::from_millis(now.wall_ms - ms)),
        };
        let cache = self.group.cache();
        let (fresh_until, keep_until) = match expiry_ms {
            Some((fresh, keep)) => (to_moment(fresh), to_moment(keep)),
            None => {
                let fresh_until = cache.adopted_expiry(now.moment);
                (fresh_until, cache.retained_until(value.as_ref(), fresh_until))
            }
        };
        // An expiry from before the start of this node's clock would pass for a later one.
        let is_live = self.is_downtime_known && now.moment < keep_until && fresh_until != Moment::default();
        let is_too_large = value.as_ref().is_some_and(|value| value.len() > cache.settings().value_len_max());
        let may_miss_changes =
            cache.has_origin() && Key::copy_from(key).is_ok_and(|key| self.group.0.parts.origin.may_miss_changes(&key));
        if expiry_ms.is_some() && !is_live || is_too_large || may_miss_changes || has_record(self.group, key) {
            return false;
        }
        let slot = Slot::of(cache.peer_name(), key);
        let meta = Meta { slot, tier: Tier::Main, version, load_start, fresh_until, keep_until };
        let is_loaded = cache.has_origin() || value.is_none() || matches!(rank, EvictionRank::S3Fifo { .. });
        let provenance = if is_loaded { Provenance::Loaded } else { Provenance::Put };
        let inserted = cache.store().insert_newer_as(key, value.as_ref(), provenance, &meta, now.moment);
        let is_stored = matches!(inserted, ConditionalInsert::Stored);
        if is_stored {
            cache.store().restore_rank(key, rank, now.moment);
        }
        is_stored
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::{FutureExt, future::BoxFuture};

    use super::*;
    use crate::{
        GroupConfig, LoadError, LoadRequest, Loaded, Loader, Member, Members, Node, NodeConfig, Ring, Value, Version,
        group::TIMEOUT_DEFAULT,
        support::without_rule,
        testing::{clock::TokioClock, fake_peer::FakeNetwork},
    };

    fn lone_group() -> Group {
        lone_group_with(None)
    }

    fn lone_group_with(loader: Option<Arc<dyn Loader>>) -> Group {
        let (clock, transport) = (Arc::new(TokioClock::new()), Arc::new(FakeNetwork::default()));
        let (name, http) = ("a".into(), "".into());
        let config = NodeConfig { name, http, ring: Ring::Slots, incarnation: 1, seed: 1, clock, transport };
        let node = Node::new(config, Members::new([Member::new("a", "a:1")]).unwrap()).unwrap();
        node.open_group("g", GroupConfig::default(), loader).unwrap()
    }

    fn entry_from(load_start: HybridTime) -> SavedEntry<'static> {
        let (version, rank) = (Version::new(load_start, 7), EvictionRank::Put { is_active: true, heat: 0 });
        SavedEntry { key: b"k", value: Some("v".into()), version, load_start, expiry_ms: None, rank }
    }

    fn is_invalidation_acknowledged(group: &Group) -> bool {
        group.invalidate_all(TIMEOUT_DEFAULT).now_or_never().unwrap().is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn without_n1_an_invalidation_is_acknowledged_after_the_scan() {
        let is_acknowledged = || {
            let group = lone_group();
            assert!(FrozenGroup::new(&group, false).is_some());
            is_invalidation_acknowledged(&group)
        };
        assert_eq!([None, Some(Rule::N1)].map(|rule| without_rule(rule, is_acknowledged)), [false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn older_snapshot_loses_only_the_entries_that_the_origin_refuses() {
        struct RefusesPuts;

        impl Loader for RefusesPuts {
            fn load(&self, _: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
                Box::pin(async { Ok(Loaded::value("v")) })
            }

            fn accepts_from_older_snapshot(&self, _: &Value, _: Duration, was_put: bool) -> bool {
                !was_put
            }
        }

        let group = lone_group_with(Some(Arc::new(RefusesPuts)));
        let saved_at_ms = group.node().clock().wall_ms();
        let put = entry_from(HybridTime::from_bits(saved_at_ms << 16));
        let load_start = HybridTime::from_bits((saved_at_ms - 1) << 16);
        let loaded = SavedEntry { key: b"loaded", load_start, ..put.clone() };
        ThawingGroup::new(&group, saved_at_ms).unwrap().restore_older_snapshot([put, loaded].into_iter());
        let is_cached = |key: &[u8]| group.cache().store().peek(key, group.cache().now()).is_some();
        assert_eq!([is_cached(b"k"), is_cached(b"loaded")], [false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn without_n3_a_restored_entry_survives_its_invalidation() {
        let survives = || {
            let group = lone_group();
            let saved_at_ms = group.node().clock().wall_ms() + 5_000;
            let entry = entry_from(HybridTime::from_bits(saved_at_ms << 16));
            ThawingGroup::new(&group, saved_at_ms).unwrap().restore([entry].into_iter());
            let is_cached = || group.cache().store().peek(b"k", group.cache().now()).is_some();
            assert!(is_cached() && is_invalidation_acknowledged(&group));
            is_cached()
        };
        assert_eq!([None, Some(Rule::N3)].map(|rule| without_rule(rule, survives)), [false, true]);
    }
}
