//! Pushes the cached entries of released slots to their new owner, hottest first (H1).

use std::{collections::HashSet, future::ready, sync::Arc, time::Duration};

use futures_util::{StreamExt, future::join_all, stream};
use tokio::time::{Instant, sleep, timeout};

use super::Releaser;
use crate::{
    Excerpt, Group, Key, Moment,
    cluster::Cluster,
    group::HandoffItem,
    message::{PUSH_ENTRIES_MAX, PUSH_LEN, PUSH_TIMEOUT, PeerError, PushedEntry, SlotCall, SlotReply},
    ownership::{CONFIRM_WAIT, Handoff, SlotOwnership},
    placement::{SLOT_COUNT, Slot},
    stats::Direction,
};

/// How long pushes are retried for a group without an origin. With typical membership leases, a node that is paused for
/// longer gets removed. This is a third of the handoff window.
const PUSH_RETRY_PERIOD: Duration = Duration::from_secs(10);

/// The delay between push retries. The claimer may not have seen the release yet, or may be briefly unavailable.
const PUSH_BACKOFF: Duration = Duration::from_millis(500);

/// How long a node that has passed its slots on waits for entries that are still on their way to it. The message that
/// ends a handoff can get lost.
const RELAY_WAIT: Duration = Duration::from_secs(1);

/// How many large values a claimer pulls concurrently.
const PULL_CONCURRENCY_MAX: usize = 4;

/// How many entries are scanned before yielding to other tasks.
const SCAN_BATCH_MAX: usize = 512;

/// Buffers and sends the entries of one handoff.
struct PushBuffer {
    handoff: Handoff,
    entries: Vec<PushedEntry>,
    len: usize,
    /// The keys and sizes of values that are too large to push.
    large: Vec<(Group, Key, usize)>,
    /// When the oldest buffered entry was read from the store.
    since: Moment,
    /// The remaining byte budget.
    len_left: usize,
    /// Whether the claimer is unreachable or the budget is used up.
    is_closed: bool,
    /// Whether the claimer accepts no more entries of the current group.
    is_refused: bool,
    /// Whether an entry of a group without an origin failed to arrive.
    needs_retry: bool,
}

/// The entries of groups without an origin that the first pass of a handoff did not deliver.
pub(crate) struct HandoffRemainder {
    handoff: Handoff,
    /// The keys of values that are too large to push.
    large: Vec<(Group, Key)>,
    /// Whether a push failed and must be repeated.
    needs_retry: bool,
}

impl Releaser {
    /// Pushes the entries of all `handoffs` in one scan of each store. Returns the unfinished ones, to be
    /// [completed](Self::deliver_remaining_entries) without delaying later handoffs.
    pub(crate) async fn push(self: Arc<Self>, handoffs: Vec<Handoff>) -> Vec<HandoffRemainder> {
        let remainders = self.push_groups(handoffs, |_| true).await;
        let (remaining, done): (Vec<HandoffRemainder>, Vec<HandoffRemainder>) =
            remainders.into_iter().partition(|remaining| remaining.needs_retry || !remaining.large.is_empty());
        join_all(done.into_iter().map(|done| self.send_handoff_end(done.handoff))).await;
        remaining
    }

    /// Tells the new owner that no more entries are coming, so it is free to pass the slots on.
    async fn send_handoff_end(&self, Handoff { to, term, slots, .. }: Handoff) {
        self.ownership.end_push(&slots, term);
        if let Err(error) =
            self.cluster.call_peer(&to, SlotCall::HandedOver { term, slots }, Instant::now() + CONFIRM_WAIT).await
        {
            // The new owner stops waiting for entries after `HANDOFF_HOLD_MAX` anyway.
            tracing::debug!(%to, %error, "the end of a handoff was not confirmed");
        }
    }

