//! [`CopySender`]: the task that carries out the plan for this node's copies, and keeps them current.

use std::{pin::pin, sync::Arc, time::Duration};

use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::{
    task::yield_now,
    time::{Instant, sleep_until},
};

use super::{
    CopyParts,
    arrival::start_arrivals,
    mismatch_error,
    outbox::{CHANGED_KEYS_MAX, ChangedKey, CopyCause, CopyProgress, PendingKeys},
    page::page_timeout,
    planner::CopyPlanner,
    routes::HolderHealth,
    stream::{CopyStream, HEARTBEAT_INTERVAL, OwnerStanding, StreamRole},
    trust::is_cut_off,
};
use crate::{
    Excerpt, Key, Version,
    message::{BackupOp, BackupReply, CopyReceipt, CopyStart, PUSH_ENTRIES_MAX, PeerError},
    placement::Slot,
};

/// The scan for a new copy's keys pauses while this many wait for a holder.
const SCAN_AHEAD_MAX: usize = 4 * PUSH_ENTRIES_MAX;

/// How often released slots are checked while their last writes run. The next owner's requests wait meanwhile.
const SEAL_POLL_INTERVAL: Duration = Duration::from_millis(2);

pub(super) struct CopySender {
    parts: Arc<CopyParts>,
    planner: CopyPlanner,
    /// The position of the scan, and the streams that it is for.
    scan: Option<(u32, Vec<Version>)>,
    /// Whether released slots wait for their last writes.
    is_sealing: bool,
    /// Whether a stream has opened or filled since the last report.
    has_progressed: bool,
    calls: FuturesUnordered<BoxFuture<'static, EndedCall>>,
}

struct EndedCall {
    to: Arc<str>,
    stream: Version,
    is_holder: bool,
    result: Result<CopyReceipt, PeerError>,
}

impl CopySender {
    pub(super) fn new(parts: Arc<CopyParts>) -> Self {
        let planner = CopyPlanner::new(parts.clone());
        Self { parts, planner, scan: None, is_sealing: false, has_progressed: false, calls: FuturesUnordered::new() }
    }

    /// Runs until the group is closed or the node has stopped.
    pub(super) async fn run(mut self) {
        let parts = self.parts.clone();
        let (mut ownership_changes, mut content_changes) =
            (parts.ownership.signals.changes(), parts.contents.changes());
        let (mut tick_at, mut has_changed) = (Instant::now(), true);
        let mut timer = pin!(sleep_until(tick_at));
        loop {
            let (PendingKeys { keys, has_overflowed, is_closed }, now) = (parts.outbox.take(), Instant::now());
            if is_closed || parts.cluster.contact().has_ended() {
                return parts.close();
            }
            if tick_at <= now {
                tick_at = now + HEARTBEAT_INTERVAL;
                parts.holder.tidy();
                has_changed = true;
            }
            // A key must not reach a stream from before its slot was purged.
            if content_changes.has_changed().is_ok_and(|has_changed| has_changed) {
                content_changes.mark_unchanged();
                has_changed = true;
            }
            self.planner.streams.retain(|stream| !has_overflowed && stream.queued() <= CHANGED_KEYS_MAX);
            let is_news = std::mem::take(&mut has_changed) || self.planner.needs_plan || has_overflowed;
            if is_news {
                start_arrivals(&parts);
                self.planner.plan(now);
            }
            keys.into_iter().for_each(|changed| self.route(changed));
            if is_news || self.is_sealing {
                self.is_sealing = self.planner.seal_released();
            }
            let is_scanning = self.scan_step();
            self.planner.promote_staged();
            self.send_updates(now);
            if std::mem::take(&mut self.has_progressed) || is_news {
                self.tell_members(now);
                self.report();
            }
            let seal_at = self.is_sealing.then(|| now + SEAL_POLL_INTERVAL);
            let due_at =
                self.planner.streams.iter().filter_map(CopyStream::due_at).chain(seal_at).fold(tick_at, Ord::min);
            if due_at < timer.deadline() || timer.is_elapsed() {
                timer.as_mut().reset(due_at);
            }
            tokio::select! {
                biased;
                Some(ended) = self.calls.next() => self.end_call(ended),
                _ = ownership_changes.changed() => has_changed = true,
                _ = content_changes.changed() => has_changed = true,
                () = parts.outbox.added() => {}
                () = &mut timer => {}
                () = yield_now(), if is_scanning => {}
            }
        }
    }

    /// Queues a key for its holders. A write that can't be queued is dropped, and tries again after the next plan.
    fn route(&mut self, changed: ChangedKey) {
        let slot = match &changed.cause {
            CopyCause::Write(write) => write.slot,
            CopyCause::Fill | CopyCause::Removal => self.parts.cache.slot_of(&changed.key),
        };
        if matches!(changed.cause, CopyCause::Write(_)) && !self.may_queue_write(slot) {
            self.planner.needs_plan = true;
            return;
        }
        self.planner.streams.push(slot, changed);
    }

