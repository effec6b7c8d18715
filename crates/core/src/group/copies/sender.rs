//! [`CopySender`]: the task that carries out the plan for this node's copies, and keeps them current.

use std::{future::ready, pin::pin, sync::Arc, time::Duration};

use futures_util::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::{
    task::yield_now,
    time::{Instant, sleep_until},
};

use super::{
    CopyParts,
    announcer::{LabelNews, due_news, has_untold_member},
    outbox::{CHANGED_KEYS_MAX, ChangedKey, CopyCause, CopyProgress, PendingKeys},
    planner::CopyPlanner,
    reads::ReadScan,
    refill::start_arrivals,
    removals::{DeferredRemovals, QUEUED_REMOVALS_MAX},
    restore::is_cut_off,
    routes::BackupHealth,
    stream::{CopyStream, HEARTBEAT_INTERVAL, OwnerStanding, StreamRole},
};
use crate::{
    Excerpt, Key, Version,
    cluster::CallResult,
    message::{CopyReceipt, PAGE_ENTRIES_MAX},
    placement::Slot,
};

/// The scan for a new copy's keys pauses while this many wait for a backup.
const SCAN_AHEAD_MAX: usize = 4 * PAGE_ENTRIES_MAX;

/// How often released slots are checked while their last writes run. The next owner's requests wait meanwhile.
const PARK_POLL_INTERVAL: Duration = Duration::from_millis(2);

pub(super) struct CopySender {
    parts: Arc<CopyParts>,
    planner: CopyPlanner,
    scan: Option<FillScan>,
    removals: DeferredRemovals,
    reads: ReadScan,
    /// Whether released slots wait for their last writes.
    is_parking: bool,
    /// Whether a stream has opened or filled since the last report.
    has_progressed: bool,
    calls: FuturesUnordered<BoxFuture<'static, EndedCall>>,
}

/// A pass over the store that finds the keys for new copies.
struct FillScan {
    position: u32,
    /// The IDs of the streams that get the keys, in ascending order.
    streams: Vec<Version>,
}

impl FillScan {
    fn is_for(&self, stream: &CopyStream) -> bool {
        self.streams.binary_search(&stream.label.id).is_ok()
    }
}

enum SentCall {
    /// A message of this stream to its backup.
    Update {
        backup: Arc<str>,
        stream: Version,
    },
    Announcement(LabelNews),
}

struct EndedCall {
    sent: SentCall,
    result: CallResult<CopyReceipt>,
}

/// The properties of a stream whose change calls for a new plan and a new report.
#[derive(PartialEq, Eq)]
struct StreamProgress {
    is_open: bool,
    is_filled: bool,
    can_complete: bool,
    is_backup_full: bool,
}

impl StreamProgress {
    fn of(stream: &CopyStream) -> Self {
        Self {
            is_open: stream.is_open(),
            is_filled: stream.is_filled(),
            can_complete: stream.can_complete(),
            is_backup_full: stream.is_backup_full(),
        }
    }
}

impl CopySender {
    pub(super) fn new(parts: Arc<CopyParts>) -> Self {
        let planner = CopyPlanner::new(parts.clone());
        Self {
            parts,
            planner,
            scan: None,
            removals: DeferredRemovals::default(),
            reads: ReadScan::default(),
            is_parking: false,
            has_progressed: false,
            calls: FuturesUnordered::new(),
        }
    }

