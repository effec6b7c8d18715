//! [`Handoff`]: entries on their way to who claimed their slots, the hottest first (rule H1).

use std::{collections::HashSet, future::ready, sync::Arc, time::Duration};

use futures_util::{StreamExt, future::join_all, stream};
use tokio::time::{Instant, sleep};

use super::message::{PUSH_ENTRIES_MAX, PUSH_LEN, PushedEntry, SlotCall, SlotReply};
use crate::{
    Group, Key, Moment, Node, Version,
    group::HandoffItem,
    peer::PeerError,
    placement::{SLOT_COUNT, Slot, SlotSet},
    stats::Direction,
    store::Hottest,
};

/// The most bytes of keys and values that one handoff pushes, unless [`Node::limit_handoffs`] says otherwise: what a gigabit link
/// carries in ten seconds. What comes after is asked for as it is needed.
pub(crate) const HANDOFF_LEN_MAX: usize = 1 << 30;

/// How long a push may take: who takes it has only to store it.
pub(crate) const PUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// For how long entries are pushed again that nobody else has: longer than a node stands still that is a member all the same, by the leases that
/// nodes mostly have, and a third of the time for which they are taken.
const PUSH_RETRY_PERIOD: Duration = Duration::from_secs(10);

/// The pause before that: whoever claimed them is about to hear of it, or is not there for a while.
const PUSH_BACKOFF: Duration = Duration::from_millis(500);

/// How long the claimer's confirmation is waited for: it takes milliseconds, but it may get lost.
pub(crate) const CONFIRM_WAIT: Duration = Duration::from_millis(200);

/// For how long at most a slot stays with its claimer while entries are arriving that no origin has: a gigabit link carries 200 MB in that time,
/// and writes wait for the next owner meanwhile. A slot that moves on earlier loses the rest if it goes back, or if the node between leaves.
pub(crate) const PINNED_FOR: Duration = Duration::from_secs(2);

/// How many long values a claimer fetches at once.
const PULL_CONCURRENCY_MAX: usize = 4;

/// How many entries are looked at between two turns of everybody else's.
const SCAN_BATCH_MAX: usize = 512;

/// Slots that were released together.
pub(crate) struct Handoff {
    /// Who claimed them.
    pub(crate) to: Arc<str>,
    pub(crate) term: Version,
    pub(crate) slots: SlotSet,
    /// When it begins: once the claimer has confirmed, before which it takes nothing, or as if it had.
    pub(crate) starts_at: Moment,
}

/// What goes to one of those who claimed.
struct PushBuffer {
    handoff: Handoff,
    entries: Vec<PushedEntry>,
    len: usize,
    /// Keys whose values are too long for that, and how long those are.
    large: Vec<(Group, Key, usize)>,
    /// When the first of the entries was taken from the store.
    since: Moment,
    /// What may still go.
    len_left: usize,
    /// The claimer can't be reached, or has had as much as may go.
    is_closed: bool,
    /// It takes nothing more of this group.
    is_refused: bool,
    /// Something did not arrive that nobody else has.
    needs_retry: bool,
}

/// What a push has left of a handoff, and nobody else has.
pub(crate) struct HandoffRemainder {
    handoff: Handoff,
    /// Keys whose values are too long to be pushed.
    large: Vec<(Group, Key)>,
    /// Something did not arrive.
    needs_retry: bool,
}

/// Pushes the entries of slots that were released, to all nodes that claimed them, in one walk through each store. What that leaves is to be
/// [brought](deliver_remainder) while others get theirs.
pub(crate) async fn push(node: Node, handoffs: Vec<Handoff>) -> Vec<HandoffRemainder> {
    let remainders = push_groups(&node, handoffs, |_| true).await;
    let (remaining, done): (Vec<HandoffRemainder>, Vec<HandoffRemainder>) =
        remainders.into_iter().partition(|remaining| remaining.needs_retry || !remaining.large.is_empty());
    join_all(done.into_iter().map(|done| send_handoff_end(&node, done.handoff))).await;
    remaining
}

/// Tells the claimer that no more entries are coming, so that the slots may move on.
async fn send_handoff_end(node: &Node, Handoff { to, term, slots, .. }: Handoff) {
    node.ownership().end_push(&slots, term);
    if let Err(error) = node.call_peer(&to, SlotCall::HandedOver { term, slots }, Instant::now() + CONFIRM_WAIT).await {
        // The claimer keeps the slots for `PINNED_FOR` then.
        tracing::debug!(%to, %error, "the end of a handoff was not confirmed");
    }
}

