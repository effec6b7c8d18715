//! [`CopySender`]: the task that gives each of this node's slots a copy, and keeps it current.

use std::{collections::BTreeMap, pin::pin, sync::Arc, time::Duration};

use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::{
    task::yield_now,
    time::{Instant, sleep_until},
};

use super::{
    call_backup,
    holder::CopyHolder,
    keeps_no_copies, mismatch_error,
    outbox::{CHANGED_KEYS_MAX, ChangedKey, CopyCause, CopyOutbox, CopyProgress, PendingKeys},
    page::page_timeout,
    routes::{HolderChoice, HolderHealth},
    stream::{CopyStream, HEARTBEAT_INTERVAL},
};
use crate::{
    Excerpt, Key, Version, View,
    cluster::Cluster,
    group::{cache::LocalCache, host::GroupHost},
    message::{BackupOp, BackupReply, CopyLabel, CopyReceipt, PUSH_ENTRIES_MAX, PeerError},
    ownership::{SlotGate, SlotOwnership, SlotPhase},
    placement::{Slot, SlotSet},
};

/// How often a member that can't hold copies is tried again.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The scan for a new copy's keys pauses while this many wait for a holder.
const SCAN_AHEAD_MAX: usize = 4 * PUSH_ENTRIES_MAX;

pub(super) struct CopySender {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    gate: Arc<SlotGate>,
    cache: Arc<LocalCache>,
    outbox: Arc<CopyOutbox>,
    holder: Arc<CopyHolder>,
    /// By the IDs of their labels. Their slots are disjoint.
    streams: BTreeMap<Version, CopyStream>,
    /// For each slot, its stream and the term in which this node had acquired the slot when that began.
    routes: Box<[Option<(Version, Version)>]>,
    /// The view and the slots of the last plan.
    view: Arc<View>,
    served: BTreeMap<Version, SlotSet>,
    members: BTreeMap<Arc<str>, MemberNotes>,
    /// The position of the scan, and the streams that it is for.
    scan: Option<(u32, Vec<Version>)>,
    needs_plan: bool,
    /// When refused slots last got a new copy. Two nodes that both serve a slot would otherwise never stop.
    relabelled_at: Option<Instant>,
    calls: FuturesUnordered<BoxFuture<'static, EndedCall>>,
}

#[derive(Default)]
struct MemberNotes {
    health: HolderHealth,
    /// The member has been told of the streams up to this one, so that it drops older copies of their slots.
    told_up_to: Option<Version>,
    is_being_told: bool,
    probe_at: Option<Instant>,
}

struct EndedCall {
    to: Arc<str>,
    stream: Version,
    is_holder: bool,
    result: Result<CopyReceipt, PeerError>,
}

impl CopySender {
    pub(super) fn new(
        host: &GroupHost,
        cache: &Arc<LocalCache>,
        outbox: &Arc<CopyOutbox>,
        holder: &Arc<CopyHolder>,
    ) -> Self {
        Self {
            cluster: host.cluster.clone(),
            ownership: host.ownership.clone(),
            gate: host.gate.clone(),
            cache: cache.clone(),
            outbox: outbox.clone(),
            holder: holder.clone(),
            streams: BTreeMap::new(),
            routes: Slot::all().map(|_| None).collect(),
            view: host.cluster.view(),
            served: BTreeMap::new(),
            members: BTreeMap::new(),
            scan: None,
            needs_plan: true,
            relabelled_at: None,
            calls: FuturesUnordered::new(),
        }
    }

    /// Runs until the group is closed or the node has stopped.
    pub(super) async fn run(mut self) {
        let (mut changes, mut tick_at, mut has_changed) = (self.ownership.signals.changes(), Instant::now(), true);
        let mut timer = pin!(sleep_until(tick_at));
        loop {
            let (PendingKeys { keys, has_overflowed, is_closed }, now) = (self.outbox.take(), Instant::now());
            if is_closed || self.cluster.contact().has_ended() {
                return self.outbox.close();
            }
            let is_tick = tick_at <= now;
            if is_tick {
                tick_at = now + HEARTBEAT_INTERVAL;
                self.holder.tidy();
            }
            self.streams.retain(|_, stream| !has_overflowed && stream.queued() <= CHANGED_KEYS_MAX);
            let is_news = std::mem::take(&mut has_changed) || is_tick || self.needs_plan || has_overflowed;
            if is_news {
                self.plan(now);
                self.tell_members(now);
            }
            keys.into_iter().for_each(|changed| self.route(changed));
            let is_scanning = self.scan_step();
            self.send_updates(now);
            if is_news {
                self.report();
            }
            let due_at = self.streams.values().filter_map(CopyStream::due_at).fold(tick_at, Ord::min);
            if due_at < timer.deadline() || timer.is_elapsed() {
                timer.as_mut().reset(due_at);
            }
            tokio::select! {
                biased;
                Some(ended) = self.calls.next() => self.end_call(ended),
                _ = changes.changed() => has_changed = true,
                () = self.outbox.added() => {}
                () = &mut timer => {}
                () = yield_now(), if is_scanning => {}
            }
        }
    }

