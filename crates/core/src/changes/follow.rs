//! Elects the nodes that listen to a change feed, and handles failover.
//!
//! Two locks decide the roles. The *primary* holds the first; it listens and invalidates each change. The *standby*
//! holds the second; it listens too and buffers recent changes. When the primary fails, the standby takes its lock and
//! replays the buffer, so no change is missed. The other nodes poll for a free role.
//!
//! A new primary that may have missed changes invalidates the whole group. A duplicate invalidation only costs a load,
//! whereas a missed one leaves a stale value. So during a long lock service outage, two nodes act as primary without
//! locks.

use std::{collections::VecDeque, convert::Infallible, sync::Arc, time::Duration};

use futures_util::StreamExt;
use tokio::time::{Instant, sleep, timeout};

use super::{ChangeFeed, Changed, Changes, SILENCE_MAX, invalidation_queue::InvalidationQueue};
use crate::{Error, Group, KeyPlace, LoadError, LockGuard, Locks};

/// The requested TTL of the role locks. After the primary dies, the standby buffers changes for this long before it can
/// invalidate them.
const ROLE_TTL: Duration = Duration::from_secs(5);

/// How many TTLs it takes to free a dead node's lock, if the service grants a longer TTL than requested. Consul takes
/// two to expire the lock, and waits one more before granting it again.
const SLOW_FAILOVER_TTLS: u32 = 3;

/// The wait time of each attempt to acquire the primary lock. The attempt succeeds as soon as the lock is free.
const PRIMARY_LOCK_WAIT: Duration = Duration::from_secs(2);

/// How often nodes without a role check for a free one, before jitter.
const ROLE_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// How long the lock service may be unavailable before nodes without a role listen anyway. Nodes with a role keep
/// listening.
const LOCK_OUTAGE_MAX: Duration = Duration::from_secs(15);

/// The timeout for subscribing to the feed.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the standby must listen after reconnecting before it can take over without invalidating the whole group.
/// The primary may have been disconnected too, and needs time to invalidate the changes that both missed.
const RECONNECT_OVERLAP: Duration = Duration::from_secs(60);

/// The maximum number of changes that the standby buffers. After an overflow, a takeover invalidates the whole group.
const REPLAY_LEN_MAX: usize = 65_536;

/// The initial backoff before reconnecting to the feed, doubled on each failure.
const BACKOFF_MIN: Duration = Duration::from_millis(100);

const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// A node's role in following a change feed.
enum FeedRole {
    /// Invalidates changes. Holds the primary lock unless the lock service is unavailable.
    Primary(Option<LockGuard>),
    Standby(LockGuard),
}

struct FeedFollower {
    group: Group,
    feed: Arc<dyn ChangeFeed>,
    locks: Locks,
    queue: InvalidationQueue,
}

impl Group {
    /// Invalidates the changes that `feed` reports, on all nodes, for as long as this future runs.
    ///
    /// Call this on every node; they use `locks` to elect the listener. Dropping the future passes the role to another
    /// node. After a period without a listener the whole group is invalidated, which requires the gRPC transport.
    pub async fn follow_changes(self, feed: Arc<dyn ChangeFeed>, locks: Locks) -> Infallible {
        let _following = self.feed_state().followers.clone();
        let follower = FeedFollower { group: self, feed, locks, queue: InvalidationQueue::default() };
        tokio::select! {
            never = follower.queue.run(&follower.group) => never,
            never = follower.follow() => never,
        }
    }
}

impl FeedFollower {
    async fn follow(&self) -> Infallible {
        let (mut backoff, mut was_disconnected, mut is_first) = (BACKOFF_MIN, false, true);
        let mut logged = String::new();
        loop {
            let role = self.acquire_role(is_first || was_disconnected).await;
            is_first = false;
            let started = Instant::now();
            let result = self.listen(role, was_disconnected).await;
            was_disconnected = result.is_err();
            if let Err(error) = result {
                // Also log when the error changes, for example from a closed connection to a missing permission.
                let error = error.to_string();
                if backoff == BACKOFF_MIN || started.elapsed() > BACKOFF_MAX || error != logged {
                    tracing::warn!(group = %self.group.name(), %error, "the origin's change feed is unavailable");
                    logged = error;
                }
                backoff = if started.elapsed() > BACKOFF_MAX { BACKOFF_MIN } else { (backoff * 2).min(BACKOFF_MAX) };
                sleep(self.jitter(backoff)).await;
            }
        }
    }

