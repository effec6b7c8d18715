//! [`CopyStream`]: the owner's side of one copy. It has one message in flight at a time, so the holder sees each key's
//! states in order.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{
    outbox::{ChangedKey, CopyCause},
    page::{PageWriter, page_timeout},
};
use crate::{
    group::cache::LocalCache,
    message::{BackupOp, CopyLabel, CopyReceipt, CopyUpdate, PUSH_ENTRIES_MAX},
    placement::SlotSet,
};

/// How often an idle copy is confirmed. After any node has left, a copy is of no use until that has happened twice.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);

/// The delay before a copy that its holder doubts is confirmed again.
const CONFIRM_DELAY: Duration = Duration::from_millis(10);

/// The delay before a message that has failed twice is sent again.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// How many keys of a page go to fills and removals even if writes wait. Each write to a full cache causes a removal.
const OTHERS_PER_PAGE: usize = PUSH_ENTRIES_MAX / 2;

/// How long after a holder has had no room for some values they are all sent again. A full cluster often lacks room only
/// while slots move, so the delay starts short and doubles.
const REFILL_DELAY_MIN: Duration = Duration::from_secs(2);
const REFILL_DELAY_MAX: Duration = Duration::from_secs(60);

pub(super) struct CopyStream {
    pub(super) label: CopyLabel,
    /// `None` if no member can hold the copy. Writes are then acknowledged without one.
    pub(super) holder: Option<Arc<str>>,
    /// The slots for which this is still the latest copy that this node has begun.
    pub(super) slots: SlotSet,
    /// The slots for which a member knows a later copy or owner.
    pub(super) refused: SlotSet,
    /// The slots that this node has given up, and how many of them the holder has been told of or is being told of.
    ended: SlotSet,
    ended_told: usize,
    ended_in_flight: usize,
    /// Whether the store has been searched for the keys that the copy began without.
    pub(super) is_scanned: bool,
    pub(super) failures: u32,
    writes: VecDeque<ChangedKey>,
    others: VecDeque<ChangedKey>,
    /// How many keys with [`CopyCause::Fill`] are queued or in flight.
    fills: usize,
    in_flight: Option<Vec<ChangedKey>>,
    /// Whether large fills have left no room for a write in the last page.
    has_skipped_writes: bool,
    number: u64,
    /// The holder's last receipt, once it has confirmed the label.
    receipt: Option<CopyReceipt>,
    refused_count: u32,
    /// The holder's count of gaps when the last scan began, and when to scan again if it has risen.
    gaps_before_scan: u64,
    refill_at: Option<Instant>,
    refill_delay: Duration,
    /// When to send a message even if no key has changed. After a failure, none is sent earlier.
    due_at: Instant,
}

impl CopyStream {
    pub(super) fn new(label: CopyLabel, holder: Option<Arc<str>>, slots: SlotSet, refused: SlotSet) -> Self {
        Self {
            label,
            is_scanned: holder.is_none(),
            holder,
            slots,
            refused,
            ended: SlotSet::default(),
            ended_told: 0,
            ended_in_flight: 0,
            failures: 0,
            writes: VecDeque::new(),
            others: VecDeque::new(),
            fills: 0,
            in_flight: None,
            has_skipped_writes: false,
            number: 0,
            receipt: None,
            refused_count: 0,
            gaps_before_scan: 0,
            refill_at: None,
            refill_delay: REFILL_DELAY_MIN,
            due_at: Instant::now(),
        }
    }

    pub(super) fn push(&mut self, changed: ChangedKey) {
        match changed.cause {
            CopyCause::Write(ref write) if self.refused.contains(write.slot) => {}
            CopyCause::Write(write) if self.holder.is_none() => write.confirm(),
            _ if self.holder.is_none() => {}
            CopyCause::Write(_) => self.writes.push_back(changed),
            CopyCause::Fill | CopyCause::Removal => {
                self.fills += usize::from(matches!(changed.cause, CopyCause::Fill));
                self.others.push_back(changed);
            }
        }
    }

    /// Ends the copy of the slots that this node no longer holds. Its messages would otherwise keep vouching for them.
    pub(super) fn keep_only(&mut self, held: &SlotSet) {
        let ended = self.slots.difference(held);
        if !ended.is_empty() {
            (self.ended, self.refused) = (self.ended.union(&ended), self.refused.union(&ended));
        }
    }

    pub(super) fn queued(&self) -> usize {
        self.writes.len() + self.others.len()
    }

    pub(super) fn has_writes(&self) -> bool {
        let is_write = |changed: &ChangedKey| matches!(changed.cause, CopyCause::Write(_));
        !self.writes.is_empty() || self.in_flight.iter().flatten().any(is_write)
    }

