//! Keeps fences rising when etcd or Consul is restored from a backup or replaced.
//!
//! A fence is the backend's revision plus an *offset*, which the backend stores too. The offset is zero until the first
//! rollback, so older releases, which use the bare revision, issue the same fences until then.
//!
//! Each node remembers the highest sum that it has read. If it reads a lower one, the backend has lost data, and the
//! node raises the offset. It reads for each grant and also periodically, because the next lock may be acquired through
//! a node that has just started and remembers nothing.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use larder_core::lock::FENCE_MAX;
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

use super::BACKOFF_MAX;

/// How often a node reads the offset and the revision while the backend responds.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long grants wait after an outage, so that other nodes can repair a rollback first. A node whose request
/// hangs may need longer, but the wait must stay well below the shortest TTL.
const REPAIR_TIME: Duration = BACKOFF_MAX.saturating_mul(2);

/// How far fences jump after a rollback. It covers the fences that other nodes issued since this node's last read.
const ROLLBACK_GAP: u64 = 100_000_000;

/// The maximum number of attempts to raise the offset. One fails only if another node has just changed it.
const RAISE_ATTEMPTS_MAX: usize = 3;

/// A node's finding that etcd or Consul has lost data, so that fences would have gone backwards.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct FenceRollback {
    /// When the node noticed it.
    pub noticed_at: Instant,
    /// The value that fences had reached.
    pub from: u64,
}

/// The result of a linearizable read of the backend.
#[derive(Clone, Copy, Default)]
pub(super) struct OffsetRead {
    pub(super) offset: u64,
    /// The revision at which the offset was stored, or 0 if there is none.
    pub(super) stored_at: u64,
    /// The backend's current revision.
    pub(super) revision: u64,
}

/// A backend that stores the offset.
pub(super) trait OffsetStore: Send + Sync + 'static {
    type Error: Send;

    fn fences(&self) -> &RisingFences;

    fn read_offset(&self) -> impl Future<Output = Result<OffsetRead, Self::Error>> + Send;

    /// Stores `offset`, unless the offset has changed since the revision `stored_at`.
    fn replace_offset(&self, stored_at: u64, offset: u64) -> impl Future<Output = Result<(), Self::Error>> + Send;

    fn unavailable(cause: &str) -> Self::Error;

    /// Describes a failed read for the list of problems.
    fn describe(error: &Self::Error) -> String;
}

/// What one node remembers of its backend's fences.
#[derive(Default)]
pub(super) struct RisingFences {
    highest: Mutex<u64>,
    contact: Mutex<BackendContact>,
    pub(super) rollback: watch::Sender<Option<FenceRollback>>,
    /// Why the last periodic read failed, if it did.
    pub(super) read_failure: watch::Sender<Option<String>>,
}

impl RisingFences {
    /// Returns the highest sum of offset and revision that this node has read.
    pub(super) fn highest(&self) -> u64 {
        *self.highest.lock()
    }
}

#[derive(Clone, Copy, Default)]
enum BackendContact {
    #[default]
    Unbroken,
    Lost,
    RegainedAt(Instant),
}

/// The task that reads the backend periodically. It ends when this is dropped.
#[derive(Default)]
pub(super) struct OffsetPoller(OnceLock<JoinSet<()>>);

impl OffsetPoller {
    /// Starts the task if there is a runtime. A service that was created without one starts it at its first use.
    pub(super) fn ensure_started(&self, store: &Arc<impl OffsetStore>) {
        let Ok(runtime) = Handle::try_current() else { return };
        self.0.get_or_init(|| {
            let mut task = JoinSet::new();
            task.spawn_on(poll_offset(store.clone()), &runtime);
            task
        });
    }
}

/// Returns the fence of the holder whose key has `revision`.
///
/// The fence exceeds `floor`, which is [`RisingFences::highest`] from before the key was written. The backend's current
/// revision is no substitute, because other keys may have made up for a small rollback since.
///
/// Call this while the lock is held. Each holder then reads the offset after its predecessor did.
pub(super) async fn fence_for<S: OffsetStore>(store: &S, revision: u64, floor: u64) -> Result<u64, S::Error> {
    let out_of_range = || S::unavailable("its revision is out of range for a fencing token");
    if revision == 0 {
        return Err(out_of_range());
    }
    let offset_min = floor.saturating_sub(revision - 1);
    let started = Instant::now();
    let mut offset = current_offset(store, offset_min).await?;
    let contact = *store.fences().contact.lock();
    if let BackendContact::RegainedAt(regained) = contact
        && started < regained + REPAIR_TIME
    {
        sleep_until(regained + REPAIR_TIME).await;
        offset = current_offset(store, offset_min).await?;
    }
    let fence = offset.saturating_add(revision);
    if fence > FENCE_MAX {
        return Err(out_of_range());
    }
    Ok(fence)
}

/// Parses the stored offset, which is a decimal number.
pub(super) fn parse_offset<S: OffsetStore>(value: &[u8]) -> Result<u64, S::Error> {
    let offset = serde_json::from_slice(value).ok().filter(|offset| *offset < FENCE_MAX);
    offset.ok_or_else(|| S::unavailable("the key fence-offset must hold a whole number below 2^53"))
}

async fn poll_offset<S: OffsetStore>(store: Arc<S>) {
    loop {
        let failure = current_offset(&*store, 0).await.err().map(|error| S::describe(&error));
        let has_responded = failure.is_none();
        store.fences().read_failure.send_replace(failure);
        sleep(if has_responded { POLL_INTERVAL } else { BACKOFF_MAX }).await;
    }
}

