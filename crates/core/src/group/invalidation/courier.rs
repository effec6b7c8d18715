//! [`InvalidationCourier`] makes the attempts at a group's invalidations, and repeats those in the backlog (T5).

use std::{
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use super::{
    FIRST_ATTEMPT_TIME,
    backlog::{Backlog, BacklogStats, Destination, Invalidation},
    backlog_full_error,
    keys::{InvalidationOutcome, KeyInvalidator, KeyRemoval},
};
use crate::{
    Error, ErrorKind,
    cluster::Cluster,
    group::{
        cache::LocalCache,
        marks::{Cutoff, GroupMarks},
        parts::GroupParts,
    },
    message::{Condition, InvalidationTarget, PendingInvalidation, call},
    store::Mark,
    types::Refusal,
};

/// How long an attempt in the background may take, beyond waiting for hot copies. Long enough to detect that a member
/// has just died.
const ATTEMPT_TIME: Duration = Duration::from_secs(5);

/// How long a worker rests after a failure. Jitter shortens it by up to half.
const REPEAT_DELAY: Duration = Duration::from_secs(1);

/// The minimum interval between warnings about failed attempts.
const WARN_EVERY: Duration = Duration::from_secs(60);

/// How often a stopping node looks whether its backlog is delivered.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Repeats the invalidations that have not arrived yet.
pub struct InvalidationCourier {
    cluster: Arc<Cluster>,
    cache: Arc<LocalCache>,
    marks: Arc<GroupMarks>,
    keys: KeyInvalidator,
    backlog: Mutex<Backlog>,
    warned_at: Mutex<Option<Instant>>,
    is_closed: AtomicBool,
}

impl InvalidationCourier {
    pub(super) fn new(parts: &GroupParts, keys: KeyInvalidator) -> Self {
        Self {
            cluster: parts.cluster.clone(),
            cache: parts.cache.clone(),
            marks: parts.marks.clone(),
            keys,
            backlog: Mutex::default(),
            warned_at: Mutex::default(),
            is_closed: AtomicBool::default(),
        }
    }

    /// Describes the invalidations that this node has not delivered yet.
    pub fn stats(&self) -> BacklogStats {
        let stats = self.backlog.lock().stats();
        BacklogStats { is_full: stats.is_full && !self.may_drop_group(), ..stats }
    }

    /// Waits until the invalidations so far are delivered, or until `deadline`. Returns how many are left.
    pub async fn wait_until_delivered(&self, deadline: Instant) -> usize {
        let started_at = Instant::now();
        loop {
            let left = self.backlog.lock().pending_from(started_at);
            if left == 0 || Instant::now() + STOP_POLL_INTERVAL > deadline {
                return left;
            }
            sleep(STOP_POLL_INTERVAL).await;
        }
    }

    /// Ends the repeats, whose tasks would otherwise keep a closed group and its node alive.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Relaxed);
    }

    pub(super) fn has_stopped(&self) -> bool {
        self.is_closed.load(Relaxed) || self.cluster.contact().has_ended() || self.marks.is_frozen()
    }

    /// Starts an invalidation, which the caller must either [finish](Self::finish) or [queue](Self::queue).
    pub(super) fn accept(&self, target: InvalidationTarget) -> Invalidation {
        self.accept_with(target, Cutoff::now(&self.cluster))
    }

    fn accept_with(&self, target: InvalidationTarget, cutoff: Cutoff) -> Invalidation {
        let stand_in_time = if self.cache.is_strong() { Duration::ZERO } else { self.cache.config().hot_lease };
        let stand_ins_expire_at = Instant::now() + stand_in_time;
        self.backlog.lock().accept(|number| Invalidation {
            number,
            target,
            cutoff,
            is_repeat: false,
            stand_ins_expire_at,
            repeat_after: None,
        })
    }

    pub(super) fn finish(&self, invalidation: &Invalidation) {
        self.backlog.lock().finish(invalidation.number);
    }

    pub(super) async fn attempt(
        &self,
        invalidation: &mut Invalidation,
        removal: KeyRemoval,
        deadline: Instant,
    ) -> Result<InvalidationOutcome, Error> {
        let is_repeat = mem::replace(&mut invalidation.is_repeat, true);
        if is_repeat {
            self.backlog.lock().end_first_attempt(invalidation.number);
        }
        let cutoff = &mut invalidation.cutoff;
        self.cluster.check_may_wait()?;
        self.cache.check_sharding()?;
        let key = match &invalidation.target {
            InvalidationTarget::Key(key) => key,
            InvalidationTarget::Marks(marks) => {
                self.marks.try_invalidate(marks, cutoff, is_repeat, deadline).await?;
                return Ok(InvalidationOutcome::Applied(None));
            }
        };
        let result = if is_repeat && !self.cache.is_reproducible() {
            Box::pin(self.keys.remove_if_older(key, cutoff, deadline)).await
        } else {
            self.keys.remove_value(key, removal, Condition::Always, cutoff, deadline).await
        };
        let is_cached_nowhere = result.as_ref().is_err_and(|error| error.refusal() == Some(Refusal::NoGroup))
            && Instant::now() >= invalidation.stand_ins_expire_at
            && self.keys.has_owner_without_group(key, deadline).await;
        if is_cached_nowhere { Ok(InvalidationOutcome::Applied(None)) } else { result }
    }

    /// Returns whether a caller's attempt that has failed with `error` is to be repeated.
    pub(super) fn will_repeat(&self, error: &Error) -> bool {
        (error.is_retryable() || error.kind() == ErrorKind::Indeterminate) && !self.has_stopped()
    }

    /// Leaves an invalidation to the background. It has been accepted, so it is queued even if the backlog is full.
    pub(super) fn queue(self: &Arc<Self>, invalidation: Invalidation) {
        self.push(invalidation);
        if self.may_drop_group() {
            self.drop_group_if_full();
        }
    }

    fn may_drop_group(&self) -> bool {
        self.cache.is_reproducible() && self.cluster.can_broadcast_marks()
    }

    /// Replaces a full backlog with one invalidation of the whole group.
    pub(super) fn drop_group_if_full(self: &Arc<Self>) {
        if !self.backlog.lock().is_full() {
            return;
        }
        tracing::warn!(group = %self.cache.name(), "too many invalidations are pending: invalidating the whole group");
        let mut whole_group = self.accept(InvalidationTarget::Marks(vec![Mark::All]));
        self.backlog.lock().replace_with(&mut whole_group);
        self.push(whole_group);
    }

    fn push(self: &Arc<Self>, mut invalidation: Invalidation) {
        invalidation.cutoff.limit_to_now(&self.cluster);
        let destination = match &invalidation.target {
            InvalidationTarget::Key(key) => {
                let view = self.cluster.view();
                Destination::Owner(view.owner(self.cache.slot_of(key), key.as_bytes()).map(|owner| owner.name.clone()))
            }
            InvalidationTarget::Marks(_) if invalidation.is_repeat => Destination::RemainingMembers,
            InvalidationTarget::Marks(_) => Destination::AllMembers,
        };
        let needs_worker = self.backlog.lock().push(destination.clone(), invalidation);
        if needs_worker {
            self.cluster.runtime().spawn(self.clone().work(destination));
        }
    }

    async fn work(self: Arc<Self>, destination: Destination) {
        while !self.has_stopped() {
            let Some(mut invalidation) = self.backlog.lock().take(&destination) else { return };
            if let Some(repeat_after) = invalidation.repeat_after {
                sleep_until(repeat_after).await;
            }
            let deadline = Instant::now() + ATTEMPT_TIME + self.cache.config().hot_lease;
            match self.attempt(&mut invalidation, KeyRemoval::PLAIN, deadline).await {
                Ok(_) => self.finish(&invalidation),
                Err(_) if self.has_stopped() => return,
                // No caller is left to judge an error, so only a request that can never succeed is given up.
                Err(error) if error.refusal() != Some(Refusal::Unsupported) => {
                    self.warn(&error);
                    sleep(self.cluster.jittered(REPEAT_DELAY)).await;
                    self.queue(invalidation);
                }
                Err(error) => {
                    tracing::error!(group = %self.cache.name(), %error, "an invalidation can't be carried out");
                    self.finish(&invalidation);
                }
            }
        }
    }

    fn warn(&self, error: &Error) {
        let mut warned_at = self.warned_at.lock();
        if warned_at.is_none_or(|at| at.elapsed() > WARN_EVERY) {
            *warned_at = Some(Instant::now());
            tracing::warn!(group = %self.cache.name(), %error, "an invalidation has not arrived yet, and is repeated");
        }
    }
}

