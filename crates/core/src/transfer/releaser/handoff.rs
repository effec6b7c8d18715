//! Pushes the cached entries of released slots to their new owner, and retries until it has them all (H1).

use std::{mem::take, slice, sync::Arc, time::Duration};

use tokio::{
    task::yield_now,
    time::{Instant, sleep, timeout},
};

use super::Releaser;
use crate::{
    Excerpt, Group,
    group::{MoveMethod, OutgoingEntry, PushFailure},
    message::{ControlCall, PUSH_ENTRIES_MAX, PUSH_LEN, PUSH_TIMEOUT},
    ownership::{HANDOFF_TIME, Handoff},
    placement::SlotSet,
    types::has_successor,
};

/// How long pushes are retried without any success. With typical membership leases, a node that is paused for longer
/// gets removed.
const PUSH_RETRY_PERIOD: Duration = Duration::from_secs(10);

/// The delay between push retries. The claimer may not have seen the release yet, or may be briefly unavailable.
const PUSH_BACKOFF: Duration = Duration::from_millis(500);

/// How long a node that has passed slots on waits for an earlier owner of theirs that sends nothing. This is more than a
/// push and the delay before its retry take, and leaves a drain most of its time.
const RELAY_SILENCE_MAX: Duration = Duration::from_secs(3);

/// How often the end of a handoff is sent. The new owner stops waiting for it after a few seconds anyway.
const END_TRIES_MAX: usize = 4;

/// The progress of one handoff.
pub(crate) struct HandoffProgress {
    handoff: Handoff,
    /// The slots whose entries this node still retains for the claimer.
    slots: SlotSet,
    /// The remaining byte budget.
    len_left: usize,
    started_at: Instant,
    /// When a push last succeeded, or the retries began.
    advanced_at: Instant,
    /// Whether the claimer has failed to answer in this round, so that further pushes would only time out too.
    is_unavailable: bool,
    /// The groups that still have entries for the claimer.
    leftovers: Vec<Leftover>,
}

/// The entries of one group that a scan has not delivered.
struct Leftover {
    group: Group,
    count: usize,
    state: LeftoverState,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum LeftoverState {
    /// No failure so far is worth a retry.
    Final,
    /// The claimer may take the entries in a later round.
    Retryable,
    /// The claimer is likely to take them soon.
    Awaited,
    /// They are kept as a copy, and the claimer has yet to say whether it fetches them itself.
    Sealed,
}

/// The part of one scan of a group that goes to one claimer.
struct GroupPush<'a> {
    progress: &'a mut HandoffProgress,
    leftover: Leftover,
    batch: Vec<OutgoingEntry>,
    batch_len: usize,
    /// Whether the claimer takes no more entries of the group in this round.
    is_refused: bool,
}

impl Releaser {
    /// Pushes the entries of all `handoffs` in shared scans of each store. Each handoff must then be
    /// [finished](Self::finish), which may take long if its claimer is slow.
    pub(crate) async fn push(self: Arc<Self>, handoffs: Vec<Handoff>) -> Vec<HandoffProgress> {
        let start = |handoff: Handoff| HandoffProgress {
            slots: self.ownership.released_under(&handoff.slots, handoff.term),
            handoff,
            len_left: self.ownership.handoff_len_max(),
            started_at: Instant::now(),
            advanced_at: Instant::now(),
            is_unavailable: false,
            leftovers: Vec::new(),
        };
        let mut handoffs: Vec<_> = handoffs.into_iter().map(start).collect();
        // Groups without an origin cannot reload their entries, so they use the budget first.
        let (reloadable, unique): (Vec<_>, Vec<_>) = self.groups.all().into_iter().partition(Group::has_origin);
        for group in &unique {
            self.push_group(group, &mut handoffs).await;
        }
        for progress in &handoffs {
            self.allow_return_if_pushed(progress);
        }
        for group in &reloadable {
            self.push_group(group, &mut handoffs).await;
        }
        handoffs
    }

