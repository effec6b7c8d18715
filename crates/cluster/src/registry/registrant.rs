//! Implements membership on top of a [`Registry`].

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use larder_core::{Clock, Error, Member, MemberState, Members, Membership, Moment, Proof, membership::LOOK_TIME_MAX};
use parking_lot::Mutex;
use tokio::{
    sync::{Mutex as AsyncMutex, Notify, watch},
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    LEASE_TTL_MAX, LEASE_TTL_MIN, Registry, RegistryError,
    member_tracker::{MemberTracker, ReadOutcome},
    registration::{RegistrationRequest, RegistrationResult, RegistrationTask},
};
use crate::backoff::Backoff;

/// How often to read all members when the registry signals no change. Each read extends the time for which this node
/// may assume that it is a member (A2).
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The minimum number of reads per lease TTL, so that this node can still prove its membership if one read is lost.
const READS_PER_LEASE: u32 = 4;

/// The minimum interval between reads triggered by change notifications, so that a burst of changes shares one read.
const HINTED_READ_INTERVAL_MIN: Duration = Duration::from_millis(20);

/// The maximum retry delay. It is below a third of the shortest lease, so that renewals resume in time after an outage.
const BACKOFF_MAX: Duration = Duration::from_millis(250);

/// How long to wait for deregistration. A healthy registry needs milliseconds, and an unavailable one must not block
/// shutdown.
const LEAVE_TIME_MAX: Duration = Duration::from_secs(2);

/// A membership that keeps this node registered in a registry. See the aliases `Etcd` and `Consul` for how to create
/// one.
///
/// Dropping it stops its background tasks, and the registration then expires with its lease.
pub struct Registrant<R> {
    shared: Arc<RegistrantState<R>>,
    _tasks: JoinSet<()>,
}

/// State shared by a registrant's background tasks.
pub(super) struct RegistrantState<R> {
    pub(super) registry: R,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) lease_ttl: Duration,
    /// The registry's product name, for log messages.
    pub(super) registry_name: &'static str,
    members: watch::Sender<Members>,
    proof: watch::Sender<Option<Proof>>,
    pub(super) requests: watch::Sender<RegistrationRequest>,
    pub(super) outcome: watch::Sender<RegistrationResult>,
    /// Held for the duration of a read, so that reads are processed in the order they were sent.
    tracker: AsyncMutex<MemberTracker>,
    pub(super) entry: Mutex<RegistrationStatus>,
    /// Notified when a read shows that this node's registration is missing.
    pub(super) registration_missing: Notify,
    /// Counts the reads that differed from the previous read.
    changes: watch::Sender<u64>,
    /// Why the last periodic read failed, if it did.
    read_failure: Mutex<Option<RegistryError>>,
    seed: AtomicU64,
}

/// The last known status of this node's registration.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct RegistrationStatus {
    /// When the node registered, or `None` if it is not registered.
    pub(super) since: Option<Moment>,
    /// Set when a renewal finds the registration missing. Tells the next read that the registry may have dropped other
    /// live nodes too.
    pub(super) was_lost: bool,
}

impl<R: Registry> Registrant<R> {
    pub(crate) fn registry(&self) -> &R {
        &self.shared.registry
    }

    /// Spawns the background tasks. `me` is not registered until a state is announced. `seed` seeds the retry jitter.
    pub(crate) fn spawn(
        registry: R,
        registry_name: &'static str,
        me: Member,
        lease_ttl: Duration,
        clock: Arc<dyn Clock>,
        seed: u64,
    ) -> Result<Self, Error> {
        let me = Member { state: MemberState::Joining, ..me };
        let alone = Members::new([me.clone()])?;
        let lease_ttl = lease_ttl.clamp(LEASE_TTL_MIN, LEASE_TTL_MAX);
        let shared = Arc::new(RegistrantState {
            registry,
            clock,
            lease_ttl,
            registry_name,
            members: watch::Sender::new(alone.clone()),
            proof: watch::Sender::new(None),
            requests: watch::Sender::default(),
            outcome: watch::Sender::default(),
            tracker: AsyncMutex::new(MemberTracker::new(&me, lease_ttl, R::RECOVERY_LAG_MAX, alone)),
            entry: Mutex::default(),
            registration_missing: Notify::new(),
            changes: watch::Sender::default(),
            read_failure: Mutex::default(),
            seed: AtomicU64::new(seed),
        });
        let mut tasks = JoinSet::new();
        tasks.spawn(RegistrationTask::new(shared.clone(), me).run());
        tasks.spawn(shared.clone().poll_members());
        tasks.spawn(shared.clone().read_members_on_change());
        Ok(Self { shared, _tasks: tasks })
    }
}

impl<R: Registry> Membership for Registrant<R> {
    fn members(&self) -> watch::Receiver<Members> {
        self.shared.members.subscribe()
    }