/// How the backlog of a stopping node moves to a peer.
impl InvalidationCourier {
    /// Lists the invalidations that this node has not delivered yet.
    pub fn pending(&self) -> Vec<PendingInvalidation> {
        let backlog = self.backlog.lock();
        backlog.all().map(|it| it.cutoff.describe(it.target.clone(), &self.cluster)).collect()
    }

    /// Lists those that apply to saved values (N4). A first attempt must not, because it may yet be refused, which
    /// promises that nothing is removed. Or it arrives afterwards, and removes a second value.
    pub(crate) fn repeated(&self) -> Vec<PendingInvalidation> {
        let backlog = self.backlog.lock();
        let repeated = backlog.all().filter(|it| !backlog.is_in_first_attempt(it.number));
        repeated.map(|it| it.cutoff.describe(it.target.clone(), &self.cluster)).collect()
    }

    /// Asks `peer` to repeat the `pending` invalidations. Returns whether it has agreed.
    pub(crate) async fn hand_over(&self, peer: &str, pending: &[PendingInvalidation], timeout: Duration) -> bool {
        let call = call::adopt_invalidations(self.cache.peer_name().clone(), pending.to_vec());
        match self.cluster.ask(peer, call, timeout).await {
            Ok(()) => true,
            Err(failure) => {
                tracing::debug!(peer, %failure, "a peer has not taken over the pending invalidations");
                false
            }
        }
    }

    pub(crate) fn adopt(self: &Arc<Self>, pending: Vec<PendingInvalidation>) -> Result<(), Error> {
        if self.has_stopped() {
            return Err(Error::new(ErrorKind::Draining, "this node repeats no more invalidations"));
        }
        if self.stats().is_full {
            return Err(backlog_full_error());
        }
        // In a strong group, an attempt of the sender may have removed a value, or may still do so (T6).
        let is_strong = self.cache.is_strong();
        let repeat_after = is_strong.then(|| Instant::now() + FIRST_ATTEMPT_TIME + self.cache.config().hot_lease);
        for invalidation in pending {
            let mut cutoff = Cutoff::resume(&invalidation, &self.cluster);
            cutoff.is_final = is_strong && matches!(invalidation.target, InvalidationTarget::Key(_));
            let accepted = self.accept_with(invalidation.target, cutoff);
            self.queue(Invalidation { is_repeat: true, repeat_after, ..accepted });
        }
        Ok(())
    }
}
