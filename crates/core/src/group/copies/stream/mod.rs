//! [`CopyStream`]: the owner's side of one copy. It has one message in flight at a time, so the backup sees each key's
//! states in order.

mod announcement;
mod patches;
mod round;

use std::{borrow::Cow, collections::VecDeque, mem::take, sync::Arc, time::Duration};

use tokio::time::Instant;

pub(super) use self::patches::apply_patch;
use self::{
    announcement::Announcement,
    patches::PatchBases,
    round::{CopiedState, PageRound},
};
use super::{
    CopyParts,
    outbox::{ChangedKey, CopyCause},
};
use crate::{
    Key,
    group::{
        cache::LocalCache,
        moves::{
            contents::take_from,
            page::{PAGE_TIMEOUT, PageWriter},
        },
    },
    message::{
        AnnouncedLabel, Call, CopyLabel, CopyReceipt, CopyStart, CopyUpdate, LabelStage, PAGE_ENTRIES_MAX, PAGE_LEN,
        call,
    },
    placement::SlotSet,
};

/// How often an idle copy is confirmed. After any node is lost, a copy is of no use until that has happened twice.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);

/// The delay before a copy that its backup doubts is confirmed again.
const CONFIRM_DELAY: Duration = Duration::from_millis(10);

/// The delay before a message that has failed twice is sent again.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// How long after its first failure a complete copy is kept while its successor fills. Writes wait meanwhile, for about as
/// long as those of the silent node's own keys wait for a failover.
const FAILING_TIME_MAX: Duration = Duration::from_secs(3);

/// How many keys of a page go to fills and removals even if writes wait. Each write to a full cache causes a removal.
const OTHERS_PER_PAGE: usize = PAGE_ENTRIES_MAX / 2;

/// How long after a backup has had no room for some values they are all sent again. A full cluster often lacks room
/// only while slots move, so the delay starts short and doubles.
const REFILL_DELAY_MIN: Duration = Duration::from_secs(2);
const REFILL_DELAY_MAX: Duration = Duration::from_secs(60);

/// The [`CopyUpdate::seen_clock`] of an update that does not vouch for its copy. It is earlier than any receipt.
const NO_SEEN_CLOCK: u64 = 0;

/// What the writes of a stream's slots rely on (K5).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum StreamRole {
    /// They wait for another stream, and this one follows at its own pace.
    Staged,
    /// They wait for this stream, which first has to send the changes that it has missed.
    CatchingUp,
    /// They wait for this stream.
    Current,
}

/// How many of the slots' values the backup has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FillState {
    /// The store has to be searched for their keys.
    Unscanned,
    Scanning,
    /// All keys have been queued.
    Sending,
    Filled,
    /// The backup has lacked room, and all values are sent again at this time.
    HasGaps(Instant),
}

/// The message whose receipt a stream waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MessageInFlight {
    Ordinary,
    /// It has the last values that the copy lacks.
    LastOfFill,
}

/// What an owner's updates say about the owner itself (K3).
#[derive(Clone, Copy)]
pub(super) struct OwnerStanding {
    pub(super) stays_outside_zone: bool,
    pub(super) is_cut_off: bool,
}