    /// Retries the failed pushes of a handoff for a limited time, and then tells the claimer that it has ended.
    pub(crate) async fn finish(self: Arc<Self>, mut progress: HandoffProgress) {
        // The other claimers' pushes may have taken all the time so far.
        progress.advanced_at = Instant::now();
        loop {
            let is_listed = self.cluster.view().lists(&progress.handoff.to);
            let is_due = |leftover: &mut Leftover| leftover.is_worth_retrying(is_listed);
            if progress.advanced_at.elapsed() >= PUSH_RETRY_PERIOD || !progress.leftovers.iter_mut().any(is_due) {
                break;
            }
            sleep(PUSH_BACKOFF).await;
            // If the claimer gave up, a slot may now belong to another node's handoff.
            progress.slots = self.ownership.released_under(&progress.slots, progress.handoff.term);
            progress.is_unavailable = false;
            for leftover in progress.leftovers.extract_if(.., is_due).collect::<Vec<_>>() {
                self.push_group(&leftover.group, slice::from_mut(&mut progress)).await;
            }
            self.allow_return_if_pushed(&progress);
        }
        // The values of a group with copies stay here until their next owner has them.
        progress.leftovers.retain(|leftover| leftover.state != LeftoverState::Sealed);
        if self.ownership.handoff_len_max() > 0 {
            for leftover in &progress.leftovers {
                leftover.log(&progress);
            }
        }
        let is_at_risk = |group: &Group| !group.is_reproducible() && group.copies().is_none();
        if progress.started_at.elapsed() >= HANDOFF_TIME && self.groups.all().iter().any(is_at_risk) {
            tracing::error!(
                to = %Excerpt(&progress.handoff.to),
                "a handoff took longer than {HANDOFF_TIME:?}, so values without an origin may be lost: add nodes"
            );
        }
        for group in self.groups.keeping_copies() {
            if let Some(copies) = group.copies() {
                let _in_time = timeout(HANDOFF_TIME, copies.wait_until_sealed(&progress.slots)).await;
            }
        }
        self.end(progress.handoff, progress.leftovers.is_empty()).await;
    }

    /// Lets the slots come back to this node, unless that would drop values that the claimer is about to get.
    fn allow_return_if_pushed(&self, progress: &HandoffProgress) {
        let is_awaited = |leftover: &Leftover| leftover.state == LeftoverState::Awaited && !leftover.group.has_origin();
        let is_sealed = |group: &Group| group.copies().is_none_or(|copies| copies.has_sealed(&progress.slots));
        if !progress.leftovers.iter().any(is_awaited) && self.groups.all().iter().all(is_sealed) {
            self.ownership.claims().allow_return(&progress.slots, progress.handoff.term, self.cluster.now());
        }
    }

    /// Pushes a group's entries, and adds a leftover to each handoff that did not get all of its own.
    async fn push_group(&self, group: &Group, handoffs: &mut [HandoffProgress]) {
        let mut pushes = Vec::new();
        for progress in handoffs {
            if progress.needs_push(group).await {
                pushes.push(GroupPush::new(group, progress));
            }
        }
        if pushes.is_empty() {
            return;
        }
        let slots = pushes.iter().fold(SlotSet::default(), |all, push| all.union(&push.progress.slots));
        let sender = group.handoff().sender();
        for mut scan in sender.scans(self.ownership.handoff_len_max()) {
            // The last scan sees again whatever an earlier one has left.
            for push in &mut pushes {
                push.leftover.count = 0;
            }
            while !scan.is_at_end() {
                for entry in sender.next_entries(&mut scan, &slots) {
                    let slot = entry.hit.meta().slot;
                    if let Some(push) = pushes.iter_mut().find(|push| push.progress.slots.contains(slot)) {
                        push.add(entry).await;
                    }
                }
                yield_now().await;
            }
            for push in &mut pushes {
                push.flush().await;
            }
        }
        for push in pushes.into_iter().filter(|push| push.leftover.count > 0) {
            push.progress.leftovers.push(push.leftover);
        }
    }

    /// Tells the new owner that no more entries are coming, so it is free to pass the slots on.
    async fn end(&self, Handoff { to, term, slots, .. }: Handoff, has_pushed_all: bool) {
        if self.groups.any_lacks_origin() {
            // The slots' earlier owner may still be sending entries, which this node forwards.
            self.receiver.wait_for_entries(&self.ownership.released_under(&slots, term), RELAY_SILENCE_MAX).await;
        }
        let is_complete = has_pushed_all
            && self.ownership.released_under(&slots, term) == slots
            && slots.iter().all(|slot| !self.ownership.phases.is_warming(slot));
        self.ownership.claims().allow_return(&slots, term, self.cluster.now());
        self.ownership.claims().end_push(&slots, term);
        for _ in 0..END_TRIES_MAX {
            let call = ControlCall::HandedOver { term, slots: slots.clone(), is_complete };
            match self.cluster.call_peer(&to, call, Instant::now() + PUSH_TIMEOUT / 2).await {
                Ok(_) => return,
                Err(error) => tracing::debug!(%to, %error, "the end of a handoff was not confirmed"),
            }
            if !self.cluster.view().lists(&to) {
                return;
            }
            sleep(PUSH_BACKOFF).await;
        }
    }