    /// Returns a random 50-100% of `time`, so that nodes do not retry in lockstep.
    fn jitter(&self, time: Duration) -> Duration {
        time.mul_f64(self.group.node().with_rng(|rng| 0.5 + rng.f64() / 2.0))
    }

    /// Waits until this node becomes the primary or the standby listener. `is_urgent` means that no other node may be
    /// listening. If the lock service is down, the two fallback nodes then start at once, without a lock.
    async fn acquire_role(&self, is_urgent: bool) -> FeedRole {
        let mut outage_start = None;
        loop {
            match self.try_lock("tells", Duration::ZERO).await {
                Ok(Some(lock)) => return FeedRole::Primary(Some(lock)),
                Ok(None) => {
                    outage_start = None;
                    if let Ok(Some(lock)) = self.try_lock("stands-by", Duration::ZERO).await {
                        return FeedRole::Standby(lock);
                    }
                }
                Err(_) => {
                    let since = *outage_start.get_or_insert_with(Instant::now);
                    if self.is_fallback_listener() && (is_urgent || since.elapsed() > LOCK_OUTAGE_MAX) {
                        return FeedRole::Primary(None);
                    }
                }
            }
            sleep(self.jitter(ROLE_POLL_INTERVAL)).await;
        }
    }

    /// Returns whether this node is one of the two that listen while the lock service is unavailable.
    fn is_fallback_listener(&self) -> bool {
        let (node, name) = (self.group.node(), self.group.name());
        let KeyPlace { owner, stand_in, .. } = node.place(name, name.as_bytes());
        [owner, stand_in].iter().flatten().any(|candidate| candidate == node.name())
    }

    async fn try_lock(&self, role: &str, wait: Duration) -> Result<Option<LockGuard>, Error> {
        let name = format!("{}{}/{role}", crate::lock::CHANGES_LOCK_PREFIX, self.group.name());
        self.locks.lock(name).ttl(ROLE_TTL).wait(wait).try_acquire().await
    }

    /// Follows the feed until it fails or this node loses its role.
    async fn listen(&self, role: FeedRole, was_disconnected: bool) -> Result<(), LoadError> {
        let Ok(listening) = timeout(SUBSCRIBE_TIMEOUT, self.feed.listen()).await else {
            return Err(format!("the origin did not answer within {SUBSCRIBE_TIMEOUT:?}").into());
        };
        let mut changes = listening?;
        let _subscribed = self.group.feed_state().subscriptions.clone();
        let primary_lock = match role {
            FeedRole::Primary(primary_lock) => {
                self.queue.add(Changed::Everything);
                primary_lock
            }
            FeedRole::Standby(lock) => match self.run_standby(&mut changes, lock, was_disconnected).await? {
                Some(primary_lock) => primary_lock,
                None => return Ok(()),
            },
        };
        tracing::info!(group = %self.group.name(), "this node now follows the origin's change feed for the cluster");
        self.run_primary(changes, primary_lock).await
    }

