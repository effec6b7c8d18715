//! [`InvalidationPath`]: accepts the invalidations of keys, tags and the whole group, and never gives one up (T5).
//!
//! A lost invalidation leaves an old value until its ttl ends, and most groups have none. So a caller repeats its
//! invalidation until its deadline, and then leaves it in the backlog (`backlog.rs`), where the background repeats it
//! (`courier.rs`) or, after a stop, a peer does. A single attempt is in `keys.rs` for a key, and in `../marks/` for tags and the group.
//!
//! A caller does not wait for a member of a static list that refuses connections, because that can last for hours.

mod backlog;
mod courier;
mod keys;

use std::{collections::BTreeSet, future::pending, sync::Arc, time::Duration};

use futures_util::future::{BoxFuture, join_all, join3};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

pub(super) use self::keys::KeyRemoval;
use self::{
    backlog::Invalidation,
    keys::{InvalidationOutcome, KeyInvalidator},
};
pub use self::{
    backlog::{BacklogStats, INVALIDATION_BACKLOG_MAX},
    courier::InvalidationCourier,
};
use super::{
    admission::GroupAdmission,
    cache::LocalCache,
    insight::RequestCounters,
    marks::{GroupMarks, MARKS_AT_ONCE_MAX},
    origin_calls::OriginCalls,
    parts::GroupParts,
    read::ReadPath,
    write::WritePath,
};
use crate::{
    Error, ErrorKind, Key, Version,
    cluster::{Backoff, Cluster, KeyRoute, Peer},
    message::{InvalidationTarget, TIMEOUT_MAX},
    ownership::SlotGate,
    ports::change_feed::Changed,
    store::{Mark, Tag, section::Section},
};

/// The maximum number of keys in one [`Group::invalidate_many`](crate::Group::invalidate_many).
pub const INVALIDATE_MANY_MAX: usize = 1_000;

/// Checks the number and the form of the keys that one request invalidates.
fn check_invalidated_keys(keys: &[impl AsRef<[u8]>]) -> Result<(), Error> {
    if keys.len() > INVALIDATE_MANY_MAX {
        let message = format!("{} keys in one request: the limit is {INVALIDATE_MANY_MAX}", keys.len());
        return Err(Error::new(ErrorKind::Invalid, message));
    }
    keys.iter().try_for_each(|key| Key::check(key.as_ref()))
}

/// A caller makes no further attempt with less time than this, which would hardly cover its round trips.
const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(50);

/// How long a caller waits for the other members' clocks if the key's owner is down. They answer within milliseconds.
const CLOCKS_WAIT_MAX: Duration = Duration::from_millis(100);

/// How long the first attempt may take to remove a value that can't be loaded again, beyond waiting for hot copies. A
/// link gives up on a silent peer sooner.
const FIRST_ATTEMPT_TIME: Duration = Duration::from_secs(2);

/// The least time that a first attempt gets in a strong group, if its caller has that much.
const FIRST_ATTEMPT_TIME_MIN: Duration = Duration::from_millis(500);

/// When a caller should send an invalidation again.
const RETRY_AFTER: Duration = Duration::from_secs(1);

type AttemptResult = Result<InvalidationOutcome, Error>;

/// Accepts the invalidations of this node's callers, and delivers them.
pub struct InvalidationPath {
    cluster: Arc<Cluster>,
    gate: Arc<SlotGate>,
    cache: Arc<LocalCache>,
    admission: Arc<GroupAdmission>,
    marks: Arc<GroupMarks>,
    origin: Arc<OriginCalls>,
    counters: Arc<RequestCounters>,
    writes: Arc<WritePath>,
    pub(super) courier: Arc<InvalidationCourier>,
}

/// An invalidation whose caller waits. It goes to the backlog if the caller gives up or is cancelled.
struct AwaitedInvalidation<'a> {
    courier: &'a Arc<InvalidationCourier>,
    invalidation: Invalidation,
    is_finished: bool,
}

impl Drop for AwaitedInvalidation<'_> {
    fn drop(&mut self) {
        if self.is_finished || self.courier.has_stopped() {
            self.courier.finish(&self.invalidation);
        } else {
            self.courier.queue(Invalidation { is_repeat: true, ..self.invalidation.clone() });
        }
    }
}