    fn may_queue_write(&self, slot: Slot) -> bool {
        let Some(stream) = self.planner.streams.current(slot) else { return false };
        // Without a holder, the write is acknowledged at once, so this must not rely on an old plan.
        let is_plan_current =
            || !self.planner.needs_plan && self.planner.view.number() == self.parts.cluster.peek_view().number();
        let may_go_without = || is_plan_current() && self.planner.lacks_any_holder && !is_cut_off(&self.parts.cluster);
        stream.holder.is_some() || may_go_without()
    }

    /// Queues the next keys that new copies lack. Returns whether the scan can go on at once.
    fn scan_step(&mut self) -> bool {
        let streams = &mut self.planner.streams;
        let Some((position, ids)) = self.scan.take().or_else(|| {
            let unscanned = streams.iter_mut().filter(|it| it.needs_scan() && self.parts.has_all(it));
            let ids: Vec<_> = unscanned.map(CopyStream::begin_scan).collect();
            (!ids.is_empty()).then_some((0, ids))
        }) else {
            return false;
        };
        if streams.iter().any(|it| ids.contains(&it.label.id) && it.queued() >= SCAN_AHEAD_MAX) {
            self.scan = Some((position, ids));
            return false;
        }
        let mut keys = Vec::new();
        let (_, next) = self.parts.cache.store().scan(position, self.parts.cache.now(), |slot, key| {
            let of_slot = [streams.current(slot), streams.staged(slot)].into_iter().flatten();
            for id in of_slot.map(|it| it.label.id).filter(|id| ids.binary_search(id).is_ok()) {
                keys.extend(Key::copy_from(key).map(|key| (id, key)));
            }
        });
        keys.into_iter().for_each(|(id, key)| streams.push_to(id, ChangedKey { key, cause: CopyCause::Fill }));
        match next {
            Some(position) => self.scan = Some((position, ids)),
            None => streams.iter_mut().filter(|it| ids.contains(&it.label.id)).for_each(CopyStream::end_scan),
        }
        true
    }

    fn send_updates(&mut self, now: Instant) {
        let standing = OwnerStanding {
            stays_outside_zone: self.planner.stays_outside_zone,
            is_cut_off: is_cut_off(&self.parts.cluster),
        };
        let mut due = Vec::new();
        // A page that shows one key of a joint commit must know of all the others (K8).
        let paused = self.parts.cache.joint_commits().pause();
        for key in self.parts.outbox.take_joint() {
            self.planner.streams.push_joint(self.parts.cache.slot_of(&key), &key);
        }
        for stream in self.planner.streams.iter_mut() {
            if let Some((message, holder)) = stream.next_message(&self.parts, standing, now).zip(stream.holder.clone())
            {
                due.push((holder, stream.label.id, message));
            }
        }
        drop(paused);
        for (holder, id, (op, timeout)) in due {
            self.call(holder, id, op, timeout);
        }
    }

    /// Tells each member of the next copy that it has not heard of. That also shows whether it can hold copies.
    ///
    /// The member then drops its older copy, so this waits until the slots have arrived here (K6).
    fn tell_members(&mut self, now: Instant) {
        let (complete, me) = (self.parts.contents.complete(), self.parts.cluster.name());
        let CopyPlanner { streams, members, view, .. } = &mut self.planner;
        let mut calls = Vec::new();
        for stream in streams.iter_mut().filter(|it| it.is_open() && it.slots.difference(&complete).is_empty()) {
            let (label, slots) = (stream.label, stream.accepted());
            if stream.told.insert(me.clone()) {
                self.parts.holder.announce(label, &slots);
            }
            for name in view.peer_names().into_iter().filter(|name| stream.holder.as_ref() != Some(name)) {
                let is_due = !stream.told.contains(&name) || members.health(&name) != HolderHealth::Usable;
                if is_due && members.may_tell(&name, now) {
                    members.set_being_told(&name, true);
                    let op = BackupOp::Begin { label, slots: slots.clone(), start: CopyStart::Elsewhere };
                    calls.push((name, label.id, op));
                }
            }
        }
        for (name, id, op) in calls {
            self.call(name, id, op, page_timeout(0));
        }
    }