    fn announce(&self, state: MemberState) -> BoxFuture<'_, Result<(), Error>> {
        let sequence = self.shared.request_state(Some(state));
        Box::pin(self.shared.wait_for_result(sequence))
    }

    fn leave(&self) -> BoxFuture<'_, ()> {
        let sequence = self.shared.request_state(None);
        self.shared.proof.send_replace(None);
        Box::pin(async move {
            // On timeout, the registration expires with its lease.
            let _in_time = timeout(LEAVE_TIME_MAX, self.shared.wait_for_result(sequence)).await;
        })
    }

    fn failure_timeout(&self) -> Duration {
        self.shared.lease_ttl
    }

    fn registry_failure(&self) -> Option<String> {
        let failure = self.shared.read_failure.lock().clone()?;
        Some(format!("the member list can't be read from {}: {failure}", self.shared.registry_name))
    }

    fn look(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let requested_at = self.shared.clock.now();
            // On timeout, periodic polling picks up any change.
            let _in_time = timeout(LOOK_TIME_MAX, self.shared.ensure_members_read_after(requested_at)).await;
        })
    }

    fn authority(&self) -> Option<watch::Receiver<Option<Proof>>> {
        Some(self.shared.proof.subscribe())
    }
}

impl<R: Registry> RegistrantState<R> {
    /// Asks the registration task to publish `state`. Returns the request's sequence number.
    fn request_state(&self, state: Option<MemberState>) -> u64 {
        let mut sequence = 0;
        self.requests.send_modify(|request| {
            *request = RegistrationRequest { sequence: request.sequence + 1, state };
            sequence = request.sequence;
        });
        sequence
    }

    /// Waits for the result of the given request, or of a later one that superseded it.
    async fn wait_for_result(&self, sequence: u64) -> Result<(), Error> {
        let mut outcomes = self.outcome.subscribe();
        let outcome = outcomes.wait_for(|outcome| outcome.sequence >= sequence).await;
        // Cannot fail, because `self` owns the sender.
        outcome.map_or(Ok(()), |outcome| outcome.result.clone())
    }

    /// Creates a backoff with a different seed for each task.
    pub(super) fn backoff(&self) -> Backoff {
        Backoff::new(BACKOFF_MAX, self.seed.fetch_add(1, Ordering::Relaxed))
    }

    async fn poll_members(self: Arc<Self>) {
        let mut backoff = self.backoff();
        let mut is_unavailable = false;
        // A refusal needs operator action, so log each new one even if an outage was already logged.
        let mut refused = None;
        loop {
            let requested_at = self.clock.now();
            let read = self.ensure_members_read_after(requested_at).await;
            *self.read_failure.lock() = read.clone().err();
            let delay = match read {
                Ok(()) => {
                    if is_unavailable {
                        tracing::info!("{} is available again", self.registry_name);
                    }
                    (is_unavailable, refused) = (false, None);
                    backoff.reset();
                    let interval = POLL_INTERVAL.min(self.lease_ttl / READS_PER_LEASE);
                    interval.saturating_sub(self.clock.now().since(requested_at))
                }
                Err(failure) => {
                    let is_new = matches!(failure, RegistryError::Refused(_)) && refused.as_ref() != Some(&failure);
                    if !is_unavailable || is_new {
                        tracing::warn!("{} can't be read, keeping the last member list: {failure}", self.registry_name);
                    }
                    is_unavailable = true;
                    if is_new {
                        refused = Some(failure);
                    }
                    backoff.next()
                }
            };
            sleep(delay).await;
        }
    }

    /// Reads the members whenever the registry hints at a change.
    async fn read_members_on_change(self: Arc<Self>) {
        let mut backoff = self.backoff();
        let mut changes = self.changes.subscribe();
        loop {
            changes.mark_unchanged();
            let last_rank = self.tracker.lock().await.last_read().map(|(_, listed)| listed.rank());
            let hint = async {
                match last_rank {
                    Some(rank) => self.registry.wait_for_change(rank).await,
                    None => std::future::pending().await,
                }
            };
            let hinted = tokio::select! {
                hinted = hint => hinted,
                // Another read saw the change first, so the hint is late or lost.
                _ = changes.changed() => Ok(()),
            };
            let read = match hinted {
                Ok(()) => self.ensure_members_read_after(self.clock.now()).await,
                failed => failed,
            };
            let delay = match read {
                Ok(()) => {
                    backoff.reset();
                    HINTED_READ_INTERVAL_MIN
                }
                Err(_) => backoff.next(),
            };
            sleep(delay).await;
        }
    }

    /// Reads all members, unless a read sent after `moment` has already succeeded.
    async fn ensure_members_read_after(&self, moment: Moment) -> Result<(), RegistryError> {
        let mut tracker = self.tracker.lock().await;
        if tracker.last_read().is_some_and(|(sent, _)| *sent > moment) {
            return Ok(());
        }
        let sent = self.clock.now();
        tracker.record_process_running(sent);
        let read = self.registry.read().await;
        let now = self.clock.now();
        tracker.record_process_running(now);
        let read = read?;
        let mut entry = self.entry.lock();
        if std::mem::take(&mut entry.was_lost) {
            tracker.mark_suspect(now);
        }
        let ReadOutcome { members, proof, is_self_listed, has_changed } =
            tracker.apply_read(sent, now, read, entry.since);
        if !is_self_listed && entry.since.is_some_and(|since| since < sent) {
            entry.since = None;
            self.registration_missing.notify_one();
        }
        drop(entry);
        // Publish the member list first, so that the node never gets a proof for a list that it has not seen (A2).
        self.members.send_if_modified(|current| {
            let has_changed = *current != members;
            *current = members;
            has_changed
        });
        // Check under the proof's lock, so that no proof is published after `leave` has cleared it.
        self.proof.send_modify(|current| *current = proof.filter(|_| !self.requests.borrow().is_leave()));
        if has_changed {
            self.changes.send_modify(|count| *count += 1);
        }
        Ok(())
    }
}
