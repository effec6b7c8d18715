//! [`InvalidationQueue`] queues changes from a feed until they have been invalidated on every node.
//!
//! Repeated changes to a key are queued once. Invalidating a key fails while its owner is unreachable. Invalidating a
//! tag or a whole group fails while any member is. Failures are retried until they succeed, without blocking other
//! changes.

use std::{
    collections::{HashSet, VecDeque},
    convert::Infallible,
    hash::Hash,
    mem,
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt, future::pending, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until},
};

use crate::{
    Error, Key,
    group::{
        marks::{GroupMarks, MARKS_AT_ONCE_MAX, MarkQuorum, marks_for_tags},
        write::WritePath,
    },
    ports::change_feed::Changed,
    store::Mark,
};

/// The maximum number of queued keys and tags. Beyond this, as after a table rewrite, the whole group is invalidated
/// instead.
const QUEUED_MAX: usize = 65_536;

/// The maximum number of concurrent invalidations.
const IN_FLIGHT_MAX: usize = 256;

/// The maximum number of concurrent retries, so that the keys of a dead owner do not block the rest.
const RETRIES_IN_FLIGHT_MAX: usize = IN_FLIGHT_MAX / 4;

/// The minimum interval between warnings about failed invalidations.
const WARN_EVERY: Duration = Duration::from_secs(60);

/// The timeout of one invalidation. Long enough to detect that a member has just died.
const INVALIDATE_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay before failed invalidations are retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct InvalidationQueue {
    queued: Mutex<QueuedChanges>,
    added: Notify,
    /// When the changes were queued that have left `queued` and are not invalidated yet. Has the oldest time of each
    /// batch.
    unfinished: Mutex<Vec<Instant>>,
    /// The same for the oldest change that has failed, until no failed one is left.
    failing_since: Mutex<Option<Instant>>,
}

#[derive(Default)]
struct QueuedChanges {
    keys: DedupQueue<Key>,
    tags: DedupQueue<Box<[u8]>>,
    everything: bool,
    /// Whether the queue overflowed, so that `everything` replaced the keys and tags.
    has_overflowed: bool,
    /// When the queue was last empty, unless it is now.
    since: Option<Instant>,
}

/// A FIFO queue that ignores duplicates.
struct DedupQueue<T> {
    order: VecDeque<T>,
    present: HashSet<T>,
}

/// The changes covered by one invalidation request.
#[derive(Clone)]
enum InvalidationBatch {
    Key(Key),
    Tags(Vec<Box<[u8]>>),
    Everything,
}

impl InvalidationQueue {
    pub(super) fn add(&self, changed: Changed) {
        self.queued.lock().add(changed);
        self.added.notify_one();
    }

    /// Returns for how long, at most, the oldest change has waited for its invalidation.
    pub(super) fn backlog_age(&self) -> Duration {
        // In the order in which a change passes through them, so that none is missed.
        let queued = self.queued.lock().since;
        let unfinished = self.unfinished.lock().iter().min().copied();
        let failing = *self.failing_since.lock();
        [queued, unfinished, failing].into_iter().flatten().min().map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Takes the next new batch, with a time at which none of its changes was queued yet.
    fn take_new(&self) -> Option<(InvalidationBatch, Option<Instant>)> {
        let mut queued = self.queued.lock();
        let batch = queued.take()?;
        self.unfinished.lock().extend(queued.since);
        Some((batch, queued.since))
    }

    fn finish_new(&self, since: Instant, has_failed: bool) {
        let (mut unfinished, mut failing) = (self.unfinished.lock(), self.failing_since.lock());
        if has_failed {
            *failing = Some(failing.map_or(since, |earlier| earlier.min(since)));
        }
        if let Some(index) = unfinished.iter().position(|it| *it == since) {
            unfinished.swap_remove(index);
        }
    }

    /// Sends queued invalidations and retries failed ones. Never returns.
    pub(super) async fn run(&self, group: &str, writes: &Arc<WritePath>, marks: &GroupMarks) -> Infallible {
        let (mut batches, mut retry_at, mut warned) = (FuturesUnordered::new(), None, None::<Instant>);
        let (mut failed, mut retries, mut retried) = (Vec::new(), QueuedChanges::default(), 0);
        loop {
            while batches.len() < IN_FLIGHT_MAX {
                let retry = if retried < RETRIES_IN_FLIGHT_MAX { retries.take() } else { None };
                let quorum = if retry.is_some() { MarkQuorum::All } else { MarkQuorum::Any };
                let Some((batch, since)) = retry.map(|batch| (batch, None)).or_else(|| self.take_new()) else { break };
                retried += usize::from(quorum == MarkQuorum::All);
                batches.push(async move { (batch.send(writes, marks, quorum).await, batch, quorum, since) });
            }
            if failed.is_empty() && retried == 0 && retries.since.is_none() {
                *self.failing_since.lock() = None;
            }
            tokio::select! {
                Some((result, batch, quorum, since)) = batches.next() => {
                    since.into_iter().for_each(|since| self.finish_new(since, result.is_err()));
                    retried -= usize::from(quorum == MarkQuorum::All);
                    let Err(error) = result else { continue };
                    if error.is_invalid() {
                        tracing::error!(%group, %error, "a change at the origin can't be invalidated");
                        continue;
                    }
                    if warned.is_none_or(|at| at.elapsed() > WARN_EVERY) {
                        tracing::warn!(%group, %error, "a change at the origin can't be invalidated yet");
                        warned = Some(Instant::now());
                    }
                    failed.push(batch);
                    retry_at.get_or_insert_with(|| Instant::now() + RETRY_DELAY);
                }
                () = self.added.notified() => {}
                () = sleep_until_some(retry_at) => {
                    retry_at = None;
                    failed.drain(..).for_each(|batch| retries.requeue(batch));
                    if mem::take(&mut retries.has_overflowed) {
                        // Queue this as a first attempt, because no member has received it yet.
                        self.add(Changed::Everything);
                    }
                }
            }
        }
    }
}

async fn sleep_until_some(at: Option<Instant>) {
    match at {
        Some(at) => sleep_until(at).await,
        None => pending().await,
    }
}

impl QueuedChanges {
    fn add(&mut self, changed: Changed) {
        self.since.get_or_insert_with(Instant::now);
        match changed {
            Changed::Key(key) => self.keys.push(key),
            Changed::Tag(tag) => self.tags.push(tag),
            Changed::Everything => self.everything = true,
        }
        if self.keys.order.len() + self.tags.order.len() > QUEUED_MAX {
            *self = Self { everything: true, has_overflowed: true, since: self.since, ..Self::default() };
        }
    }