pub(super) struct CopyStream {
    pub(super) label: CopyLabel,
    /// `None` if no member can hold the copy. Writes are then acknowledged without one.
    pub(super) backup: Option<Arc<str>>,
    pub(super) role: StreamRole,
    pub(super) slots: SlotSet,
    /// The slots for which a member knows a later copy or owner.
    pub(super) refused: SlotSet,
    pub(super) announcement: Announcement,
    /// How many messages have failed since the last confirmation.
    pub(super) failures: u32,
    /// When the first of those failed.
    failing_since: Instant,
    /// How the copy begins, until the backup has confirmed that.
    start: Option<CopyStart>,
    fill: FillState,
    unsent: StreamUpdate,
    /// What the backup has not confirmed yet, including the later pages of a round.
    sent: StreamUpdate,
    in_flight: Option<MessageInFlight>,
    round: PageRound,
    pub(super) bases: PatchBases,
    /// The keys that the next update reports as read.
    pub(super) read_keys: Vec<Key>,
    /// Whether the backup has had the values since before this node owned them.
    pub(super) is_continued: bool,
    /// How many of the unsent keys have [`CopyCause::Fill`].
    unsent_fills: usize,
    /// How many of the unsent fills and removals have to be sent before the copy is full, or has caught up.
    backlog: usize,
    /// Whether large fills have left no room for a write in the last page.
    has_skipped_writes: bool,
    /// The number of the last update.
    number: u64,
    /// The last receipt, without its refused slots.
    receipt: CopyReceipt,
    /// How many slots the backup has last named as refused. It names them again only if there are more.
    refused_count: u32,
    refill_delay: Duration,
    /// When to send a message even if no key has changed. After a failure, none is sent earlier.
    due_at: Instant,
}

/// What the backup has to be told.
#[derive(Default)]
struct StreamUpdate {
    writes: VecDeque<ChangedKey>,
    others: VecDeque<ChangedKey>,
    /// The keys of joint commits, which must all be in the next round.
    joint: Vec<ChangedKey>,
    /// The slots that have left the stream, and whose values the backup is to keep.
    frozen: SlotSet,
}

impl StreamUpdate {
    fn keys(&self) -> impl Iterator<Item = &ChangedKey> {
        self.writes.iter().chain(&self.others).chain(&self.joint)
    }
}

impl CopyStream {
    pub(super) fn new(
        label: CopyLabel,
        backup: Option<Arc<str>>,
        slots: SlotSet,
        start: CopyStart,
        min_members: usize,
    ) -> Self {
        let is_continued = matches!(start, CopyStart::Continued(_));
        let has_values = backup.is_none() || is_continued || start == CopyStart::Merged;
        Self {
            label,
            role: if start == CopyStart::Staged { StreamRole::Staged } else { StreamRole::Current },
            start: backup.is_some().then_some(start),
            announcement: Announcement::new(min_members, backup.is_some()),
            backup,
            slots,
            refused: SlotSet::default(),
            failures: 0,
            failing_since: Instant::now(),
            fill: if has_values { FillState::Filled } else { FillState::Unscanned },
            unsent: StreamUpdate::default(),
            sent: StreamUpdate::default(),
            in_flight: None,
            round: PageRound::default(),
            bases: PatchBases::default(),
            read_keys: Vec::new(),
            is_continued,
            unsent_fills: 0,
            backlog: 0,
            has_skipped_writes: false,
            number: 0,
            receipt: CopyReceipt::default(),
            refused_count: 0,
            refill_delay: REFILL_DELAY_MIN,
            due_at: Instant::now(),
        }
    }

    pub(super) fn push(&mut self, changed: ChangedKey) {
        match changed.cause {
            // Dropping the write makes it try again.
            CopyCause::Write(ref write) if self.refused.contains(write.slot) => {}
            CopyCause::Write(write) if self.backup.is_none() => self.announcement.confirm_once_recorded(write),
            _ if self.backup.is_none() => {}
            CopyCause::Write(_) => self.unsent.writes.push_back(changed),
            CopyCause::Fill => {
                self.unsent_fills += 1;
                self.unsent.others.push_back(changed);
            }
            CopyCause::Removal => self.unsent.others.push_back(changed),
        }
    }

    pub(super) fn push_joint(&mut self, key: Key) {
        if self.backup.is_some() {
            self.unsent.joint.push(ChangedKey { key, cause: CopyCause::Fill });
        }
    }