    /// Buffers changes until the primary fails, then replays them. Returns `None` if this node loses the standby lock
    /// first.
    async fn run_standby(
        &self,
        changes: &mut Changes,
        lock: LockGuard,
        was_disconnected: bool,
    ) -> Result<Option<Option<LockGuard>>, LoadError> {
        let gap = missed_changes_time_max(lock.ttl());
        let overlap = if was_disconnected { RECONNECT_OVERLAP.max(gap) } else { gap };
        let (since, mut buffer, mut has_overlap) = (Instant::now(), ReplayBuffer::new(2 * gap), false);
        loop {
            let primary_lock = self.try_lock("tells", PRIMARY_LOCK_WAIT);
            tokio::pin!(primary_lock);
            let primary_lock = loop {
                tokio::select! {
                    biased;
                    changed = changes.next() => buffer.add(fail_if_closed(changed)?),
                    primary_lock = &mut primary_lock => break primary_lock,
                    () = lock.lost() => return Ok(None),
                }
            };
            match primary_lock {
                // The primary still holds its lock.
                Ok(None) => {
                    has_overlap = since.elapsed() > overlap;
                    // While a member is unreachable, the primary may still be retrying changes of any age.
                    if self.group.node().view().peers().all(|peer| peer.unreached_for().is_none()) {
                        buffer.remove_expired();
                    }
                }
                primary_lock => {
                    buffer.replay(has_overlap).for_each(|changed| self.queue.add(changed));
                    return Ok(Some(primary_lock.ok().flatten()));
                }
            }
        }
    }

    /// Queues each change for invalidation until another node becomes primary or the feed fails.
    async fn run_primary(&self, mut changes: Changes, primary_lock: Option<LockGuard>) -> Result<(), LoadError> {
        let replaced = self.wait_until_replaced(primary_lock);
        tokio::pin!(replaced);
        loop {
            tokio::select! {
                biased;
                changed = changes.next() => self.queue.add(fail_if_closed(changed)?),
                () = &mut replaced => return Ok(()),
            }
        }
    }

    /// Holds or reacquires the primary lock, and returns once another node has it.
    async fn wait_until_replaced(&self, mut primary_lock: Option<LockGuard>) {
        loop {
            match &primary_lock {
                Some(lock) => lock.lost().await,
                None => sleep(self.jitter(ROLE_POLL_INTERVAL)).await,
            }
            // Wait briefly, because the service may still hold a lock that has expired locally.
            primary_lock = match self.try_lock("tells", PRIMARY_LOCK_WAIT).await {
                Ok(None) => return,
                result => result.ok().flatten(),
            };
        }
    }
}

/// Returns how long a failed primary may have been missing changes when its lock becomes free: the time to detect a
/// dead feed plus the time for the lock to expire.
fn missed_changes_time_max(ttl: Duration) -> Duration {
    SILENCE_MAX + if ttl > ROLE_TTL { ttl * SLOW_FAILOVER_TTLS } else { ROLE_TTL }
}

fn fail_if_closed(changed: Option<Result<Changed, LoadError>>) -> Result<Changed, LoadError> {
    changed.unwrap_or_else(|| Err("the origin has closed the connection".into()))
}

/// The recent changes that a standby replays when it takes over.
struct ReplayBuffer {
    retention: Duration,
    changes: VecDeque<(Instant, Changed)>,
    /// When a change was last dropped because the buffer was full.
    overflowed_at: Option<Instant>,
}

impl ReplayBuffer {
    fn new(time: Duration) -> Self {
        Self { retention: time, changes: VecDeque::new(), overflowed_at: None }
    }

    fn remove_expired(&mut self) {
        while self.changes.front().is_some_and(|(at, _)| at.elapsed() > self.retention) {
            self.changes.pop_front();
        }
        self.overflowed_at.take_if(|at| at.elapsed() > self.retention);
    }

    fn add(&mut self, changed: Changed) {
        let now = Instant::now();
        if self.changes.len() == REPLAY_LEN_MAX {
            self.changes.pop_front();
            self.overflowed_at = Some(now);
        }
        self.changes.push_back((now, changed));
    }

    /// Returns the buffered changes, or `Changed::Everything` if some may be missing.
    fn replay(self, has_overlap: bool) -> Box<dyn Iterator<Item = Changed> + Send> {
        if has_overlap && self.overflowed_at.is_none() {
            return Box::new(self.changes.into_iter().map(|(_, changed)| changed));
        }
        Box::new([Changed::Everything].into_iter())
    }
}