    fn call(&self, to: Arc<str>, stream: Version, op: BackupOp, timeout: Duration) {
        let parts = self.parts.clone();
        let is_holder = !matches!(op, BackupOp::Begin { start: CopyStart::Elsewhere, .. });
        self.calls.push(Box::pin(async move {
            let result = match parts.call(&to, op, timeout).await {
                Ok(BackupReply::Receipt(receipt)) => Ok(receipt),
                Ok(_) => Err(mismatch_error()),
                Err(error) => Err(error),
            };
            if is_holder {
                parts.pinned.release(stream);
            }
            if result.as_ref().is_ok_and(|receipt| !receipt.refused.is_empty()) {
                // This node may have been paused and replaced, and must then not outrank its successor (A1).
                parts.gate.confirm_membership().await;
            }
            EndedCall { to, stream, is_holder, result }
        }));
    }

    fn end_call(&mut self, call: EndedCall) {
        self.note_health(&call);
        let EndedCall { to, stream: id, is_holder, result } = call;
        self.has_progressed |= !is_holder;
        let Some(stream) = self.planner.streams.get_mut(id) else { return };
        let progress =
            |stream: &CopyStream| (stream.is_open(), stream.is_full(), stream.can_complete(), stream.is_holder_full());
        let before = progress(stream);
        let Ok(receipt) = result else {
            if is_holder {
                stream.fail();
            }
            return;
        };
        self.planner.needs_plan |= !receipt.refused.is_empty() && !receipt.refused.is_disjoint(&stream.accepted());
        if !is_holder {
            stream.refused = stream.refused.union(&receipt.refused);
            stream.told.insert(to);
            return;
        }
        let was_open = stream.is_open();
        stream.confirm(receipt, || is_cut_off(&self.parts.cluster));
        if stream.is_open() && !was_open {
            self.parts.note_opened(stream);
        }
        if progress(stream) != before {
            self.has_progressed = true;
            self.planner.needs_plan = true;
        }
    }

    fn note_health(&mut self, EndedCall { to, stream, is_holder, result }: &EndedCall) {
        let CopyPlanner { streams, members, view, needs_plan, .. } = &mut self.planner;
        let Some(peer) = view.peer(to) else { return };
        if !is_holder {
            members.set_being_told(to, false);
        }
        let has_failed_before = *is_holder && streams.get_mut(*stream).is_some_and(|stream| stream.failures > 0);
        if let Some(health) = members.note_result(peer, result, has_failed_before) {
            let (group, member) = (self.parts.cache.name(), Excerpt(to));
            tracing::debug!(%group, %member, ?health, "a holder of copies has changed");
            // It may be back as another run, which a static list does not show.
            if health == HolderHealth::Absent {
                streams.iter_mut().for_each(|stream| _ = stream.told.remove(to));
            }
            *needs_plan = true;
        }
    }

    fn report(&self) {
        let (planner, contents) = (&self.planner, &self.parts.contents);
        let is_current = |stream: &CopyStream| stream.role != StreamRole::Staged;
        let is_writable = |stream: &CopyStream| stream.is_open() && planner.has_usable_holder(stream);
        contents.set_writable(&planner.streams.accepted_where(is_writable).difference(&contents.complete()));

        let copied = planner.streams.accepted_where(CopyStream::is_complete).intersection(&contents.complete());
        let copied = copied.intersection(self.parts.ownership.slots().served());
        let copied = copied.difference(&self.parts.being_pushed());
        let is_hopeless = |it: &CopyStream| !it.can_complete() || !planner.has_usable_holder(it);
        let uncopyable = planner.streams.accepted_where(|it| is_current(it) && is_hopeless(it));
        let is_staging = |it: &CopyStream| !is_current(it) && !is_hopeless(it);
        // A former holder keeps its copy until it is told.
        let is_untold = |it: &CopyStream, name: &Arc<str>| it.holder.as_ref() != Some(name) && !it.told.contains(name);
        let usable: Vec<_> = planner.view.peer_names().into_iter().filter(|name| planner.is_usable(name)).collect();
        let is_telling = |it: &CopyStream| it.is_open() && usable.iter().any(|name| is_untold(it, name));
        let is_moving = planner.streams.iter().any(|it| is_staging(it) || is_telling(it));
        let without_room = planner.streams.accepted_where(CopyStream::is_holder_full);
        self.parts.outbox.report(CopyProgress {
            view: planner.view.number(),
            copied,
            uncopyable,
            without_room,
            is_moving,
        });
    }
}

impl CopyParts {
    /// Records that writes can be acknowledged under the stream's label. If its holder is lost, this node must know that
    /// older copies are outdated (K3).
    pub(super) fn note_opened(&self, stream: &CopyStream) {
        let slots = stream.accepted();
        self.history.lock().opened.assign(&slots, Some(stream.label));
        self.holder.with_ledger(|ledger| ledger.record(stream.label, &slots));
    }

    /// Returns whether the store has all values of the stream's slots.
    fn has_all(&self, stream: &CopyStream) -> bool {
        stream.slots.difference(&self.contents.complete()).is_empty()
    }
}