    fn requeue(&mut self, batch: InvalidationBatch) {
        match batch {
            InvalidationBatch::Key(key) => self.add(Changed::Key(key)),
            InvalidationBatch::Tags(tags) => tags.into_iter().for_each(|tag| self.add(Changed::Tag(tag))),
            InvalidationBatch::Everything => self.add(Changed::Everything),
        }
    }

    fn take(&mut self) -> Option<InvalidationBatch> {
        if mem::take(&mut self.everything) {
            return Some(InvalidationBatch::Everything);
        }
        if let Some(tag) = self.tags.pop() {
            let others = std::iter::from_fn(|| self.tags.pop()).take(MARKS_AT_ONCE_MAX - 1);
            return Some(InvalidationBatch::Tags([tag].into_iter().chain(others).collect()));
        }
        let key = self.keys.pop();
        self.since.take_if(|_| key.is_none());
        key.map(InvalidationBatch::Key)
    }
}

impl<T: Clone + Eq + Hash> DedupQueue<T> {
    fn push(&mut self, item: T) {
        if self.present.insert(item.clone()) {
            self.order.push_back(item);
        }
    }

    fn pop(&mut self) -> Option<T> {
        let item = self.order.pop_front()?;
        self.present.remove(&item);
        Some(item)
    }
}

impl<T> Default for DedupQueue<T> {
    fn default() -> Self {
        Self { order: VecDeque::new(), present: HashSet::new() }
    }
}

impl InvalidationBatch {
    async fn send(&self, writes: &Arc<WritePath>, marks: &GroupMarks, quorum: MarkQuorum) -> Result<(), Error> {
        let deadline = Instant::now() + INVALIDATE_TIMEOUT;
        match self {
            Self::Key(key) => writes.invalidate(key.as_bytes(), INVALIDATE_TIMEOUT).await,
            Self::Tags(tags) => marks.try_invalidate(quorum, &marks_for_tags(tags), deadline).await,
            Self::Everything => marks.try_invalidate(quorum, &[Mark::All], deadline).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(text: &str) -> Changed {
        Changed::Key(Key::copy_from(text.as_bytes()).unwrap())
    }

    fn name(batch: Option<InvalidationBatch>) -> String {
        match batch {
            None => "nothing".to_owned(),
            Some(InvalidationBatch::Key(key)) => String::from_utf8_lossy(key.as_bytes()).into_owned(),
            Some(InvalidationBatch::Tags(tags)) => format!("{} tags", tags.len()),
            Some(InvalidationBatch::Everything) => "everything".to_owned(),
        }
    }

    #[test]
    fn repeated_changes_are_queued_once_in_arrival_order() {
        let mut queued = QueuedChanges::default();
        for number in [2, 1, 3, 1, 2] {
            queued.add(key(&format!("{number}")));
            queued.add(Changed::Tag(vec![number].into()));
        }
        queued.add(Changed::Everything);
        let batches: Vec<String> = (0..6).map(|_| name(queued.take())).collect();
        assert_eq!(batches, ["everything", "3 tags", "2", "1", "3", "nothing"]);
    }

    #[test]
    fn overflow_invalidates_everything() {
        let mut queued = QueuedChanges::default();
        (0..=QUEUED_MAX).for_each(|number| queued.add(key(&format!("{number}"))));
        queued.add(key("later"));
        let batches: Vec<String> = (0..3).map(|_| name(queued.take())).collect();
        assert_eq!(batches, ["everything", "later", "nothing"]);
    }
}