    /// Takes the queued writes, whose slots may have got another copy.
    pub(super) fn take_writes(&mut self) -> VecDeque<ChangedKey> {
        std::mem::take(&mut self.writes)
    }

    pub(super) fn due_at(&self) -> Option<Instant> {
        (self.holder.is_some() && self.in_flight.is_none()).then_some(self.due_at)
    }

    /// Confirms the copy at once, because a node has left.
    pub(super) fn distrust(&mut self) {
        if let Some(receipt) = &mut self.receipt {
            (receipt.is_trusted, self.due_at) = (false, Instant::now());
        }
    }

    /// Returns whether the holder has all values, and would offer them.
    pub(super) fn is_complete(&self) -> bool {
        let is_sound = self.receipt.as_ref().is_some_and(|receipt| receipt.is_trusted) && self.can_complete();
        is_sound && self.is_scanned && self.fills == 0 && self.failures == 0
    }

    pub(super) fn can_complete(&self) -> bool {
        self.holder.is_some() && self.refill_at.is_none()
    }

    /// Returns the next message and its timeout, if one is due. The keys' states are read now.
    pub(super) fn next_message(&mut self, cache: &LocalCache, now: Instant) -> Option<(BackupOp, Duration)> {
        let has_work = self.queued() > 0 && self.failures == 0;
        self.due_at().filter(|due_at| has_work || *due_at <= now)?;
        let (label, sent) = (self.label, self.in_flight.insert(Vec::new()));
        let Some(receipt) = &self.receipt else {
            return Some((BackupOp::Begin { label, slots: self.slots.clone(), is_holder: true }, page_timeout(0)));
        };
        let mut writer = PageWriter::new(cache, cache.store());
        let mut others_first = if self.has_skipped_writes { 0 } else { self.others.len().min(OTHERS_PER_PAGE) };
        let waiting_writes = self.writes.len();
        while !writer.is_full() {
            let is_other = others_first > 0 && !writer.is_half_full() || self.writes.is_empty();
            others_first = others_first.saturating_sub(1);
            let Some(changed) = if is_other { &mut self.others } else { &mut self.writes }.pop_front() else { break };
            // A busy counter needs only its latest value.
            if sent.last().is_none_or(|last| last.key != changed.key) {
                writer.add(&changed.key);
            }
            sent.push(changed);
        }
        self.has_skipped_writes = waiting_writes > 0 && self.writes.len() == waiting_writes;
        self.number += 1;
        let (number, seen_clock, refused_count) = (self.number, receipt.clock, self.refused_count);
        self.ended_in_flight = self.ended.len();
        let ended = if self.ended_told < self.ended.len() { self.ended.clone() } else { SlotSet::default() };
        let update = CopyUpdate { label, number, seen_clock, refused_count, ended, page: writer.page };
        Some((BackupOp::Update(update), page_timeout(writer.large_len)))
    }

    /// Ends the message in flight. The writes of refused slots are dropped, so that they ask who owns the slot.
    pub(super) fn confirm(&mut self, mut receipt: CopyReceipt) {
        let refused = std::mem::take(&mut receipt.refused);
        if !refused.is_empty() {
            (self.refused, self.refused_count) = (self.refused.union(&refused), refused.len() as u32);
        }
        for ChangedKey { cause, .. } in self.in_flight.take().into_iter().flatten() {
            match cause {
                CopyCause::Write(write) if !self.refused.contains(write.slot) => write.confirm(),
                CopyCause::Fill => self.fills -= 1,
                CopyCause::Write(_) | CopyCause::Removal => {}
            }
        }
        self.ended_told = self.ended_in_flight;
        if receipt.gap_count > self.gaps_before_scan
            && *self.refill_at.get_or_insert_with(|| Instant::now() + self.refill_delay) <= Instant::now()
        {
            (self.gaps_before_scan, self.refill_at, self.is_scanned) = (receipt.gap_count, None, false);
            self.refill_delay = (2 * self.refill_delay).min(REFILL_DELAY_MAX);
        }
        // The next message shows the holder that this node has relied on the copy since the receipt.
        let is_urgent = !receipt.is_trusted && self.slots != self.refused.intersection(&self.slots);
        self.due_at = Instant::now() + if is_urgent { CONFIRM_DELAY } else { HEARTBEAT_INTERVAL };
        (self.receipt, self.failures) = (Some(receipt), 0);
    }

    /// Queues the keys of the message in flight again.
    pub(super) fn fail(&mut self) {
        for changed in self.in_flight.take().into_iter().flatten().rev() {
            let is_write = matches!(changed.cause, CopyCause::Write(_));
            if is_write { &mut self.writes } else { &mut self.others }.push_front(changed);
        }
        self.failures += 1;
        self.due_at = Instant::now() + if self.failures == 1 { Duration::ZERO } else { RETRY_BACKOFF };
    }
}