impl InvalidationPath {
    pub(super) fn new(parts: &GroupParts, reads: &Arc<ReadPath>, writes: &Arc<WritePath>) -> Self {
        Self {
            cluster: parts.cluster.clone(),
            gate: parts.gate.clone(),
            cache: parts.cache.clone(),
            admission: parts.admission.clone(),
            marks: parts.marks.clone(),
            origin: parts.origin.clone(),
            counters: parts.counters.clone(),
            writes: writes.clone(),
            courier: Arc::new(InvalidationCourier::new(parts, KeyInvalidator::new(parts, reads, writes))),
        }
    }

    /// Boxed, so that it does not enlarge the futures of other writes.
    pub(super) fn invalidate_key<'a>(
        &'a self,
        key: &'a [u8],
        removal: KeyRemoval,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Option<Version>, Error>> {
        Box::pin(async move {
            let awaited = self.accept(InvalidationTarget::Key(Key::copy_from(key)?));
            self.deliver(awaited, removal, timeout).await
        })
    }

    pub(super) async fn invalidate_keys<K: AsRef<[u8]>>(&self, keys: &[K], timeout: Duration) -> Result<(), Error> {
        check_invalidated_keys(keys)?;
        // All keys are accepted at once, so that neither an error nor a cancellation leaves one out.
        let mut deliveries = Vec::new();
        let (now, has_room) = (self.cluster.identity().now(), !self.courier.stats().is_full);
        for key in keys {
            let key = Key::copy_from(key.as_ref())?;
            // Such an invalidation can't fail or be cancelled, so it needs no place in the backlog and no timers.
            if has_room && self.writes.invalidate_at_once(&key, now) {
                continue;
            }
            let awaited = self.accept(InvalidationTarget::Key(key));
            deliveries.push(self.deliver(awaited, KeyRemoval::PLAIN, timeout));
        }
        join_all(deliveries).await.into_iter().try_for_each(|result| result.map(drop))
    }

    pub(super) async fn invalidate_tags<T: AsRef<[u8]>>(&self, tags: &[T], timeout: Duration) -> Result<(), Error> {
        let marks = self.marks_for_tags(tags);
        let parts = marks.chunks(MARKS_AT_ONCE_MAX).map(|marks| self.invalidate_marks(marks.into(), timeout));
        join_all(parts).await.into_iter().collect()
    }

    /// Invalidates keys, any number of tags and, with `all`, the whole group. If a key is malformed or there are too
    /// many, nothing is invalidated.
    pub async fn invalidate_selection(
        &self,
        keys: &[impl AsRef<[u8]>],
        tags: &[impl AsRef<[u8]>],
        all: bool,
        timeout: Duration,
    ) -> Result<(), Error> {
        check_invalidated_keys(keys)?;
        // The parts run together, so that one that fails or waits does not keep the others from being accepted.
        let whole_group = async { if all { self.invalidate_marks(vec![Mark::All], timeout).await } else { Ok(()) } };
        let tags = join_all(tags.chunks(MARKS_AT_ONCE_MAX).map(|tags| self.invalidate_tags(tags, timeout)));
        let (whole_group, tags, keys) = join3(whole_group, tags, self.invalidate_keys(keys, timeout)).await;
        keys.and(whole_group).and(tags.into_iter().collect())
    }

    /// Returns false if the transport can't carry the invalidation of a section.
    #[must_use]
    pub fn can_invalidate_sections(&self) -> bool {
        self.cluster.can_broadcast_marks()
    }

    /// Invalidates the keys of `section` and cancels their fill tickets, on all nodes.
    pub async fn invalidate_section(&self, section: Section, timeout: Duration) -> Result<(), Error> {
        self.invalidate_marks(vec![Mark::Tag(section.tag())], timeout).await
    }

    /// Returns the distinct marks that `names` hash to, in all spellings in which keys may have those tags.
    fn marks_for_tags<T: AsRef<[u8]>>(&self, names: &[T]) -> Vec<Mark> {
        let mut tags = BTreeSet::new();
        for name in names.iter().map(AsRef::as_ref) {
            tags.insert(Tag::of(name));
            tags.extend(self.origin.tag_spellings(name).iter().map(|name| Tag::of(name)));
        }
        tags.into_iter().map(Mark::Tag).collect()
    }

    pub(super) async fn invalidate_marks(&self, marks: Vec<Mark>, timeout: Duration) -> Result<(), Error> {
        if marks.is_empty() {
            return Ok(());
        }
        self.deliver(self.accept(InvalidationTarget::Marks(marks)), KeyRemoval::PLAIN, timeout).await.map(drop)
    }