    /// Begins a copy for the served slots that have none, or whose term or best holder has changed.
    fn plan(&mut self, now: Instant) {
        let (view, served) = (self.cluster.view(), self.ownership.slots().served_by_term());
        let all_served = served.values().fold(SlotSet::default(), |all, slots| all.union(slots));
        let held = self.ownership.not_passed_on();
        self.streams.values_mut().for_each(|stream| stream.keep_only(&held));
        let routed = self.slots_where(|_| true);
        let refused =
            self.streams.values().fold(SlotSet::default(), |all, it| all.union(&it.refused.intersection(&it.slots)));
        let may_relabel =
            self.relabelled_at.is_none_or(|at| at + HEARTBEAT_INTERVAL <= now) && !self.cluster.needs_confirmation();
        let refused = if may_relabel { refused.intersection(&all_served) } else { SlotSet::default() };
        let is_new_view = view.number() != self.view.number();
        let is_unchanged = !is_new_view && served == self.served && all_served.difference(&routed).is_empty();
        if !std::mem::take(&mut self.needs_plan) && is_unchanged && refused.is_empty() {
            return self.streams.retain(|_, stream| !stream.slots.is_disjoint(&all_served) || stream.has_writes());
        }
        if is_new_view {
            let incarnation = |view: &View, name: &str| view.peer(name).map(|peer| peer.member().incarnation);
            let old = std::mem::replace(&mut self.view, view.clone());
            let is_same =
                |name: &Arc<str>| incarnation(&view, name).is_some_and(|now| incarnation(&old, name) == Some(now));
            self.members.retain(|name, _| is_same(name));
            self.streams.values_mut().for_each(CopyStream::distrust);
        }
        let choice = HolderChoice::new(&view, self.cluster.name(), |name| self.health(name));
        let mut begun: BTreeMap<Option<&Arc<str>>, Vec<(Slot, Version)>> = BTreeMap::new();
        for (slot, term) in served.iter().flat_map(|(term, slots)| slots.iter().map(|slot| (slot, *term))) {
            let holder = choice.holder_of(slot);
            let is_current = self.stream_of(slot, term).is_some_and(|stream| stream.holder.as_ref() == holder);
            if !is_current || refused.contains(slot) {
                begun.entry(holder).or_default().push((slot, term));
            }
        }
        for (holder, slots) in begun {
            // This node serves the slots, so a refusal comes from a restarted holder or from a former owner's label.
            let is_refused = slots.iter().any(|(slot, _)| refused.contains(*slot));
            self.relabelled_at = is_refused.then_some(now).or(self.relabelled_at);
            self.begin(holder.cloned(), &slots, is_refused);
        }
        self.served = served;
        let writes: Vec<_> = self.streams.values_mut().flat_map(CopyStream::take_writes).collect();
        writes.into_iter().for_each(|write| self.route(write));
        // A write in flight to the holder of a stream that goes is sent again.
        self.streams.retain(|_, it| !it.slots.is_disjoint(&all_served) || !it.slots.is_empty() && it.has_writes());
    }

    /// Begins a copy of `slots`, each given with its term. With `outranks_all`, its label is higher than any so far.
    fn begin(&mut self, holder: Option<Arc<str>>, slots: &[(Slot, Version)], outranks_all: bool) -> Version {
        let id = self.cluster.next_version();
        let last_term = |(slot, term): &(Slot, Version)| self.stream_of(*slot, *term).map_or(*term, |it| it.label.term);
        let term = slots.iter().map(last_term).max().filter(|_| !outranks_all).unwrap_or(id);
        slots.iter().for_each(|(slot, term)| self.routes[usize::from(slot.number())] = Some((id, *term)));
        let (label, slots) = (CopyLabel { term, id }, slots.iter().map(|(slot, _)| *slot).collect());
        self.streams.values_mut().for_each(|stream| stream.slots = stream.slots.difference(&slots));
        let refused = self.holder.issue(label, &slots);
        self.needs_plan |= !refused.is_empty() && !outranks_all;
        self.streams.insert(id, CopyStream::new(label, holder, slots, refused));
        id
    }