    /// Finishes a handoff for groups without an origin: has the claimer pull large values and retries failed pushes,
    /// for a limited time. The claimer may be paused or may not have seen the release yet.
    pub(crate) async fn deliver_remaining_entries(
        self: Arc<Self>,
        HandoffRemainder { mut handoff, mut large, mut needs_retry }: HandoffRemainder,
    ) {
        let deadline = Instant::now() + PUSH_RETRY_PERIOD;
        loop {
            if needs_retry {
                sleep(PUSH_BACKOFF).await;
                // If the claimer gave up, a slot may now belong to another node's handoff.
                handoff.slots = handoff
                    .slots
                    .iter()
                    .filter(|slot| self.ownership.was_released_under(*slot, handoff.term))
                    .collect();
                let Some(remaining) = self.push_groups(vec![handoff], |group| !group.has_origin()).await.pop() else {
                    return;
                };
                (handoff, needs_retry) = (remaining.handoff, remaining.needs_retry);
            }
            let to = &handoff.to;
            let fetch = async |(group, key): (Group, Key)| {
                (!group.handoff().make_owner_pull_value(to, &key).await).then_some((group, key))
            };
            large =
                stream::iter(large).map(fetch).buffer_unordered(PULL_CONCURRENCY_MAX).filter_map(ready).collect().await;
            let is_delivered = large.is_empty() && !needs_retry;
            if is_delivered || Instant::now() >= deadline {
                if !is_delivered {
                    tracing::warn!(
                        to = %Excerpt(&to),
                        "gave up handing values over, so groups without a loader may lose some: check that the new owner is \
                         reachable and has opened all groups"
                    );
                }
                return self.send_handoff_end(handoff).await;
            }
            if !needs_retry {
                sleep(PUSH_BACKOFF).await;
            }
        }
    }

    /// Pushes the entries of the groups that match `filter`, and returns the remainder of each handoff.
    async fn push_groups(&self, handoffs: Vec<Handoff>, filter: impl Fn(&Group) -> bool) -> Vec<HandoffRemainder> {
        const NONE: usize = usize::MAX;
        let mut buffer_by_slot = vec![NONE; usize::from(SLOT_COUNT)];
        for (index, handoff) in handoffs.iter().enumerate() {
            for slot in handoff.slots.iter() {
                buffer_by_slot[usize::from(slot.number())] = index;
            }
        }
        let len_max = self.ownership.handoff_len_max();
        let buffer = |handoff| PushBuffer {
            handoff,
            entries: Vec::new(),
            len: 0,
            large: Vec::new(),
            since: Moment::default(),
            len_left: len_max,
            is_closed: len_max == 0,
            is_refused: false,
            needs_retry: false,
        };
        let mut buffers: Vec<PushBuffer> = handoffs.into_iter().map(buffer).collect();
        let mut groups = self.groups.all();
        // Groups without an origin cannot reload their entries, so they use the budget first.
        groups.sort_by_key(Group::has_origin);
        for group in groups.iter().filter(|group| filter(group)) {
            let mut cursor = group.handoff().start_scan(len_max);
            let mut more = true;
            while more {
                let mut full = HashSet::new();
                let is_wanted = |slot: Slot| buffer_by_slot[usize::from(slot.number())] != NONE;
                more = group.handoff().scan(&mut cursor, SCAN_BATCH_MAX, is_wanted, |slot, entry| {
                    let index = buffer_by_slot[usize::from(slot.number())];
                    let buffer = &mut buffers[index];
                    if buffer.entries.is_empty() {
                        buffer.since = self.cluster.now();
                    }
                    match entry {
                        HandoffItem::Entry(entry) => {
                            buffer.len +=
                                entry.key.as_bytes().len() + entry.value.as_ref().map_or(0, |value| value.len());
                            buffer.entries.push(entry);
                        }
                        HandoffItem::Large(key, len) => buffer.large.push((group.clone(), key, len)),
                    }
                    if buffer.len >= PUSH_LEN || buffer.entries.len() >= PUSH_ENTRIES_MAX {
                        full.insert(index);
                    }
                });
                for index in full {
                    buffers[index].send(&self.cluster, group).await;
                }
                tokio::task::yield_now().await;
            }
            join_all(buffers.iter_mut().map(|buffer| buffer.send(&self.cluster, group))).await;
            buffers.iter_mut().for_each(|buffer| buffer.is_refused = false);
        }
        buffers.into_iter().map(PushBuffer::into_remainder).collect()
    }

