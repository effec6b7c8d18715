//! Handoff: what a group does with entries that change owners (rules H1 and H2).
//!
//! For a while after a slot came here, a miss first looks at the node that had it before, and that node sends what it has.
//! Nothing of it takes the place of what was written here since: a tombstone stays for each key that was.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};

use super::{FetchedValue, FlightResult, Group, GroupInner, ROUTE_TRIES_MAX, load::LoadRole, unreachable_error};
use crate::{
    Error, ErrorKind, Key, Moment, Value, Version,
    claim::{PUSH_TIMEOUT, PUSH_VALUE_LEN_MAX, PurgeExemptions, PushedEntry},
    peer::{PeerError, PeerMeta, PeerResponse, ReceiverRole},
    placement::{Slot, SlotSet},
    stats::{Direction, Source},
    store::{Hottest, Meta, Tier},
    version::HybridTime,
    view::View,
};

/// How long a miss waits for the node that had the slot before: it has only to look.
const PEEK_TIMEOUT: Duration = Duration::from_millis(50);

/// The same in a group without an origin, where nobody else has the value: long enough for a link to be made anew.
const NO_ORIGIN_PEEK_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause before that node is asked again.
const PEEK_BACKOFF: Duration = Duration::from_millis(20);

/// How long the new owner of a long value may take to fetch it and to answer with it. That takes a link twice the time of the value.
const PULL_TIMEOUT: Duration = Duration::from_secs(2);

/// What goes to the next owner of its slot.
pub(crate) enum HandoffItem {
    /// In a push.
    Entry(PushedEntry),
    /// When it [asks for it](Group::trigger_pull): so many bytes.
    Large(Key, usize),
}

/// What the node that had a slot before says of a key.
pub(super) enum PeekResult {
    /// There is nobody to ask, or nothing may be taken.
    Closed,
    Found(TransferredEntry),
    NotHeld,
    /// It is no member any more: what it had is lost.
    Departed,
    /// It can't be reached, and may be back in a moment.
    Unreachable,
    /// It did not answer in time.
    Unknown,
}

/// An entry that comes from who had its slot before.
pub(super) struct TransferredEntry {
    pub(super) value: Option<Value>,
    pub(super) meta: PeerMeta,
    /// From when what is left of its ttl counts.
    pub(super) as_of: Moment,
    /// Under which the slot came.
    pub(super) term: Version,
}

impl Group {
    /// Detaches all flights of keys of these slots.
    pub(crate) fn detach(&self, slots: &SlotSet) {
        let in_slots = |key: &Key| slots.contains(Slot::of(self.name(), key.as_bytes()));
        self.0.loads.detach_all(in_slots);
        // A copy that is still on its way must not take the place of what this node holds as the key's owner.
        self.0.remote_gets.detach_all(in_slots);
    }

    /// Drops what is held of these slots.
    pub(crate) fn drop_slots(&self, slots: &SlotSet) {
        if !slots.is_empty() {
            self.0.store.drop_slots(|slot| slots.contains(slot));
        }
    }

    /// The same, but for what is `kept` of them.
    pub(crate) fn drop_slots_except(&self, slots: &SlotSet, kept: &PurgeExemptions) {
        let mut dropped = slots.clone();
        if self.is_strong() {
            dropped = dropped.difference(&kept.proven);
        }
        if !self.has_origin() {
            dropped = dropped.difference(&kept.intact);
        }
        self.drop_slots(&dropped);
    }

    /// Drops what is held of keys that are other nodes', where those do not ask for it.
    pub(crate) fn drop_unowned(&self, view: &View) {
        // Entries know their slot and not their hash on groupcache's ring: there, all go.
        self.0.store.drop_slots(|slot| !view.has_slots() || !view.is_mine(slot, &[]));
    }

    /// Shows entries that may be handed over, the hottest first, as [`Store::hottest`](crate::store::Store::hottest) does. Of one that is too long
    /// to be pushed, and that no origin has, the key and the length.
    pub(crate) fn scan_for_handoff(
        &self,
        from: &mut Hottest,
        scan_max: usize,
        is_wanted: impl Fn(Slot) -> bool,
        mut visit: impl FnMut(Slot, HandoffItem),
    ) -> bool {
        let now = self.now();
        self.0.store.hottest(from, scan_max, now, is_wanted, |key, hit| {
            let Meta { slot, tier, version, load_start, fresh_until, .. } = hit.meta();
            let len = hit.bytes().map_or(0, |bytes| bytes.len());
            let is_pushable = len <= PUSH_VALUE_LEN_MAX;
            if tier == Tier::Main
                && now < fresh_until
                && (is_pushable || !self.has_origin())
                && let Ok(key) = Key::copy_from(key)
            {
                if !is_pushable {
                    return visit(slot, HandoffItem::Large(key, len));
                }
                let ttl_left = (fresh_until != Moment::NEVER).then(|| fresh_until.since(now));
                let meta = PeerMeta { version, age: self.age_of(load_start), ttl_left, load_start };
                visit(slot, HandoffItem::Entry(PushedEntry { key, value: hit.into_value(), meta }));
            }
        })
    }