    fn stream_of(&self, slot: Slot, term: Version) -> Option<&CopyStream> {
        let (id, _) = self.routes[usize::from(slot.number())].filter(|(_, routed_term)| *routed_term == term)?;
        self.streams.get(&id)
    }

    fn health(&self, name: &str) -> HolderHealth {
        self.members.get(name).map(|notes| notes.health).unwrap_or_default()
    }

    /// Queues a key for its holder. A key without a stream is left to the scan of the next one.
    fn route(&mut self, changed: ChangedKey) {
        let id = match changed.cause {
            CopyCause::Write(ref write) => self.stream_for_write(write.slot, write.term),
            CopyCause::Fill | CopyCause::Removal => {
                self.routes[usize::from(self.cache.slot_of(&changed.key).number())].map(|(id, _)| id)
            }
        };
        if let Some(stream) = id.and_then(|id| self.streams.get_mut(&id)) {
            // A node that is cut off from the quorum also finds no holder, but the others will restore its last copy.
            let is_cut_off =
                || self.cluster.peek_view().members().len() < self.cluster.min_members() || !self.cluster.has_quorum();
            if stream.holder.is_some() || !is_cut_off() {
                stream.push(changed);
            }
        }
    }

    /// Returns the stream for a write under `term`. A slot that has just been lost needs one too, or an earlier owner's
    /// copy could remain the latest.
    fn stream_for_write(&mut self, slot: Slot, term: Version) -> Option<Version> {
        let (view, stream) = (self.view.clone(), self.stream_of(slot, term));
        let is_usable = |name: &Arc<str>| self.health(name) == HolderHealth::Usable && view.peer(name).is_some();
        if let Some(stream) = stream.filter(|stream| stream.holder.as_ref().is_some_and(is_usable)) {
            return Some(stream.label.id);
        }
        // Without a holder, the write is acknowledged at once, so this must not rely on an old view.
        let view = self.cluster.view();
        let holder = HolderChoice::new(&view, self.cluster.name(), |name| self.health(name)).holder_of(slot).cloned();
        if let Some(stream) = stream.filter(|stream| stream.holder == holder) {
            return Some(stream.label.id);
        }
        if self.ownership.phase(slot) == SlotPhase::Active {
            // The write tries again, and by then the slot has a copy in common with others.
            self.needs_plan = true;
            return None;
        }
        (self.ownership.acquired_term(slot) == term).then(|| self.begin(holder, &[(slot, term)], false))
    }

    /// Queues the next keys that new copies lack. Returns whether the scan can go on at once.
    fn scan_step(&mut self) -> bool {
        let Some((position, ids)) = self.scan.take().or_else(|| {
            let ids: Vec<_> = self.streams.iter().filter(|(_, it)| !it.is_scanned).map(|(id, _)| *id).collect();
            (!ids.is_empty()).then_some((0, ids))
        }) else {
            return false;
        };
        if ids.iter().filter_map(|id| self.streams.get(id)).any(|stream| stream.queued() >= SCAN_AHEAD_MAX) {
            self.scan = Some((position, ids));
            return false;
        }
        let mut keys = Vec::new();
        let (_, next) = self.cache.store().scan(position, self.cache.now(), |slot, key| {
            if self.routes[usize::from(slot.number())].is_some_and(|(id, _)| ids.binary_search(&id).is_ok()) {
                keys.extend(Key::copy_from(key));
            }
        });
        keys.into_iter().for_each(|key| self.route(ChangedKey { key, cause: CopyCause::Fill }));
        match next {
            Some(position) => self.scan = Some((position, ids)),
            None => self.streams.iter_mut().for_each(|(id, stream)| stream.is_scanned |= ids.contains(id)),
        }
        true
    }

    fn send_updates(&mut self, now: Instant) {
        let mut due = Vec::new();
        for (id, stream) in &mut self.streams {
            due.extend(stream.next_message(&self.cache, now).zip(stream.holder.clone()).map(|due| (*id, due)));
        }
        for (id, ((op, timeout), holder)) in due {
            self.call(holder, id, op, timeout);
        }
    }

    /// Tells each member of the next stream that it has not heard of. That also shows whether it can hold copies.
    fn tell_members(&mut self, now: Instant) {
        for name in self.view.peer_names() {
            self.tell_next(&name, now);
        }
    }

