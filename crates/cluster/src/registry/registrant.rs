//! [`Registrant`]: a membership made of a [`Registry`].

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

/// How often all members are read where nothing hints at a change (rule A2).
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The same for short leases: a proof must not run out before the next one comes, also if one read is lost.
const READS_PER_LEASE: u32 = 4;

/// The least time between two reads that hints ask for, so that a burst of changes is a few reads and not one each.
const HINTED_READ_INTERVAL_MIN: Duration = Duration::from_millis(20);

/// The longest wait before a registry that is away is tried again. Well below a third of the shortest lease, so that
/// entries are renewed in time once it is back.
const BACKOFF_MAX: Duration = Duration::from_millis(250);

/// How long leaving may take: a registry that is well needs milliseconds, and one that is away is not waited for.
const LEAVE_TIME_MAX: Duration = Duration::from_secs(2);

/// A membership in which this node has an entry in a registry that it keeps alive: `Etcd` is one, and `Consul`, where it is told
/// how they are begun. Its tasks end with it; its entry then ends with its lease.
pub struct Registrant<R> {
    shared: Arc<RegistrantState<R>>,
    _tasks: JoinSet<()>,
}

/// What the tasks of a registrant share.
pub(super) struct RegistrantState<R> {
    pub(super) registry: R,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) lease_ttl: Duration,
    /// What people call the registry, for the log.
    pub(super) registry_name: &'static str,
    members: watch::Sender<Members>,
    proof: watch::Sender<Option<Proof>>,
    pub(super) requests: watch::Sender<RegistrationRequest>,
    pub(super) outcome: watch::Sender<RegistrationResult>,
    /// Held for the time of a read, so that reads are judged in the order in which they were sent.
    tracker: AsyncMutex<MemberTracker>,
    pub(super) entry: Mutex<RegistrationStatus>,
    /// A read showed that the entry is missing.
    pub(super) registration_missing: Notify,
    /// Counts reads that showed something else than the one before.
    changes: watch::Sender<u64>,
    seed: AtomicU64,
}

/// What this node knows of its own entry.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct RegistrationStatus {
    /// Since when it is there.
    pub(super) since: Option<Moment>,
    /// It was found missing, and reads have not been told yet.
    pub(super) was_lost: bool,
}

impl<R: Registry> Registrant<R> {
    /// Begins to follow the registry. `me` is what this node says of itself; its entry is made when a state is announced.
    /// `seed` is the start of what chance decides.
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
            seed: AtomicU64::new(seed),
        });
        let mut tasks = JoinSet::new();
        tasks.spawn(RegistrationTask::new(shared.clone(), me).run());
        tasks.spawn(shared.clone().poll_members());
        tasks.spawn(shared.clone().follow_hints());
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
            // Who is not off by then is off when the lease ends.
            let _in_time = timeout(LEAVE_TIME_MAX, self.shared.wait_for_result(sequence)).await;
        })
    }

    fn look(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let requested_at = self.shared.clock.now();
            // What could not be found out by then is found out by the reads that follow.
            let _in_time = timeout(LOOK_TIME_MAX, self.shared.read_since(requested_at)).await;
        })
    }

    fn authority(&self) -> Option<watch::Receiver<Option<Proof>>> {
        Some(self.shared.proof.subscribe())
    }
}

impl<R: Registry> RegistrantState<R> {
    /// Has the keeper do it, and tells the wish's number.
    fn request_state(&self, state: Option<MemberState>) -> u64 {
        let mut sequence = 0;
        self.requests.send_modify(|request| {
            *request = RegistrationRequest { sequence: request.sequence + 1, state };
            sequence = request.sequence;
        });
        sequence
    }

    /// What came of a wish, or of a later one.
    async fn wait_for_result(&self, sequence: u64) -> Result<(), Error> {
        let mut outcomes = self.outcome.subscribe();
        let outcome = outcomes.wait_for(|outcome| outcome.sequence >= sequence).await;
        // The sender is there as long as this is.
        outcome.map_or(Ok(()), |outcome| outcome.result.clone())
    }

    /// Waits for the next try, in each task from another start of chance.
    pub(super) fn backoff(&self) -> Backoff {
        Backoff::new(BACKOFF_MAX, self.seed.fetch_add(1, Ordering::Relaxed))
    }

    async fn poll_members(self: Arc<Self>) {
        let mut backoff = self.backoff();
        let mut is_unavailable = false;
        // What a registry refuses, somebody has to change: it is told also where the registry was away before.
        let mut refused = None;
        loop {
            let requested_at = self.clock.now();
            let delay = match self.read_since(requested_at).await {
                Ok(()) => {
                    if is_unavailable {
                        tracing::info!("{} answers again", self.registry_name);
                    }
                    (is_unavailable, refused) = (false, None);
                    backoff.reset();
                    let interval = POLL_INTERVAL.min(self.lease_ttl / READS_PER_LEASE);
                    interval.saturating_sub(self.clock.now().since(requested_at))
                }
                Err(failure) => {
                    let is_new = matches!(failure, RegistryError::Refused(_)) && refused.as_ref() != Some(&failure);
                    if !is_unavailable || is_new {
                        tracing::warn!(
                            "{} can't be read, the last list of members stands: {failure}",
                            self.registry_name
                        );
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

    /// Reads when the registry hints at a change.
    async fn follow_hints(self: Arc<Self>) {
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
                // Somebody else found the change: the hint is late, or nobody will ever give it.
                _ = changes.changed() => Ok(()),
            };
            let read = match hinted {
                Ok(()) => self.read_since(self.clock.now()).await,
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

    /// Reads all members, unless somebody has in a read that was sent after this moment.
    async fn read_since(&self, moment: Moment) -> Result<(), RegistryError> {
        let mut tracker = self.tracker.lock().await;
        if tracker.last_read().is_some_and(|(sent, _)| *sent > moment) {
            return Ok(());
        }
        let sent = self.clock.now();
        tracker.note_running(sent);
        let read = self.registry.read().await;
        let now = self.clock.now();
        tracker.note_running(now);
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
        // The list before its proof (rule A2).
        self.members.send_if_modified(|current| {
            let has_changed = *current != members;
            *current = members;
            has_changed
        });
        // Asked behind the lock of the proof, so that none comes after a node has said that it leaves.
        self.proof.send_modify(|current| *current = proof.filter(|_| !self.requests.borrow().is_leave()));
        if has_changed {
            self.changes.send_modify(|count| *count += 1);
        }
        Ok(())
    }
}