    /// Has the node that claimed its slot fetch a value that is too long to be pushed: asked for it, that node asks this one. Or the node that
    /// has the slot by then. False if it can't be reached: it is to be asked again.
    pub(crate) async fn trigger_pull(&self, owner: &str, key: &Key) -> bool {
        let (mut owner, deadline) = (Arc::from(owner), Instant::now() + PULL_TIMEOUT);
        for _ in 0..ROUTE_TRIES_MAX {
            let Some(peer) = self.0.node.link_to(&owner) else { return false };
            match peer.get(self.peer_request(key, ReceiverRole::Owner, deadline)).await {
                Ok(PeerResponse::NotOwner { to: Some(to), .. }) if to != *self.0.node.name() => owner = to,
                Ok(_) => return true,
                Err(PeerError::Unreachable { .. } | PeerError::TimedOut) => return false,
                // That one did not get it in time, or has yet to open the group.
                Err(PeerError::Remote(error) | PeerError::Unexplained(error)) => {
                    let is_transient = matches!(
                        error.kind(),
                        ErrorKind::OwnerUnreachable
                            | ErrorKind::TimedOut
                            | ErrorKind::Overloaded
                            | ErrorKind::UnknownGroup
                    );
                    return !is_transient;
                }
            }
        }
        false
    }

    /// Takes entries that `from` pushes under a claim's term, and passes those on whose slots have gone to another since. Whether more is
    /// welcome. Where no origin has them, all have to arrive: else they are to be pushed again.
    pub(crate) async fn handle_push(&self, from: &str, term: Version, entries: Vec<PushedEntry>) -> bool {
        let count = entries.len();
        let unaccepted = self.store_pushed(from, term, entries);
        if self.has_origin() {
            count == 0 || unaccepted.len() < count
        } else {
            self.relay_push(from, term, unaccepted).await
        }
    }

    /// Gives back those whose slots are not here, or not yet.
    fn store_pushed(&self, from: &str, term: Version, entries: Vec<PushedEntry>) -> Vec<PushedEntry> {
        let GroupInner { node, loads, stats, .. } = &*self.0;
        let as_of = self.now();
        let mut unaccepted = Vec::new();
        for entry in entries {
            let slot = Slot::of(self.name(), entry.key.as_bytes());
            let accepts = || node.ownership().accepts_handoff(slot, from, term, as_of);
            if !accepts() || !self.accepts_handoff(slot) {
                unaccepted.push(entry);
                continue;
            }
            let PushedEntry { key, value, meta } = &entry;
            // The former owner said how old the entry was when it left. It must not pass for later than a mark that was raised since.
            let meta = PeerMeta { age: meta.age + PUSH_TIMEOUT, ..*meta };
            let transferred = TransferredEntry { value: value.clone(), meta, as_of, term };
            // It may have gone on to another while this came to its turn, or the key have been written.
            let store = || {
                // In this order: when nothing is taken any more, the tombstones go.
                let is_superseded = self.0.tombstones.contains(key, term);
                accepts().then(|| !is_superseded && self.install(key, slot, &transferred))
            };
            // Where no origin has the value, it is kept also while the key is written: a write that waits for its turn may come to nothing.
            let is_stored = if self.has_origin() {
                loads.unless_guarded(key, store)
            } else {
                Some(loads.with_key_locked(key, store))
            };
            match is_stored {
                Some(Some(true)) => stats.handoffs.of(Direction::In).add(1),
                Some(None) => unaccepted.push(entry),
                Some(Some(false)) | None => {}
            }
        }
        unaccepted
    }

    /// Whether what the node that had a slot before holds may be the latest: where that has to be proved, it proved to have had it. Where both
    /// nodes acted at the same time only the origin knows (rule H2).
    pub(super) fn accepts_handoff(&self, slot: Slot) -> bool {
        let ownership = self.0.node.ownership();
        (!self.is_strong() || ownership.takeover_times(slot).1.is_some())
            && !(self.has_origin() && ownership.is_split(slot))
    }

