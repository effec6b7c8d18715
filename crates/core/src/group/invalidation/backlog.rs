//! [`Backlog`]: the invalidations that a node has accepted and not delivered yet. It does no I/O.
//!
//! Those that no caller waits for are queued by their destination, so that a dead owner holds up only its own keys.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    mem,
    sync::Arc,
    time::Duration,
};

use tokio::time::Instant;

use crate::{
    group::marks::{Cutoff, MARKS_AT_ONCE_MAX},
    message::InvalidationTarget,
};

/// The most keys and tags that a node queues for one group. With short keys, they take about 20 MB.
pub const INVALIDATION_BACKLOG_MAX: usize = 65_536;

/// The most attempts in flight to one destination. That many fill a frame well, and cost little while they fail.
const WORKERS_MAX: usize = 64;

impl InvalidationTarget {
    fn len(&self) -> usize {
        match self {
            Self::Key(_) => 1,
            Self::Marks(marks) => marks.len(),
        }
    }
}

#[derive(Clone)]
pub(super) struct Invalidation {
    /// Rises in the order of acceptance.
    pub(super) number: u64,
    pub(super) target: InvalidationTarget,
    pub(super) cutoff: Cutoff,
    pub(super) is_repeat: bool,
    /// When the entries expire that stand-ins had loaded before the invalidation (S1).
    pub(super) stand_ins_expire_at: Instant,
    /// In a strong group, until when the first attempt can still remove a value, so that no repeat may begin (T6).
    pub(super) repeat_after: Option<Instant>,
}

impl Invalidation {
    /// Takes over the age and the cutoff of `other`, whose target this one covers. Returns the number that is left over.
    fn absorb(&mut self, other: &Self) -> u64 {
        let left_over = self.number.max(other.number);
        self.number = self.number.min(other.number);
        self.cutoff = self.cutoff.merge(other.cutoff);
        self.is_repeat &= other.is_repeat;
        self.stand_ins_expire_at = self.stand_ins_expire_at.max(other.stand_ins_expire_at);
        self.repeat_after = self.repeat_after.max(other.repeat_after);
        left_over
    }
}

/// Whom an invalidation waits for. This only chooses its queue: each attempt looks for the owner anew.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Destination {
    /// A key's owner, if it has one.
    Owner(Option<Arc<str>>),
    /// All members, for marks that none of them has yet.
    AllMembers,
    /// The members that have not confirmed an earlier attempt.
    RemainingMembers,
}

/// The invalidations of one group that a node has not delivered yet.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct BacklogStats {
    /// Their number, including those whose callers still wait.
    pub pending: u64,
    /// How long ago the oldest was accepted.
    pub age: Duration,
    /// Whether the node refuses new ones.
    pub is_full: bool,
}

#[derive(Default)]
pub(super) struct Backlog {
    next_number: u64,
    /// When each unfinished invalidation was accepted, whether it is queued or under way.
    unfinished: BTreeMap<u64, Instant>,
    /// Those that a caller or a worker is attempting, as they were before that.
    under_way: BTreeMap<u64, Invalidation>,
    /// Those that are neither queued nor repeated yet.
    first_attempts: BTreeSet<u64>,
    queues: BTreeMap<Destination, DestinationQueue>,
    /// The number of keys and tags in the queues.
    queued_len: usize,
}

/// A FIFO queue that has each target once.
#[derive(Default)]
struct DestinationQueue {
    order: VecDeque<InvalidationTarget>,
    by_target: HashMap<InvalidationTarget, Invalidation>,
    workers: usize,
}

impl DestinationQueue {
    /// Takes the first invalidation, unless it has more than `len_max` tags.
    fn pop(&mut self, len_max: usize) -> Option<Invalidation> {
        if self.order.front()?.len() > len_max {
            return None;
        }
        self.by_target.remove(&self.order.pop_front()?)
    }
}