    fn tell_next(&mut self, name: &Arc<str>, now: Instant) {
        let notes = self.members.entry(name.clone()).or_default();
        let is_untold =
            |(id, it): &(&Version, &CopyStream)| Some(**id) > notes.told_up_to && it.holder.as_ref() != Some(name);
        if !notes.is_being_told
            && notes.probe_at.is_none_or(|at| at <= now)
            && let Some((id, stream)) = self.streams.iter().find(is_untold)
        {
            notes.is_being_told = true;
            let op = BackupOp::Begin { label: stream.label, slots: stream.slots.clone(), is_holder: false };
            self.call(name.clone(), *id, op, page_timeout(0));
        }
    }

    fn call(&self, to: Arc<str>, stream: Version, op: BackupOp, timeout: Duration) {
        let (cluster, cache, gate) = (self.cluster.clone(), self.cache.clone(), self.gate.clone());
        let is_holder = !matches!(op, BackupOp::Begin { is_holder: false, .. });
        self.calls.push(Box::pin(async move {
            let result = match call_backup(&cluster, &cache, &to, op, timeout).await {
                Ok(BackupReply::Receipt(receipt)) => Ok(receipt),
                Ok(_) => Err(mismatch_error()),
                Err(error) => Err(error),
            };
            if result.as_ref().is_ok_and(|receipt| !receipt.refused.is_empty()) {
                // This node may have been paused and replaced, and must then not outrank its successor (A1).
                gate.confirm_membership().await;
            }
            EndedCall { to, stream, is_holder, result }
        }));
    }

    fn end_call(&mut self, EndedCall { to, stream: id, is_holder, result }: EndedCall) {
        let (now, stream) = (Instant::now(), self.streams.get_mut(&id));
        let failures = stream.as_ref().filter(|_| is_holder).map_or(0, |stream| stream.failures);
        let health = match &result {
            Ok(_) => Some(HolderHealth::Usable),
            Err(error) if keeps_no_copies(error) => Some(HolderHealth::Absent),
            Err(_) if self.view.peer(&to).is_some_and(|peer| peer.refuses_connections()) => Some(HolderHealth::Absent),
            // A new copy leaves the slots unprotected for a while, so one broken connection is no reason for it.
            Err(PeerError::Unreachable { silent: true, .. }) => Some(HolderHealth::Silent),
            Err(_) => (failures > 0).then_some(HolderHealth::Silent),
        };
        if self.view.peer(&to).is_some() {
            let notes = self.members.entry(to.clone()).or_default();
            if !is_holder {
                notes.is_being_told = false;
                notes.told_up_to = if result.is_ok() { Some(id) } else { notes.told_up_to };
            }
            notes.probe_at = result.is_err().then(|| now + PROBE_INTERVAL);
            if let Some(health) = health.filter(|health| *health != notes.health) {
                tracing::debug!(group = %self.cache.name(), member = %Excerpt(&to), ?health, "a holder of copies has changed");
                (notes.health, notes.told_up_to, self.needs_plan) = (health, None, true);
            }
        }
        match (stream, result) {
            (Some(stream), Ok(receipt)) => {
                self.needs_plan |= !receipt.refused.is_empty()
                    && !receipt.refused.is_disjoint(&stream.slots.difference(&stream.refused));
                if is_holder {
                    stream.confirm(receipt);
                } else {
                    stream.refused = stream.refused.union(&receipt.refused);
                }
            }
            (Some(stream), Err(_)) if is_holder => stream.fail(),
            _ => {}
        }
        if !is_holder && self.view.peer(&to).is_some() {
            self.tell_next(&to, now);
        }
    }

    /// Returns the slots of the streams that are `chosen`.
    fn slots_where(&self, chosen: impl Fn(&CopyStream) -> bool) -> SlotSet {
        self.streams.values().filter(|it| chosen(it)).fold(SlotSet::default(), |all, it| all.union(&it.slots))
    }

    fn report(&self) {
        let served = self.served.values().fold(SlotSet::default(), |all, slots| all.union(slots));
        let arriving = self.ownership.claims().receiving_from(|name| self.view.peer(name).is_some());
        let refused = self.streams.values().fold(arriving, |all, it| all.union(&it.refused.intersection(&it.slots)));
        let copied = self.slots_where(CopyStream::is_complete).intersection(&served).difference(&refused);
        let is_silent =
            |it: &CopyStream| it.holder.as_ref().is_some_and(|name| self.health(name) != HolderHealth::Usable);
        let uncopyable = self.slots_where(|it| !it.can_complete() || is_silent(it));
        self.outbox.report(CopyProgress { view: self.view.number(), copied, uncopyable });
    }
}
