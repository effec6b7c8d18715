//! Which nodes listen to an origin, and what happens when one is gone.
//!
//! Two locks decide, so that nodes need no other agreement. The node with the first is the *teller*: it listens, and invalidates what it hears.
//! The node with the second is the *standby*: it listens too, and remembers what it heard lately. When the teller is gone, the standby gets the
//! first lock and tells once more what it remembers, and so misses nothing. The other nodes look now and then whether a place is free.
//!
//! A teller that begins and can't know what happened before invalidates the whole group. To invalidate twice costs a load, and to miss a change
//! leaves an old value: so where the lock service is away for long, two nodes listen and tell without locks.

use std::{collections::VecDeque, convert::Infallible, sync::Arc, time::Duration};

use futures_util::StreamExt;
use tokio::time::{Instant, sleep, timeout};

use super::{ChangeFeed, Changed, Changes, SILENCE_MAX, invalidation_queue::InvalidationQueue};
use crate::{Error, Group, KeyPlace, LoadError, LockGuard, Locks};

/// How long a place stays taken whose node has vanished, where the service counts so finely: until then changes are told to nobody, and
/// remembered by the standby.
const ROLE_TTL: Duration = Duration::from_secs(5);

/// How many ttls that may take where the service counts in longer ones, as Consul does: two, and one in which nobody gets the lock.
const COARSE_TTLS: u32 = 3;

/// How long the standby waits for the teller's place at a time. It is woken when the place is free.
const PRIMARY_LOCK_WAIT: Duration = Duration::from_secs(2);

/// How often those without a place look whether one is free, on average.
const ROLE_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// For how long the lock service may be away until nodes without a place listen all the same. Those that have one go on.
const LOCK_OUTAGE_MAX: Duration = Duration::from_secs(15);

/// How long an origin may take until it is listened to.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the standby must have heard everything if its own connection broke before: the teller's may have broken too, and it may not have come to
/// tell what both have missed.
const RECONNECT_OVERLAP: Duration = Duration::from_secs(60);

/// The most changes that the standby remembers. With more, the whole group is invalidated when it takes over.
const REPLAY_LEN_MAX: usize = 65_536;

/// The pause before an origin that can't be heard is listened to again; it doubles.
const BACKOFF_MIN: Duration = Duration::from_millis(100);

/// The longest such pause.
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// What a node does for a feed.
enum FeedRole {
    /// Tells; with a lock, unless the lock service is away.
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
    /// Invalidates, on every node, what others change at the origin, for as long as this future is kept. To be called at every node: they agree
    /// by `locks` on which of them listens. Dropped, it leaves its place to another node.
    ///
    /// What was missed while nobody listened is not known: the whole group is invalidated then. That needs nodes that speak gRPC.
    pub async fn follow_changes(self, feed: Arc<dyn ChangeFeed>, locks: Locks) -> Infallible {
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
                // A new reason is logged too: a closed connection may be followed by a missing right.
                let error = error.to_string();
                if backoff == BACKOFF_MIN || started.elapsed() > BACKOFF_MAX || error != logged {
                    tracing::warn!(group = %self.group.name(), %error, "changes at the origin can't be heard");
                    logged = error;
                }
                backoff = if started.elapsed() > BACKOFF_MAX { BACKOFF_MIN } else { (backoff * 2).min(BACKOFF_MAX) };
                sleep(self.jitter(backoff)).await;
            }
        }
    }

    /// Half of a time to all of it: nodes that ask at once don't go on doing so.
    fn jitter(&self, time: Duration) -> Duration {
        time.mul_f64(self.group.node().with_rng(|rng| 0.5 + rng.f64() / 2.0))
    }

    /// Waits until there is something to do for this node. `is_urgent`: no other node may be listening, so it does not wait for a
    /// lock service that is away.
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

    /// Whether this node is one of the two that listen where there are no locks to choose them.
    fn is_fallback_listener(&self) -> bool {
        let (node, name) = (self.group.node(), self.group.name());
        let KeyPlace { owner, stand_in, .. } = node.place(name, name.as_bytes());
        [owner, stand_in].iter().flatten().any(|candidate| candidate == node.name())
    }

    async fn try_lock(&self, role: &str, wait: Duration) -> Result<Option<LockGuard>, Error> {
        let name = format!("larder-changes/{}/{role}", self.group.name());
        self.locks.lock(name).ttl(ROLE_TTL).wait(wait).try_acquire().await
    }

    /// Listens until the origin can't be heard any more, or the place is lost.
    async fn listen(&self, role: FeedRole, was_disconnected: bool) -> Result<(), LoadError> {
        let Ok(listening) = timeout(SUBSCRIBE_TIMEOUT, self.feed.listen()).await else {
            return Err(format!("the origin did not answer within {SUBSCRIBE_TIMEOUT:?}").into());
        };
        let mut changes = listening?;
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
        tracing::info!(group = %self.group.name(), "this node hears what changes at the origin, and tells the others");
        self.run_primary(changes, primary_lock).await
    }

    /// Remembers what is heard until the teller is gone, and tells it then. `None`: this node has lost its own place.
    async fn run_standby(
        &self,
        changes: &mut Changes,
        lock: LockGuard,
        was_disconnected: bool,
    ) -> Result<Option<Option<LockGuard>>, LoadError> {
        let gap = gap_max(lock.ttl());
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
                // The teller was there a moment ago.
                Ok(None) => {
                    has_overlap = since.elapsed() > overlap;
                    // While a member is away, the teller may still be retrying changes of any age.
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

    /// Invalidates what is heard until another node does it, or the origin can't be heard any more.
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

    /// Keeps the teller's lock, as far as there are locks. Ends when another node has it.
    async fn wait_until_replaced(&self, mut primary_lock: Option<LockGuard>) {
        loop {
            match &primary_lock {
                Some(lock) => lock.lost().await,
                None => sleep(self.jitter(ROLE_POLL_INTERVAL)).await,
            }
            // A lock that was lost here may last a moment yet where it is kept.
            primary_lock = match self.try_lock("tells", PRIMARY_LOCK_WAIT).await {
                Ok(None) => return,
                result => result.ok().flatten(),
            };
        }
    }
}

/// For how long a teller may have told nothing when its place is free, as far as the standby can know: since its node vanished, and
/// before that since it heard nothing.
fn gap_max(ttl: Duration) -> Duration {
    SILENCE_MAX + if ttl > ROLE_TTL { ttl * COARSE_TTLS } else { ROLE_TTL }
}

fn fail_if_closed(changed: Option<Result<Changed, LoadError>>) -> Result<Changed, LoadError> {
    changed.unwrap_or_else(|| Err("the origin has closed the connection".into()))
}

/// What was heard lately.
struct ReplayBuffer {
    retention: Duration,
    changes: VecDeque<(Instant, Changed)>,
    /// When something was forgotten too early, last.
    overflowed_at: Option<Instant>,
}

impl ReplayBuffer {
    /// Of so long.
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

    /// What is to be told once more; everything, where that may not be all that was changed.
    fn replay(self, has_overlap: bool) -> Box<dyn Iterator<Item = Changed> + Send> {
        if has_overlap && self.overflowed_at.is_none() {
            return Box::new(self.changes.into_iter().map(|(_, changed)| changed));
        }
        Box::new([Changed::Everything].into_iter())
    }
}