    /// Invalidates a change at the origin in the background. A feed can't send it again, so a full backlog counts as a
    /// gap in it. Only a transport that can't invalidate the group has to refuse the change.
    pub(super) fn queue_change(&self, changed: Changed) {
        let target = match changed {
            Changed::Key(key) => InvalidationTarget::Key(key),
            Changed::Tag(tag) => InvalidationTarget::Marks(self.marks_for_tags(&[tag])),
            Changed::Everything => InvalidationTarget::Marks(vec![Mark::All]),
        };
        if self.cluster.can_broadcast_marks() {
            self.courier.drop_group_if_full();
        } else if self.courier.stats().is_full {
            return self.counters.failed.writes.add_request(&backlog_full_error());
        }
        self.courier.queue(self.courier.accept(target));
    }

    fn accept(&self, target: InvalidationTarget) -> Result<AwaitedInvalidation<'_>, Error> {
        if self.courier.stats().is_full {
            return Err(backlog_full_error());
        }
        Ok(AwaitedInvalidation {
            courier: &self.courier,
            invalidation: self.courier.accept(target),
            is_finished: false,
        })
    }

    /// Runs a caller's invalidation, and counts it if it fails or was not `accepted`.
    fn deliver<'a>(
        &'a self,
        accepted: Result<AwaitedInvalidation<'a>, Error>,
        removal: KeyRemoval,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Option<Version>, Error>> {
        let delivery = move || async move {
            let mut awaited = accepted?;
            let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
            if let Err(refusal) = self.check_serving(deadline).await {
                // A refusal promises that nothing is removed, which matters only if it can't be loaded again.
                awaited.is_finished = !self.cache.is_reproducible();
                return Err(refusal);
            }
            self.repeat_until(awaited, removal, deadline).await
        };
        Box::pin(async move {
            let result = self.cluster.runtime().run(delivery).await;
            result.inspect_err(|error| self.counters.failed.writes.add_request(error))
        })
    }

    async fn check_serving(&self, deadline: Instant) -> Result<(), Error> {
        self.cluster.check_may_wait()?;
        if !self.cluster.has_quorum() {
            // A node that has just started or resumed gets its quorum within a round trip.
            let _in_time = timeout_at(deadline, self.gate.confirm_membership()).await;
        }
        self.cluster.check_running()?;
        self.cache.check_sharding()
    }

    /// Makes attempts until one succeeds, the deadline is near, or a member that they need is down.
    ///
    /// The first attempt at a key removes any value. If that can't be loaded again, the attempt gets a short deadline,
    /// and the caller waits for that if the attempt is unanswered (T6). Otherwise:
    ///
    /// 1. The first attempt is delayed in the network.
    /// 2. A repeat succeeds, and the caller puts a new value.
    /// 3. The first attempt arrives, and removes that value.
    ///
    /// In a strong group the repeats wait too. Other clients could otherwise see one invalidation remove two values.
    async fn repeat_until(
        &self,
        mut awaited: AwaitedInvalidation<'_>,
        removal: KeyRemoval,
        deadline: Instant,
    ) -> Result<Option<Version>, Error> {
        let is_key = matches!(awaited.invalidation.target, InvalidationTarget::Key(_));
        let may_harm = is_key && !self.cache.is_reproducible();
        let short_deadline = deadline.min(Instant::now() + FIRST_ATTEMPT_TIME + self.cache.config().hot_lease);
        let mut first_deadline = if may_harm { short_deadline } else { deadline };
        if may_harm && self.cache.is_strong() {
            // Half the time is left for a repeat, unless that would cut a healthy attempt short.
            let half = deadline.saturating_duration_since(Instant::now()) / 2;
            first_deadline = first_deadline.min(Instant::now() + half.max(FIRST_ATTEMPT_TIME_MIN));
            awaited.invalidation.repeat_after = Some(first_deadline);
        }
        let mut result = self.attempt_unless_down(&mut awaited.invalidation, removal.clone(), first_deadline).await?;
        let may_arrive_late = may_harm && result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Indeterminate);
        if may_arrive_late && let Some(repeat_after) = awaited.invalidation.repeat_after {
            sleep_until(repeat_after).await;
        }
        awaited.invalidation.repeat_after = None;
        let mut backoff = Backoff::default();
        while let Err(error) = &result
            && self.courier.will_repeat(error)
        {
            let time_left = deadline.saturating_duration_since(Instant::now());
            if time_left <= ATTEMPT_TIME_MIN {
                return Err(unconfirmed_error(cause_of(error)));
            }
            let _in_time = timeout(time_left / 2, backoff.wait(&self.cluster)).await;
            result = self.attempt_unless_down(&mut awaited.invalidation, removal.clone(), deadline).await?;
            // This node has stopped, and its refusal would deny what the earlier attempts may have done.
            if result.is_err() && self.courier.has_stopped() {
                let message = "the node stopped before the invalidation was confirmed: send it to another node";
                return Err(Error::new(ErrorKind::Indeterminate, message).with_retry_after(RETRY_AFTER));
            }
        }
        awaited.is_finished = true;
        if may_arrive_late {
            sleep_until(first_deadline).await;
        }
        match result? {
            InvalidationOutcome::Applied(version) => Ok(version),
            // The newer value may be an edit of the older one, so only the caller can tell whether it should go.
            InvalidationOutcome::Overtaken => {
                let message = "the key was written while its invalidation was repeated, and keeps the newer value";
                Err(Error::new(ErrorKind::Indeterminate, message).with_retry_after(RETRY_AFTER))
            }
        }
    }

    /// Returns the result of one attempt, or fails if a member that it needs is down.
    async fn attempt_unless_down(
        &self,
        invalidation: &mut Invalidation,
        removal: KeyRemoval,
        deadline: Instant,
    ) -> Result<AttemptResult, Error> {
        let InvalidationTarget::Key(key) = &invalidation.target else {
            // The attempt runs to its end, so that the other members have raised their marks.
            let result = self.courier.attempt(invalidation, removal, deadline).await;
            let will_repeat = result.as_ref().is_err_and(|error| self.courier.will_repeat(error));
            if will_repeat && let Some(peer) = self.cluster.view().peers().find(|it| self.cluster.failover.is_down(it))
            {
                return Err(member_down_error(peer));
            }
            return Ok(result);
        };
        let key = key.clone();
        // The attempt is a write, which would wait for a failover (W8).
        let owner = tokio::select! {
            biased;
            result = self.courier.attempt(invalidation, removal, deadline) => return Ok(result),
            owner = self.wait_until_owner_is_down(&key, deadline) => owner,
        };
        if !self.cache.is_reproducible() {
            // The cutoff can't pass the time at which the caller gives up (T6). If the owner's clock was fast, its
            // backup may have a value with a later timestamp than this node has seen.
            let until = deadline.min(Instant::now() + CLOCKS_WAIT_MAX);
            let note = |reading| invalidation.cutoff.allow_for_clock(reading, &self.cluster);
            let _unheard = self.marks.read_clocks(&self.cluster.view(), until, note).await;
        }
        Err(member_down_error(&owner))
    }

    async fn wait_until_owner_is_down(&self, key: &Key, deadline: Instant) -> Arc<Peer> {
        let route = self.admission.locate_owner(self.cache.slot_of(key), key.as_bytes());
        let KeyRoute::Remote(owner) = route else { return pending().await };
        self.cluster.failover.wait_until_down(&owner, deadline).await;
        owner
    }
}

fn backlog_full_error() -> Error {
    let message = format!(
        "{INVALIDATION_BACKLOG_MAX} earlier invalidations have not reached their nodes yet: nothing was invalidated, \
         try again once all members are reachable"
    );
    Error::new(ErrorKind::Overloaded, message).with_retry_after(RETRY_AFTER)
}

/// Leaves out what follows the colon, which is advice for a request that has ended.
fn cause_of(error: &Error) -> &str {
    error.message().split_once(": ").map_or(error.message(), |(cause, _)| cause)
}

fn member_down_error(peer: &Peer) -> Error {
    let name = &peer.member().name;
    unconfirmed_error(&format!("node {name:?} is down, and has to be started or taken off the member list"))
}

fn unconfirmed_error(cause: &str) -> Error {
    let message = format!(
        "{cause}: old values may still be served, so send the invalidation again until it succeeds; this node repeats \
         it too, but would forget it in a crash"
    );
    Error::new(ErrorKind::Indeterminate, message).with_retry_after(RETRY_AFTER)
}