    /// What this node holds of a key whose slot was claimed from it under this term.
    pub(super) fn serve_handoff_peek(&self, key: &Key, slot: Slot, term: Version) -> PeerResponse {
        let now = self.now();
        let cached = || {
            let hit = self.0.store.peek(key.as_bytes(), now)?;
            (hit.meta().tier == Tier::Main && now < hit.meta().fresh_until).then_some(hit)
        };
        match self.0.node.ownership().was_released_under(slot, term).then(cached).flatten() {
            None => PeerResponse::NotHeld,
            Some(hit) => {
                self.0.stats.handoffs.of(Direction::Out).add(1);
                super::Answer::from_store(hit, now).into_peer_response(self.0.node.clock().wall_ms())
            }
        }
    }

    /// Asks the node that had the slot before. Where nobody else has the value, a broken link is no answer yet.
    pub(super) async fn peek_previous_owner(&self, key: &Key, slot: Slot) -> PeekResult {
        if self.has_origin() {
            return self.peek_once(key, slot, Instant::now() + PEEK_TIMEOUT).await;
        }
        let until = Instant::now() + NO_ORIGIN_PEEK_TIMEOUT;
        loop {
            let peeked = self.peek_once(key, slot, until).await;
            if !matches!(peeked, PeekResult::Unreachable) || Instant::now() + PEEK_BACKOFF >= until {
                return peeked;
            }
            sleep(PEEK_BACKOFF).await;
        }
    }

    async fn peek_once(&self, key: &Key, slot: Slot, deadline: Instant) -> PeekResult {
        let node = &self.0.node;
        let as_of = self.now();
        let Some((previous_owner, term)) = node.ownership().handoff_source(slot, as_of) else {
            return PeekResult::Closed;
        };
        if !self.accepts_handoff(slot) || node.handoff_len_max() == 0 {
            return PeekResult::Closed;
        }
        if self.is_superseded(key, slot, term) {
            return PeekResult::Closed;
        }
        let Some(peer) = node.link_to_previous_owner(&previous_owner) else { return PeekResult::Departed };
        let request = self.peer_request(key, ReceiverRole::PreviousOwner(term), deadline);
        match peer.get(request).await {
            Ok(PeerResponse::Found { value, meta: Some(meta), .. }) => {
                PeekResult::Found(TransferredEntry { value, meta, as_of, term })
            }
            Ok(PeerResponse::NotHeld) => PeekResult::NotHeld,
            Err(PeerError::Unreachable { .. }) => PeekResult::Unreachable,
            Ok(_) | Err(_) => PeekResult::Unknown,
        }
    }

    /// Whether what the slot's former owner holds of a key has nothing to say any more: the key was written here since, or nothing is taken
    /// over any longer. In this order: when that time ends, the tombstones go.
    pub(super) fn is_superseded(&self, key: &Key, slot: Slot, term: Version) -> bool {
        self.0.tombstones.contains(key, term) || self.0.node.ownership().open_term(slot, self.now()) != Some(term)
    }

    /// Has the store hold what a get would find, for a write that depends on it (rule P7).
    pub(super) async fn pull_from_previous_owner(&self, key: &Key, slot: Slot) -> Result<(), Error> {
        if self.0.node.is_settled_at(slot) || self.0.store.peek(key.as_bytes(), self.now()).is_some() {
            return Ok(());
        }
        match self.peek_previous_owner(key, slot).await {
            PeekResult::Closed | PeekResult::NotHeld => Ok(()),
            PeekResult::Departed => {
                self.0.loads.with_key_locked(key, || self.mark_lost(key, slot));
                Ok(())
            }
            PeekResult::Found(transferred) => {
                self.0.loads.with_key_locked(key, || {
                    !self.is_superseded(key, slot, transferred.term) && self.install(key, slot, &transferred)
                });
                Ok(())
            }
            PeekResult::Unreachable | PeekResult::Unknown => Err(unreachable_error(
                "the node that had the key before can't be asked, so that the condition can't be judged: nothing was written",
            )),
        }
    }

    /// The node that had the key before is gone: unless it has sent the value meanwhile, there is none, and none comes any more. It may only have
    /// stood still, and goes on sending what it had. Called with the key held in the table of loads.
    fn mark_lost(&self, key: &Key, slot: Slot) {
        if self.is_strong() && self.0.store.peek(key.as_bytes(), self.now()).is_none() {
            self.add_tombstone(key, slot);
        }
    }