    /// Runs until the group is closed or the node has stopped.
    pub(super) async fn run(mut self) {
        let parts = self.parts.clone();
        let mut ownership_changes = parts.ownership.signals.changes();
        let mut content_changes = parts.contents.changes();
        let mut tick_at = Instant::now();
        let mut has_changed = true;
        let mut timer = pin!(sleep_until(tick_at));
        loop {
            let PendingKeys { keys, arrived, has_overflowed, is_closed } = parts.outbox.take();
            let now = Instant::now();
            if is_closed || parts.cluster.contact().has_ended() {
                return parts.close();
            }
            if tick_at <= now {
                tick_at = now + HEARTBEAT_INTERVAL;
                self.planner.streams.iter_mut().for_each(|stream| stream.announcement.retry_writes());
                self.planner.check_failing_copies();
                self.tidy();
                self.reads.report(&parts, &mut self.planner.streams);
                has_changed = true;
            }
            // A key must not reach a stream from before its slot was purged.
            if content_changes.has_changed().is_ok_and(|has_changed| has_changed) {
                content_changes.mark_unchanged();
                has_changed = true;
            }
            // A stream that has missed keys or is too far behind ends here, and a later plan begins a new copy.
            self.planner.streams.retain(|stream| !has_overflowed && stream.queued() <= CHANGED_KEYS_MAX);
            let must_plan = has_changed || self.planner.needs_plan || has_overflowed;
            has_changed = false;
            if must_plan {
                start_arrivals(&parts);
                self.planner.plan(now);
            }
            for entry in arrived {
                self.planner.streams.note_arrived(parts.cache.slot_of(&entry.key), entry);
            }
            for changed in keys {
                self.route(changed);
            }
            if must_plan || self.is_parking {
                self.is_parking = self.planner.park_released();
            }
            let is_scanning = self.scan_step();
            self.planner.promote_staged();
            self.send_updates(now);
            let has_news = std::mem::take(&mut self.planner.streams.has_news);
            if self.has_progressed || has_news || must_plan {
                self.has_progressed = false;
                self.tell_members(now);
                self.report();
            }
            let messages_due_at = self.planner.streams.iter().filter_map(CopyStream::due_at);
            let mut due_at = messages_due_at.fold(tick_at, Ord::min);
            if self.is_parking {
                due_at = due_at.min(now + PARK_POLL_INTERVAL);
            }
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
                () = ready(()), if is_scanning => {}
            }
            // Tokio runs a woken task right after its waker, so without this a page would carry only the first write.
            yield_now().await;
            while let Some(Some(ended)) = self.calls.next().now_or_never() {
                self.end_call(ended);
            }
        }
    }

    /// Makes room in this node's stores and in those of its backups.
    fn tidy(&mut self) {
        let is_overfull = |stream: &CopyStream| stream.is_backup_full() && stream.failures == 0;
        let longest_queue = self.planner.streams.iter().map(CopyStream::queued).max().unwrap_or(0);
        let room = QUEUED_REMOVALS_MAX.saturating_sub(longest_queue);
        let queued = self.removals.queue_arrived(&self.parts, room);
        self.parts.backup.stores.follow_backups(self.planner.streams.iter().any(is_overfull), room - queued);
        self.parts.backup.tidy();
    }

    /// Queues a key for its backups. A write that can't be queued is dropped, and tries again after the next plan.
    fn route(&mut self, changed: ChangedKey) {
        let slot = match &changed.cause {
            CopyCause::Write(write) => write.slot,
            CopyCause::Fill | CopyCause::Removal => self.parts.cache.slot_of(&changed.key),
        };
        if matches!(changed.cause, CopyCause::Write(_)) && !self.may_queue_write(slot) {
            self.planner.needs_plan = true;
            return;
        }
        self.removals.note(&self.parts, slot, &changed);
        self.planner.streams.push(slot, changed);
    }

    fn may_queue_write(&self, slot: Slot) -> bool {
        let Some(stream) = self.planner.streams.current(slot) else { return false };
        if stream.backup.is_some() {
            return true;
        }
        // Without a backup, the write is acknowledged at once, so this must not rely on an old plan.
        let Self { planner, parts, .. } = self;
        let is_plan_current = !planner.needs_plan && planner.view.number() == parts.cluster.peek_view().number();
        is_plan_current && planner.lacks_any_backup && !is_cut_off(&parts.cluster)
    }

    /// Begins a scan for the streams that need one, if the store has all their values.
    fn begin_scan(&mut self) -> Option<FillScan> {
        let mut streams = Vec::new();
        for stream in self.planner.streams.iter_mut() {
            if stream.needs_scan() && self.parts.has_all(stream) {
                stream.begin_scan();
                streams.push(stream.label.id);
            }
        }
        if streams.is_empty() { None } else { Some(FillScan { position: 0, streams }) }
    }

    /// Queues the next keys that new copies lack. Returns whether the scan can go on at once.
    fn scan_step(&mut self) -> bool {
        if self.scan.is_none() {
            self.scan = self.begin_scan();
        }
        let Some(scan) = &mut self.scan else { return false };
        let streams = &mut self.planner.streams;
        let is_far_ahead = streams.iter().any(|stream| scan.is_for(stream) && stream.queued() >= SCAN_AHEAD_MAX);
        if is_far_ahead {
            return false;
        }
        let mut keys = Vec::new();
        let (_, next) = self.parts.cache.store().scan(scan.position, self.parts.cache.now(), |slot, key| {
            for stream in [streams.current(slot), streams.staged(slot)].into_iter().flatten() {
                if scan.is_for(stream)
                    && let Ok(key) = Key::copy_from(key)
                {
                    keys.push((stream.label.id, key));
                }
            }
        });
        for (id, key) in keys {
            streams.push_to(id, ChangedKey { key, cause: CopyCause::Fill });
        }
        if let Some(position) = next {
            scan.position = position;
        } else {
            for stream in streams.iter_mut().filter(|stream| scan.is_for(stream)) {
                stream.end_scan();
            }
            self.scan = None;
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
            if let Some((call, timeout)) = stream.next_message(&self.parts, standing, now)
                && let Some(backup) = &stream.backup
            {
                due.push((backup.clone(), stream.label.id, call, timeout));
            }
        }
        drop(paused);
        for (backup, stream, call, timeout) in due {
            let parts = self.parts.clone();
            self.calls.push(Box::pin(async move {
                let result = parts.cluster.ask(&backup, call, timeout).await;
                parts.confirm_membership_if_refused(&result).await;
                EndedCall { sent: SentCall::Update { backup, stream }, result }
            }));
        }
    }

    fn tell_members(&mut self, now: Instant) {
        for news in due_news(&self.parts, &mut self.planner, now) {
            let parts = self.parts.clone();
            self.calls.push(Box::pin(async move {
                let result = news.send(&parts).await;
                parts.confirm_membership_if_refused(&result).await;
                EndedCall { sent: SentCall::Announcement(news), result }
            }));
        }
    }

    fn end_call(&mut self, EndedCall { sent, result }: EndedCall) {
        match sent {
            SentCall::Update { backup, stream } => self.end_update(&backup, stream, result),
            SentCall::Announcement(news) => self.end_announcement(&news, &result),
        }
    }

    fn end_announcement(&mut self, news: &LabelNews, result: &CallResult<CopyReceipt>) {
        self.has_progressed = true;
        let view = self.planner.view.clone();
        let Some(member) = view.member(&news.to) else { return };
        self.note_health(&news.to, result, false);
        self.planner.members.end_telling(member, result, self.parts.cluster.min_members());
        self.planner.note_members();
        news.note_result(&mut self.planner, result);
    }

    fn end_update(&mut self, backup: &str, id: Version, result: CallResult<CopyReceipt>) {
        let has_failed_before = self.planner.streams.get_mut(id).is_some_and(|stream| stream.failures > 0);
        self.note_health(backup, &result, has_failed_before);
        let Some(stream) = self.planner.streams.get_mut(id) else { return };
        let Ok(receipt) = result else { return stream.fail() };
        let has_new_refusals = !receipt.refused.is_empty() && !receipt.refused.is_disjoint(&stream.accepted());
        if has_new_refusals {
            self.planner.needs_plan = true;
        }
        let before = StreamProgress::of(stream);
        stream.confirm(receipt, || is_cut_off(&self.parts.cluster));
        if stream.is_open() && !before.is_open {
            self.parts.note_opened(stream);
        }
        if StreamProgress::of(stream) != before {
            self.has_progressed = true;
            self.planner.needs_plan = true;
        }
    }

    fn note_health(&mut self, to: &str, result: &CallResult<CopyReceipt>, has_failed_before: bool) {
        let CopyPlanner { streams, members, view, needs_plan, .. } = &mut self.planner;
        let Some(peer) = view.peer(to) else { return };
        if let Some(health) = members.note_result(peer, result, has_failed_before) {
            let group = self.parts.cache.name();
            let member = Excerpt(to);
            tracing::debug!(%group, %member, ?health, "a backup has changed");
            // It may be back as another run, which a static list does not show.
            if health == BackupHealth::Absent {
                for stream in streams.iter_mut() {
                    stream.announcement.forget(to);
                }
            }
            *needs_plan = true;
        }
    }

    /// Publishes which arriving slots can be written, and how well all slots are protected.
    fn report(&self) {
        let planner = &self.planner;
        let contents = &self.parts.contents;
        let is_current = |stream: &CopyStream| stream.role != StreamRole::Staged;
        let is_writable = |it: &CopyStream| it.is_open() && (planner.has_usable_backup(it) || it.backup.is_none());
        let writable = planner.streams.accepted_where(is_writable);
        contents.set_writable(&writable.difference(&contents.complete()));

        let copied = planner.streams.accepted_where(CopyStream::is_complete).intersection(&contents.complete());
        let copied = copied.intersection(self.parts.ownership.slots().served());

        let is_hopeless = |it: &CopyStream| !it.can_complete() || !planner.has_usable_backup(it);
        let uncopyable = planner.streams.accepted_where(|it| is_current(it) && is_hopeless(it));
        let is_staging = planner.streams.iter().any(|stream| !is_current(stream) && !is_hopeless(stream));
        let is_moving = is_staging || has_untold_member(planner);
        let without_room = planner.streams.accepted_where(CopyStream::is_backup_full);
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
    /// A refused node may have been paused and replaced, and must then not outrank its successor (A1).
    async fn confirm_membership_if_refused(&self, result: &CallResult<CopyReceipt>) {
        if result.as_ref().is_ok_and(|receipt| !receipt.refused.is_empty()) {
            self.gate.confirm_membership().await;
        }
    }

    /// Records that writes can be acknowledged under the stream's label. If its backup is lost, this node must know
    /// that older copies are outdated (K3).
    pub(super) fn note_opened(&self, stream: &CopyStream) {
        let slots = stream.accepted();
        self.history.lock().opened.assign(&slots, Some(stream.label));
        self.backup.with_ledger(|ledger| ledger.record(stream.label, &slots));
    }

    /// Returns whether the store has all values of the stream's slots.
    pub(super) fn has_all(&self, stream: &CopyStream) -> bool {
        stream.slots.difference(&self.contents.complete()).is_empty()
    }
}