async fn current_offset<S: OffsetStore>(store: &S, offset_min: u64) -> Result<u64, S::Error> {
    let offset = read_and_repair(store, offset_min).await;
    let mut contact = store.fences().contact.lock();
    if offset.is_err() {
        *contact = BackendContact::Lost;
    } else if matches!(*contact, BackendContact::Lost) {
        *contact = BackendContact::RegainedAt(Instant::now());
    }
    offset
}

async fn read_and_repair<S: OffsetStore>(store: &S, offset_min: u64) -> Result<u64, S::Error> {
    let fences = store.fences();
    // Taken before the read, because a concurrent read may rightly return more.
    let remembered = fences.highest();
    for _ in 0..RAISE_ATTEMPTS_MAX {
        let read = store.read_offset().await?;
        let reached = read.offset.saturating_add(read.revision);
        if reached >= remembered && read.offset >= offset_min {
            let mut highest = fences.highest.lock();
            *highest = reached.max(*highest);
            return Ok(read.offset);
        }
        let rollback = FenceRollback { noticed_at: Instant::now(), from: remembered };
        let previous = fences.rollback.send_replace(Some(rollback));
        if previous.is_none_or(|previous| previous.from != remembered) {
            tracing::warn!(from = remembered, "the lock service has lost data: raising its fences");
        }
        store.replace_offset(read.stored_at, remembered.saturating_add(ROLLBACK_GAP)).await?;
    }
    Err(S::unavailable("its fences keep going backwards"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `None` during an outage.
    type SharedBackend = Arc<Mutex<Option<OffsetRead>>>;

    struct FakeOffsetStore(SharedBackend, RisingFences);

    impl OffsetStore for FakeOffsetStore {
        type Error = String;

        fn fences(&self) -> &RisingFences {
            &self.1
        }

        async fn read_offset(&self) -> Result<OffsetRead, String> {
            let read = *self.0.lock();
            tokio::task::yield_now().await;
            read.ok_or_else(|| "down".to_owned())
        }

        async fn replace_offset(&self, stored_at: u64, offset: u64) -> Result<(), String> {
            tokio::task::yield_now().await;
            if let Some(read) = self.0.lock().as_mut().filter(|read| read.stored_at == stored_at) {
                *read = OffsetRead { offset, stored_at: read.revision + 1, revision: read.revision + 1 };
            }
            Ok(())
        }

        fn unavailable(cause: &str) -> String {
            cause.to_owned()
        }

        fn describe(error: &String) -> String {
            error.clone()
        }
    }

    fn node(backend: &SharedBackend) -> Arc<FakeOffsetStore> {
        Arc::new(FakeOffsetStore(backend.clone(), RisingFences::default()))
    }

    fn restore(backend: &SharedBackend, revision: u64) {
        *backend.lock() = Some(OffsetRead { revision, ..OffsetRead::default() });
    }

    #[tokio::test(start_paused = true)]
    async fn fences_are_revisions_at_first_and_rise_across_each_rollback() {
        let backend = SharedBackend::default();
        let (one, other) = (node(&backend), node(&backend));
        restore(&backend, 100);
        assert_eq!(fence_for(&*one, 100, 0).await, Ok(100));
        restore(&backend, 108);
        assert_eq!(fence_for(&*other, 108, 0).await, Ok(108));
        assert_eq!(*one.1.rollback.borrow(), None);
        let mut last = 108;
        for _ in 0..2 {
            restore(&backend, 3);
            let (first, second) = tokio::try_join!(fence_for(&*one, 2, 0), fence_for(&*other, 3, 0)).unwrap();
            assert!(last < first && second == first + 1, "{last}, {first}, {second}");
            assert!(other.1.rollback.borrow().is_some_and(|rollback| rollback.from >= last));
            last = second;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn idle_node_repairs_a_rollback_before_a_new_node_grants() {
        let backend = SharedBackend::default();
        restore(&backend, 108);
        let poller = OffsetPoller::default();
        poller.ensure_started(&node(&backend));
        sleep(POLL_INTERVAL / 10).await;
        *backend.lock() = None;
        sleep(POLL_INTERVAL).await;
        let new = node(&backend);
        assert!(fence_for(&*new, 1, 0).await.is_err());
        restore(&backend, 10);
        assert!(fence_for(&*new, 10, 0).await.unwrap() > 108);
    }

    #[tokio::test(start_paused = true)]
    async fn rollback_is_noticed_although_the_revision_has_caught_up() {
        for (revision, is_rollback) in [(101, true), (108, true), (109, false)] {
            let backend = SharedBackend::default();
            let store = node(&backend);
            restore(&backend, 108);
            assert_eq!(fence_for(&*store, 108, 0).await, Ok(108));
            restore(&backend, 109);
            assert!(fence_for(&*store, revision, store.1.highest()).await.unwrap() > 108);
            assert_eq!(store.1.rollback.borrow().is_some(), is_rollback);
        }
    }

    #[test]
    fn offset_must_be_a_whole_number_in_range() {
        assert_eq!(parse_offset::<FakeOffsetStore>(b"42\n"), Ok(42));
        for bad in ["", "-1", "1.5", "many", "9007199254740992"] {
            assert!(parse_offset::<FakeOffsetStore>(bad.as_bytes()).is_err(), "{bad}");
        }
    }
}