    /// Takes `slots` out of the stream. The backup is told with the next message, which would otherwise vouch for them.
    /// Their waiting writes try again.
    pub(super) fn give_up(&mut self, slots: &SlotSet) {
        let given_up = take_from(&mut self.slots, slots);
        if given_up.is_empty() {
            return;
        }
        self.unsent.frozen.insert_all(&given_up);
        self.unsent.writes.retain(|changed| !changed.is_write_in(&given_up));
    }

    /// Returns the slots for which this is the latest copy, as far as this node knows.
    pub(super) fn accepted(&self) -> Cow<'_, SlotSet> {
        if self.refused.is_empty() {
            Cow::Borrowed(&self.slots)
        } else {
            Cow::Owned(self.slots.difference(&self.refused))
        }
    }

    pub(super) fn is_known_to(&self, member: &Arc<str>) -> bool {
        let has_arrived = self.announcement.stage() != LabelStage::Arriving;
        self.backup.as_ref() == Some(member) || (has_arrived && self.announcement.has_told(member))
    }

    pub(super) fn announced_label(&self) -> AnnouncedLabel {
        AnnouncedLabel { label: self.label, slots: self.accepted().into_owned(), stage: self.announcement.stage() }
    }

    /// Returns whether writes wait for a quorum to record the label, and `member` would add to that quorum.
    pub(super) fn needs_recorder(&self, member: &Arc<str>) -> bool {
        self.announcement.needs_recorder(member) && self.backup.as_ref() != Some(member)
    }

    pub(super) fn add_recorder(&mut self, member: &Arc<str>) {
        if self.needs_recorder(member) {
            let accepted = self.accepted().into_owned();
            self.announcement.add_recorder(member, &accepted);
        }
    }

    /// Returns about how many keys wait to be sent. The keys of joint commits are queued as writes too.
    pub(super) fn queued(&self) -> usize {
        self.unsent.writes.len().max(self.unsent.joint.len()) + self.unsent.others.len()
    }

    /// Returns the slots with a change that the backup has not confirmed.
    pub(super) fn unconfirmed(&self, cache: &LocalCache) -> SlotSet {
        let keys = self.unsent.keys().chain(self.sent.keys());
        keys.map(|changed| cache.slot_of(&changed.key)).collect()
    }

    pub(super) fn due_at(&self) -> Option<Instant> {
        let can_send = self.backup.is_some() && self.in_flight.is_none();
        can_send.then_some(self.due_at)
    }

    /// Confirms the copy at once, because a node has left.
    pub(super) fn distrust(&mut self) {
        self.receipt.is_trusted = false;
        self.due_at = Instant::now();
    }

    /// Returns whether the backup has yet to accept a copy that does not continue one which it holds.
    pub(super) fn waits_to_begin_empty(&self) -> bool {
        matches!(self.start, Some(CopyStart::Empty | CopyStart::Staged))
    }

    /// Returns whether the backup has made this the latest copy, so that it can confirm writes.
    pub(super) fn is_open(&self) -> bool {
        self.role == StreamRole::Current && self.start.is_none()
    }

    /// Returns whether the backup has all values, or only has to be told that it has.
    pub(super) fn is_filled(&self) -> bool {
        self.backup.is_some() && self.fill == FillState::Filled
    }

    /// Returns whether the backup has all values, and would offer them.
    pub(super) fn is_complete(&self) -> bool {
        self.is_open() && self.is_filled() && self.receipt.is_trusted && self.unsent_fills == 0 && self.failures == 0
    }

    /// Returns whether the backup has every acknowledged write, and may only be standing still.
    pub(super) fn is_worth_waiting_for(&self) -> bool {
        let has_writes = !self.unsent.writes.is_empty() || !self.sent.writes.is_empty();
        let is_overdue = has_writes && self.failures > 0 && self.failing_since.elapsed() >= FAILING_TIME_MAX;
        self.is_open() && self.is_filled() && !is_overdue
    }

    pub(super) fn is_backup_full(&self) -> bool {
        self.receipt.is_full
    }

    pub(super) fn can_complete(&self) -> bool {
        self.backup.is_some() && !matches!(self.fill, FillState::HasGaps(_))
    }

    /// Returns whether a new owner can go on with this copy.
    pub(super) fn can_be_continued(&self) -> bool {
        self.is_open() && self.is_filled() && self.failures == 0
    }

    pub(super) fn needs_scan(&self) -> bool {
        self.fill == FillState::Unscanned
    }

    pub(super) fn begin_scan(&mut self) {
        self.fill = FillState::Scanning;
    }

    /// Ends a scan, which does not count if the backup has lacked room meanwhile.
    pub(super) fn end_scan(&mut self) {
        if self.fill == FillState::Scanning {
            self.fill = FillState::Sending;
            self.backlog = self.unsent.others.len();
        }
    }

    /// Makes writes wait for this staged stream, behind the changes that it has queued so far.
    pub(super) fn promote(&mut self) {
        self.role = StreamRole::CatchingUp;
        self.backlog = self.unsent.others.len();
    }

    /// Returns whether this staged copy lacks at most a page of changes.
    pub(super) fn has_nearly_caught_up(&self) -> bool {
        // The last keys of a fill can be many pages of large values, and the old copy must stay current meanwhile.
        self.start.is_none() && self.is_filled() && self.failures == 0 && self.queued() <= PAGE_ENTRIES_MAX
    }

    /// Returns the next message and its timeout, if one is due. The keys' states are read now.
    pub(super) fn next_message(
        &mut self,
        parts: &CopyParts,
        standing: OwnerStanding,
        now: Instant,
    ) -> Option<(Call<CopyReceipt>, Duration)> {
        if !self.is_due(now) {
            return None;
        }
        self.in_flight = Some(MessageInFlight::Ordinary);
        let has_caught_up = self.backlog == 0 && self.fill != FillState::Sending && !self.is_in_round();
        if self.role == StreamRole::CatchingUp && has_caught_up {
            self.role = StreamRole::Current;
            self.start = Some(CopyStart::Continued(self.label.id));
        }
        if let Some(start) = self.start {
            let begin = call::begin_copy(parts.cache.peer_name().clone(), self.label, self.slots.clone(), start);
            return Some((begin, PAGE_TIMEOUT));
        }
        let (update, timeout) = self.next_update(parts, standing, now);
        Some((call::update_copy(parts.cache.peer_name().clone(), update), timeout))
    }

    fn is_due(&self, now: Instant) -> bool {
        let Some(due_at) = self.due_at() else { return false };
        let has_keys = self.is_in_round() || self.queued() > 0 || !self.read_keys.is_empty();
        let is_opening = self.start.is_some() || self.role == StreamRole::CatchingUp;
        let has_news = has_keys || is_opening || self.fill == FillState::Sending;
        let may_send_early = has_news && self.failures == 0;
        may_send_early || due_at <= now
    }

    /// Returns whether a round has pages left to send.
    fn is_in_round(&self) -> bool {
        !self.round.states.is_empty()
    }

    fn next_update(&mut self, parts: &CopyParts, standing: OwnerStanding, now: Instant) -> (CopyUpdate, Duration) {
        let is_later_page = self.is_in_round();
        self.bases.tidy(&parts.cache, now);
        let mut writer = PageWriter::new(&parts.cache);
        if is_later_page {
            self.continue_round(&mut writer);
        } else if self.unsent.joint.is_empty() {
            self.fill_page(&mut writer, parts);
        } else {
            self.begin_round(parts);
            self.continue_round(&mut writer);
        }
        let has_more = self.is_in_round();
        // The backup learns of slots that have left only at the start of a round, or it would skip writes that it then
        // confirms. So the later pages must not vouch for the copy.
        let vouches_for_copy = !is_later_page && !standing.is_cut_off;
        if !is_later_page {
            self.sent.frozen = take(&mut self.unsent.frozen);
        }
        self.number += 1;
        let has_sent_all_keys = self.fill == FillState::Sending && self.backlog == 0 && !has_more;
        // The page has skipped the keys of any slot that has just been parked or purged.
        let ends_fill = has_sent_all_keys && parts.has_all(self);
        if ends_fill {
            self.in_flight = Some(MessageInFlight::LastOfFill);
        }
        let timeout = writer.timeout();
        let update = CopyUpdate {
            label: self.label,
            number: self.number,
            seen_clock: if vouches_for_copy { self.receipt.clock } else { NO_SEEN_CLOCK },
            refused_count: self.refused_count,
            frozen: self.sent.frozen.clone(),
            is_partial: self.fill != FillState::Filled && !ends_fill,
            stays_outside_zone: standing.stays_outside_zone,
            earlier_pages: self.round.sent_pages,
            has_more,
            page: writer.page,
            read_keys: take(&mut self.read_keys),
        };
        self.round.sent_pages = if has_more { self.round.sent_pages + 1 } else { 0 };
        (update, timeout)
    }

    /// Reads the keys of all joint commits and waiting writes, and about half a page of others.
    fn begin_round(&mut self, parts: &CopyParts) {
        self.sent.joint = take(&mut self.unsent.joint);
        if self.role == StreamRole::Current {
            self.sent.writes = take(&mut self.unsent.writes);
        }
        for changed in self.sent.keys() {
            self.round.add(parts, changed);
        }
        let count_max = self.round.states.len() + OTHERS_PER_PAGE.max(self.round.states.len());
        let mut others_len = 0;
        while self.round.states.len() < count_max
            && others_len < PAGE_LEN / 2
            && let Some(changed) = self.unsent.others.pop_front()
        {
            if changed.is_fill() {
                self.unsent_fills -= 1;
            }
            let len = self.round.add(parts, &changed);
            let travels_as_patch = self.bases.has(&changed.key);
            if !travels_as_patch {
                others_len += len;
            }
            self.sent.others.push_back(changed);
        }
        self.backlog = self.backlog.saturating_sub(self.sent.others.len());
        self.round.drop_purged_slots(parts);
    }

    fn continue_round(&mut self, writer: &mut PageWriter<'_>) {
        while !writer.is_full()
            && let Some((key, state)) = self.round.states.pop_first()
        {
            state.write(&key, writer, &mut self.bases);
        }
    }

    /// Adds the next queued keys to a page.
    fn fill_page(&mut self, writer: &mut PageWriter<'_>, parts: &CopyParts) {
        let sent = &mut self.sent;
        let mut others_first = if self.has_skipped_writes { 0 } else { OTHERS_PER_PAGE };
        let may_send_writes = self.role == StreamRole::Current;
        while !writer.is_full() {
            let has_writes = may_send_writes && !self.unsent.writes.is_empty();
            let prefers_other = others_first > 0 && !writer.is_half_full() && !self.unsent.others.is_empty();
            let (from, to) = if has_writes && !prefers_other {
                (&mut self.unsent.writes, &mut sent.writes)
            } else {
                others_first = others_first.saturating_sub(1);
                (&mut self.unsent.others, &mut sent.others)
            };
            let Some(changed) = from.pop_front() else { break };
            if changed.is_fill() {
                self.unsent_fills -= 1;
            }
            // A busy counter needs only its latest value.
            let repeats_last_key = to.back().is_some_and(|last| last.key == changed.key);
            if !repeats_last_key && let Some(state) = CopiedState::read(parts, &changed) {
                state.write(&changed.key, writer, &mut self.bases);
            }
            to.push_back(changed);
        }
        self.backlog = self.backlog.saturating_sub(sent.others.len());
        self.has_skipped_writes = may_send_writes && sent.writes.is_empty() && !self.unsent.writes.is_empty();
    }

    /// Ends the message in flight. The writes of refused slots are dropped, so that they ask who owns the slot.
    pub(super) fn confirm(&mut self, mut receipt: CopyReceipt, is_cut_off: impl FnOnce() -> bool) {
        if !receipt.unpatched.is_empty() {
            receipt.unpatched.iter().for_each(|key| self.bases.forget(key));
            return self.requeue();
        }
        let refused = take(&mut receipt.refused);
        if !refused.is_empty() {
            self.refused.insert_all(&refused);
            self.refused_count = refused.len() as u32;
        }
        let confirmed = self.in_flight.take();
        if self.is_in_round() {
            self.due_at = Instant::now();
            return;
        }
        self.bases.confirm();
        for changed in take(&mut self.sent).writes {
            if let CopyCause::Write(write) = changed.cause
                && !self.refused.contains(write.slot)
            {
                self.announcement.confirm_once_recorded(write);
            }
        }
        if self.start.is_some() {
            self.start = None;
            // The receipt of a beginning has no count of gaps.
            receipt.gap_count = self.receipt.gap_count;
        }
        let has_new_gaps = receipt.gap_count > self.receipt.gap_count;
        self.update_fill(confirmed, has_new_gaps);
        // The next message shows the backup that this node has relied on the copy since the receipt.
        let is_urgent = !receipt.is_trusted && !self.accepted().is_empty() && !is_cut_off();
        let delay = if is_urgent { CONFIRM_DELAY } else { HEARTBEAT_INTERVAL };
        self.due_at = Instant::now() + delay;
        self.receipt = receipt;
        self.failures = 0;
    }

    fn update_fill(&mut self, confirmed: Option<MessageInFlight>, has_new_gaps: bool) {
        let is_finished = confirmed == Some(MessageInFlight::LastOfFill);
        let now = Instant::now();
        match self.fill {
            FillState::HasGaps(refill_at) if refill_at <= now => {
                self.fill = FillState::Unscanned;
                self.refill_delay = (2 * self.refill_delay).min(REFILL_DELAY_MAX);
            }
            FillState::HasGaps(_) => {}
            _ if has_new_gaps => self.fill = FillState::HasGaps(now + self.refill_delay),
            FillState::Sending if is_finished => self.fill = FillState::Filled,
            FillState::Unscanned | FillState::Scanning | FillState::Sending | FillState::Filled => {}
        }
    }

    /// Takes over what an `earlier` stream to the same backup has yet to send.
    pub(super) fn absorb(&mut self, mut earlier: Self) {
        earlier.requeue();
        let StreamUpdate { writes, others, joint, .. } = earlier.unsent;
        self.unsent.writes.extend(writes);
        self.unsent.others.extend(others);
        self.unsent.joint.extend(joint);
        self.unsent_fills += earlier.unsent_fills;
        self.receipt.gap_count += earlier.receipt.gap_count;
        self.bases.absorb(earlier.bases);
        self.announcement.note_key(!self.unsent.writes.is_empty());
    }

    /// Queues the changes of the message in flight again, with those of its whole round.
    fn requeue(&mut self) {
        let StreamUpdate { writes, others, joint, frozen } = take(&mut self.sent);
        self.in_flight = None;
        self.round = PageRound::default();
        self.bases.discard_in_flight();
        self.unsent.joint.extend(joint);
        for changed in writes.into_iter().rev() {
            if changed.is_write_in(&self.slots) {
                self.unsent.writes.push_front(changed);
            }
        }
        self.backlog += others.len();
        for changed in others.into_iter().rev() {
            if changed.is_fill() {
                self.unsent_fills += 1;
            }
            self.unsent.others.push_front(changed);
        }
        self.unsent.frozen.insert_all(&frozen);
    }

    pub(super) fn fail(&mut self) {
        self.requeue();
        if self.failures == 0 {
            self.failing_since = Instant::now();
        }
        self.failures += 1;
        let delay = if self.failures == 1 { Duration::ZERO } else { RETRY_BACKOFF };
        self.due_at = Instant::now() + delay;
    }
}