    /// The end of a flight of a group without an origin whose key's former owner is gone.
    pub(super) fn complete_as_lost(&self, key: &Key, slot: Slot) -> FlightResult {
        self.mark_lost(key, slot);
        self.recheck_before_load(key, slot, LoadRole::Owner, None)
            .unwrap_or_else(|| FlightResult::Fetched(self.not_found_value()))
    }

    /// The end of a flight that found the value at the node that had the slot before.
    pub(super) fn complete_from_handoff(
        &self,
        key: &Key,
        slot: Slot,
        transferred: TransferredEntry,
        attached: bool,
    ) -> FlightResult {
        let GroupInner { node, stats, .. } = &*self.0;
        if !attached && !self.has_origin() && !node.ownership().holds(slot) {
            // The slot's present owner has to get it too, or no node has it in the end.
            return FlightResult::Reroute;
        }
        stats.loads.of(Source::Handoff).add(1);
        let stored =
            attached && !self.is_superseded(key, slot, transferred.term) && self.install(key, slot, &transferred);
        if stored {
            stats.handoffs.of(Direction::In).add(1);
        }
        let TransferredEntry { value, meta, as_of, .. } = transferred;
        FlightResult::Fetched(FetchedValue {
            value,
            version: Some(meta.version),
            load_start: self.estimate_load_start(&meta, as_of),
            fresh_until: meta.ttl_left.map_or(Moment::NEVER, |left| as_of + left),
            source: Source::Handoff,
            stored,
        })
    }

    /// When the load of an entry began, or earlier: it may have been on its way since it was asked for. Where there is no origin it was put, and has its
    /// version since then.
    fn estimate_load_start(&self, meta: &PeerMeta, as_of: Moment) -> HybridTime {
        let loaded = || meta.load_start_bound(self.0.node.timestamp_before(meta.age + self.now().since(as_of)));
        if self.has_origin() { loaded() } else { meta.version.reading() }
    }

    /// Stores an entry, unless a later one is there. Whoever calls holds the key in the table of loads.
    pub(super) fn install(&self, key: &Key, slot: Slot, transferred: &TransferredEntry) -> bool {
        let TransferredEntry { value, meta: PeerMeta { version, ttl_left, .. }, as_of, .. } = transferred;
        // What was taken down here is the truth (rule B3).
        if self.newest_record_version(key).is_some_and(|newest| newest > *version) {
            return false;
        }
        let fresh_until = ttl_left.map_or(Moment::NEVER, |left| *as_of + left);
        let window = self.0.settings.get().retention_past_ttl(value.as_ref());
        let meta = Meta {
            slot,
            tier: Tier::Main,
            version: *version,
            load_start: self.estimate_load_start(&transferred.meta, *as_of),
            fresh_until,
            keep_until: fresh_until + window,
        };
        let stored = self.0.store.insert_newer(key.as_bytes(), value.clone(), meta, self.now());
        matches!(stored, crate::store::ConditionalInsert::Stored)
    }

    /// The key is written here: whoever had it before has nothing of it any more. Called with the key held in the table of
    /// loads.
    pub(super) fn add_tombstone(&self, key: &Key, slot: Slot) {
        let GroupInner { node, tombstones, .. } = &*self.0;
        // Also if the slot has been claimed from this node this very moment: what comes is passed on.
        if let Some(term) = node.ownership().open_term(slot, self.now())
            && !tombstones.add(key, term, || node.ownership().open_terms())
        {
            node.ownership().close_window(slot);
        }
    }

    #[cfg(test)]
    pub(super) fn has_tombstone(&self, key: &Key, slot: Slot) -> bool {
        self.0
            .node
            .ownership()
            .handoff_source(slot, self.now())
            .is_some_and(|(_, term)| self.0.tombstones.contains(key, term))
    }

    /// No slot takes anything any more from who had it before.
    pub(crate) fn clear_tombstones(&self) {
        self.0.tombstones.clear();
    }

    /// The name of who may answer for a slot that is not this node's to answer for.
    pub(super) fn redirect_target(&self, slot: Slot, key: &[u8]) -> Option<Arc<str>> {
        let GroupInner { node, .. } = &*self.0;
        let owner = || node.view().owner(slot, key).map(|member| member.name.clone());
        node.ownership().likely_holder(slot).or_else(owner).filter(|name| name != node.name())
    }
}