/// Has the claimer fetch long values, and pushes what groups without an origin hold until it arrives, or for a while: the claimer may stand
/// still, or not have heard yet that it has the slots.
pub(crate) async fn deliver_remainder(
    node: Node,
    HandoffRemainder { mut handoff, mut large, mut needs_retry }: HandoffRemainder,
) {
    let deadline = Instant::now() + PUSH_RETRY_PERIOD;
    loop {
        if needs_retry {
            sleep(PUSH_BACKOFF).await;
            // Where the claimer has given up, another node may have claimed them, by a handoff of its own.
            handoff.slots =
                handoff.slots.iter().filter(|slot| node.ownership().was_released_under(*slot, handoff.term)).collect();
            let Some(remaining) = push_groups(&node, vec![handoff], |group| !group.has_origin()).await.pop() else {
                return;
            };
            (handoff, needs_retry) = (remaining.handoff, remaining.needs_retry);
        }
        let to = &handoff.to;
        let fetch = async |(group, key): (Group, Key)| (!group.trigger_pull(to, &key).await).then_some((group, key));
        large = stream::iter(large).map(fetch).buffer_unordered(PULL_CONCURRENCY_MAX).filter_map(ready).collect().await;
        if (large.is_empty() && !needs_retry) || Instant::now() >= deadline {
            return send_handoff_end(&node, handoff).await;
        }
        if !needs_retry {
            sleep(PUSH_BACKOFF).await;
        }
    }
}

/// Pushes what such groups hold. Gives back what is left of each handoff.
async fn push_groups(node: &Node, handoffs: Vec<Handoff>, filter: impl Fn(&Group) -> bool) -> Vec<HandoffRemainder> {
    const NONE: usize = usize::MAX;
    let mut buffer_by_slot = vec![NONE; usize::from(SLOT_COUNT)];
    for (index, handoff) in handoffs.iter().enumerate() {
        for slot in handoff.slots.iter() {
            buffer_by_slot[usize::from(slot.number())] = index;
        }
    }
    let len_max = node.handoff_len_max();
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
    let mut groups = node.groups();
    // Nobody else has what those without an origin hold: they come first, while there is room.
    groups.sort_by_key(Group::has_origin);
    for group in groups.iter().filter(|group| filter(group)) {
        let mut cursor = Hottest::start();
        let mut more = true;
        while more {
            let mut full = HashSet::new();
            let is_wanted = |slot: Slot| buffer_by_slot[usize::from(slot.number())] != NONE;
            more = group.scan_for_handoff(&mut cursor, SCAN_BATCH_MAX, is_wanted, |slot, entry| {
                let index = buffer_by_slot[usize::from(slot.number())];
                let buffer = &mut buffers[index];
                if buffer.entries.is_empty() {
                    buffer.since = node.clock().now();
                }
                match entry {
                    HandoffItem::Entry(entry) => {
                        buffer.len += entry.key.as_bytes().len() + entry.value.as_ref().map_or(0, |value| value.len());
                        buffer.entries.push(entry);
                    }
                    HandoffItem::Large(key, len) => buffer.large.push((group.clone(), key, len)),
                }
                if buffer.len >= PUSH_LEN || buffer.entries.len() >= PUSH_ENTRIES_MAX {
                    full.insert(index);
                }
            });
            for index in full {
                buffers[index].send(node, group).await;
            }
            tokio::task::yield_now().await;
        }
        for buffer in &mut buffers {
            buffer.send(node, group).await;
            buffer.is_refused = false;
        }
    }
    buffers.into_iter().map(PushBuffer::into_remainder).collect()
}

impl PushBuffer {
    async fn send(&mut self, node: &Node, group: &Group) {
        let (mut entries, len) = (std::mem::take(&mut self.entries), std::mem::take(&mut self.len));
        // However long it takes to arrive, nothing is kept past its ttl for it.
        let waited = node.clock().now().since(self.since);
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
            match node.call_peer(&self.handoff.to, call, Instant::now() + PUSH_TIMEOUT).await {
                Ok(SlotReply::Pushed { wants_more: true }) => group.stats().handoffs.of(Direction::Out).add(count),
                // Some of it has not arrived. The rest may.
                Ok(SlotReply::Pushed { .. }) if !group.has_origin() => self.needs_retry |= self.len_left > 0,
                // The claimer may be about to open the group, or never have it.
                Ok(_) | Err(PeerError::Remote(_)) => self.is_refused = true,
                Err(error) => {
                    tracing::debug!(to = %self.handoff.to, %error, "entries were not handed over");
                    self.is_closed = true;
                }
            }
        }
        // What was not sent as something else was not taken counts as well.
        let is_stopped = self.is_closed || self.is_refused;
        self.needs_retry |= is_stopped && self.len_left > 0 && !group.has_origin() && len > 0;
        self.len_left = self.len_left.saturating_sub(len);
        self.is_closed |= self.len_left == 0;
    }

    /// Long values get what room the others have left.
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