    /// Waits until this node has no slots or entries left to pass on, or no peer is left to take them.
    pub(crate) async fn handed_over(&self) {
        let has_others = || has_successor(self.cluster.view().members(), self.cluster.name());
        self.ownership.wait_until(|ownership| !has_others() || !ownership.has_slots_to_hand_over()).await;
    }
}

impl HandoffProgress {
    /// Returns whether the group's entries have to be pushed. With copies, the claimer normally fetches them (K6).
    async fn needs_push(&mut self, group: &Group) -> bool {
        let Some(copies) = group.copies() else { return true };
        match copies.move_method_for(&self.handoff.to).await {
            MoveMethod::Fetched => false,
            MoveMethod::Pushed => {
                copies.void_copies(&self.slots).await;
                true
            }
            MoveMethod::Unknown => {
                let group = group.clone();
                self.leftovers.push(Leftover { group, count: 0, state: LeftoverState::Sealed });
                false
            }
        }
    }
}

impl<'a> GroupPush<'a> {
    fn new(group: &Group, progress: &'a mut HandoffProgress) -> Self {
        let leftover = Leftover { group: group.clone(), count: 0, state: LeftoverState::Final };
        Self { progress, leftover, batch: Vec::new(), batch_len: 0, is_refused: false }
    }

    async fn add(&mut self, entry: OutgoingEntry) {
        if self.batch_len + entry.len() > self.progress.len_left {
            self.leftover.count += 1;
        } else if entry.is_large() {
            self.send(&[entry]).await;
        } else {
            self.batch_len += entry.len();
            self.batch.push(entry);
            if self.batch_len >= PUSH_LEN || self.batch.len() >= PUSH_ENTRIES_MAX {
                self.flush().await;
            }
        }
    }

    async fn flush(&mut self) {
        let batch = take(&mut self.batch);
        self.batch_len = 0;
        if !batch.is_empty() {
            self.send(&batch).await;
        }
    }

    async fn send(&mut self, entries: &[OutgoingEntry]) {
        let Self { progress, leftover, is_refused, .. } = self;
        let sent = if progress.is_unavailable {
            Err(PushFailure::Unavailable)
        } else if *is_refused {
            Err(PushFailure::Refused)
        } else {
            leftover.group.handoff().sender().hand_off(&progress.handoff.to, progress.handoff.term, entries).await
        };
        let Err(failure) = sent else {
            progress.len_left -= entries.iter().map(OutgoingEntry::len).sum::<usize>();
            progress.advanced_at = Instant::now();
            return;
        };
        leftover.count += entries.len();
        match failure {
            PushFailure::TooLarge => {}
            PushFailure::Unavailable => {
                progress.is_unavailable = true;
                leftover.state = LeftoverState::Awaited;
            }
            // A claimer has good reasons to reject entries that it can reload (H2).
            _ if leftover.group.has_origin() => *is_refused = true,
            PushFailure::Refused => {
                *is_refused = true;
                leftover.allow_retry();
            }
            // At first, the likely reason is that the claimer has not seen the release yet.
            PushFailure::Declined if progress.started_at.elapsed() < PUSH_TIMEOUT => {
                leftover.state = LeftoverState::Awaited;
            }
            PushFailure::Declined => leftover.allow_retry(),
        }
    }
}

impl Leftover {
    fn allow_retry(&mut self) {
        if self.state == LeftoverState::Final {
            self.state = LeftoverState::Retryable;
        }
    }

    /// A claimer that has left the view is worth waiting for only if the values would otherwise be lost.
    fn is_worth_retrying(&self, is_claimer_listed: bool) -> bool {
        match self.state {
            LeftoverState::Final => false,
            LeftoverState::Retryable | LeftoverState::Awaited => is_claimer_listed || !self.group.has_origin(),
            LeftoverState::Sealed => is_claimer_listed,
        }
    }

    fn log(&self, progress: &HandoffProgress) {
        let to = Excerpt(&progress.handoff.to);
        let group = self.group.name();
        let count = self.count;
        if self.group.is_reproducible() {
            tracing::info!(%to, %group, count, "some entries were not handed off, and will be loaded again");
        } else if self.state != LeftoverState::Final {
            tracing::error!(
                %to, %group, count,
                "gave up handing values over that have no origin: check that the new owner is reachable and has the group"
            );
        } else {
            tracing::error!(
                %to, %group, count,
                "values that have no origin were not handed off: raise the limit on handoffs (node.handoff), and check \
                 that the new owner allows values of their size"
            );
        }
    }
}