    /// Waits until this node has no slots or entries left to pass on, or no peer is left to take them.
    pub(crate) async fn handed_over(&self) {
        let has_others = || {
            let view = self.cluster.view();
            view.members().iter().any(|member| member.takes_keys() && member.name != *self.cluster.name())
        };
        let is_done = |ownership: &SlotOwnership| !has_others() || !ownership.has_slots_to_hand_over();
        self.ownership.wait_until(is_done).await;
        let is_relaying =
            |ownership: &SlotOwnership| ownership.is_receiving_from(|name| self.cluster.view().peer(name).is_some());
        if timeout(RELAY_WAIT, self.ownership.wait_until(|ownership| !is_relaying(ownership))).await.is_err() {
            tracing::warn!("a handoff to this node has not ended: groups without an origin may lose its last values");
        }
        // A late view may have brought more slots meanwhile.
        self.ownership.wait_until(is_done).await;
    }
}

impl PushBuffer {
    async fn send(&mut self, cluster: &Cluster, group: &Group) {
        let (mut entries, len) = (std::mem::take(&mut self.entries), std::mem::take(&mut self.len));
        // Deduct the buffering time and the worst-case transit time, so that no entry outlives its ttl.
        let waited = cluster.now().since(self.since);
        entries.retain_mut(|entry| {
            entry.meta.age += waited;
            let remaining = entry.meta.ttl_left.map(|remaining| remaining.checked_sub(waited + PUSH_TIMEOUT));
            entry.meta.ttl_left = remaining.flatten();
            remaining.is_none_or(|remaining| remaining.is_some())
        });
        while !entries.is_empty() && !self.is_closed && !self.is_refused {
            let rest = entries.split_off(entries.len().min(PUSH_ENTRIES_MAX));
            let count = entries.len() as u64;
            let call = SlotCall::Push { term: self.handoff.term, group: group.name().clone(), entries };
            entries = rest;
            match cluster.call_peer(&self.handoff.to, call, Instant::now() + PUSH_TIMEOUT).await {
                Ok(SlotReply::Pushed { wants_more: true }) => group.stats().handoffs.of(Direction::Out).add(count),
                // Part of this batch was rejected, but later batches may be accepted.
                Ok(SlotReply::Pushed { .. }) if !group.has_origin() => self.needs_retry |= self.len_left > 0,
                // The claimer may be about to open the group, or never have it.
                Ok(_) | Err(PeerError::Remote(_)) => self.is_refused = true,
                Err(error) => {
                    tracing::debug!(to = %self.handoff.to, %error, "entries were not handed over");
                    self.is_closed = true;
                }
            }
        }
        // Entries that were skipped after an earlier failure also need a retry.
        let is_stopped = self.is_closed || self.is_refused;
        self.needs_retry |= is_stopped && self.len_left > 0 && !group.has_origin() && len > 0;
        self.len_left = self.len_left.saturating_sub(len);
        self.is_closed |= self.len_left == 0;
    }

    /// Returns the remaining work, including the large values that fit into the unused budget.
    fn into_remainder(mut self) -> HandoffRemainder {
        let mut large = Vec::new();
        for (group, key, len) in self.large {
            if len <= self.len_left {
                self.len_left -= len;
                large.push((group, key));
            }
        }
        HandoffRemainder { handoff: self.handoff, large, needs_retry: self.needs_retry }
    }
}