impl Backlog {
    /// Creates an invalidation from its number. It is pending until it is [finished](Self::finish).
    pub(super) fn accept(&mut self, create: impl FnOnce(u64) -> Invalidation) -> Invalidation {
        self.next_number += 1;
        self.unfinished.insert(self.next_number, Instant::now());
        self.first_attempts.insert(self.next_number);
        let invalidation = create(self.next_number);
        self.under_way.insert(self.next_number, invalidation.clone());
        invalidation
    }

    pub(super) fn finish(&mut self, number: u64) {
        self.unfinished.remove(&number);
        self.under_way.remove(&number);
        self.first_attempts.remove(&number);
    }

    /// Records that the first attempt of an invalidation is over.
    pub(super) fn end_first_attempt(&mut self, number: u64) {
        self.first_attempts.remove(&number);
    }

    pub(super) fn is_in_first_attempt(&self, number: u64) -> bool {
        self.first_attempts.contains(&number)
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Invalidation> {
        self.under_way.values().chain(self.queues.values().flat_map(|queue| queue.by_target.values()))
    }

    pub(super) fn is_full(&self) -> bool {
        self.queued_len >= INVALIDATION_BACKLOG_MAX
    }

    pub(super) fn stats(&self) -> BacklogStats {
        let age = self.unfinished.values().next().map_or(Duration::ZERO, Instant::elapsed);
        BacklogStats { pending: self.unfinished.len() as u64, age, is_full: self.is_full() }
    }

    /// Returns how many of the invalidations that were accepted until `time` are pending.
    pub(super) fn pending_from(&self, time: Instant) -> usize {
        self.unfinished.values().take_while(|accepted_at| **accepted_at <= time).count()
    }

    /// Queues an invalidation. Returns whether the caller must start a worker, which [takes](Self::take) from that queue.
    pub(super) fn push(&mut self, destination: Destination, invalidation: Invalidation) -> bool {
        self.under_way.remove(&invalidation.number);
        self.end_first_attempt(invalidation.number);
        let queue = self.queues.entry(destination).or_default();
        if let Some(queued) = queue.by_target.get_mut(&invalidation.target) {
            self.unfinished.remove(&queued.absorb(&invalidation));
            return false;
        }
        self.queued_len += invalidation.target.len();
        queue.order.push_back(invalidation.target.clone());
        queue.by_target.insert(invalidation.target.clone(), invalidation);
        let needs_worker = queue.workers < WORKERS_MAX;
        queue.workers += usize::from(needs_worker);
        needs_worker
    }

    /// Returns a worker's next invalidation, or `None` if the worker must end.
    pub(super) fn take(&mut self, destination: &Destination) -> Option<Invalidation> {
        let queue = self.queues.get_mut(destination)?;
        let Some(mut next) = queue.pop(MARKS_AT_ONCE_MAX) else {
            queue.workers -= 1;
            if queue.workers == 0 {
                self.queues.remove(destination);
            }
            return None;
        };
        // Marks can share a message until their first attempt has given them a time.
        while *destination == Destination::AllMembers
            && let Some(other) = queue.pop(MARKS_AT_ONCE_MAX - next.target.len())
        {
            self.unfinished.remove(&next.absorb(&other));
            if let (InvalidationTarget::Marks(marks), InvalidationTarget::Marks(more)) =
                (&mut next.target, other.target)
            {
                marks.extend(more);
            }
        }
        self.queued_len -= next.target.len();
        self.under_way.insert(next.number, next.clone());
        Some(next)
    }

    /// Empties the queues in favour of an invalidation of the `whole_group`, which the caller must then queue.
    pub(super) fn replace_with(&mut self, whole_group: &mut Invalidation) {
        self.under_way.remove(&whole_group.number);
        self.end_first_attempt(whole_group.number);
        for queue in self.queues.values_mut() {
            queue.order = VecDeque::new();
            for queued in mem::take(&mut queue.by_target).into_values() {
                self.unfinished.remove(&whole_group.absorb(&queued));
            }
        }
        self.queued_len = 0;
    }
}
