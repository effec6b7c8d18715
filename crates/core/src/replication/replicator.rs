//! Replicates records and flush marks to peers (B1, B5). `server/` is the receiving side.
//!
//! A record is written to the owner's journal and a peer's concurrently. A write therefore waits for one sync instead
//! of two, and twice as many writes share each sync. If the local append fails, the replica is rolled back; if that
//! fails too, the write is indeterminate.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use futures_util::{FutureExt, StreamExt, TryFutureExt, TryStreamExt, future::join, stream};
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::{
    sync::RwLock,
    time::{Instant, sleep},
};

use super::{
    batches::{record_len, take_batch, transfer_time},
    replica_tracker::ReplicaTracker,
};
use crate::{
    Error, ErrorKind, Version, View,
    cluster::{
        CallFailure,
        CallFailure::{Gone, Unanswered},
        CallResult, Cluster, fan_out,
    },
    group::{GroupRegistry, RecordDurability, unconfirmed_replica_error},
    message::{Holder, Mark, PeerError, RECORDS_LEN, RECORDS_MAX, Record, RecordId, call},
    ownership::SlotOwnership,
    placement::{Slot, SlotSet},
    support::{Rule, is_enabled, spawn_blocking},
};

/// How long a member may take to persist replicas. This normally takes milliseconds.
const REPLICATE_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of members to try for one replica.
const REPLICATE_ATTEMPTS_MAX: usize = 3;

/// The maximum number of flush mark messages in flight to one member.
const MARK_MESSAGES_MAX: usize = 8;

/// How often the owner looks for stand-ins that lack copies of its unflushed writes. That happens when a copy had to go
/// to another member, or when the stand-in restarted.
const REPAIR_INTERVAL: Duration = Duration::from_secs(1);

/// How long a member is tried last after it failed to store a replica. Matches the time that another failed attempt
/// would cost.
const SUSPECT_TIME: Duration = Duration::from_secs(1);

/// The outcome of replicating a record.
#[derive(Clone, PartialEq, Eq, Debug)]
enum ReplicaOutcome {
    /// The named member persisted the replica.
    Stored(Arc<str>),
    /// There is no other member.
    Alone,
    /// No member stored the replica.
    NotStored,
    /// A member may have stored the replica without confirming it.
    Unknown,
}

/// The result of replicating a record under one view.
struct ReplicationAttempt {
    outcome: ReplicaOutcome,
    /// Whether a member that did not respond may also have a replica.
    has_unconfirmed: bool,
    /// The view's number.
    view: u64,
}

impl ReplicationAttempt {
    fn skipped(outcome: ReplicaOutcome) -> Self {
        Self { outcome, has_unconfirmed: false, view: 0 }
    }
}

/// Sends the second copies of this node's records and flush marks.
pub(crate) struct Replicator {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    groups: Arc<GroupRegistry>,
    tracker: Arc<ReplicaTracker>,
    suspects: Mutex<HashMap<Arc<str>, Instant>>,
    /// The newest version that a transfer of whole slots has read. It is locked during such a read and while a write is
    /// taken back, so that no transfer copies a write that is reported as rejected.
    newest_transferred: RwLock<Version>,
}

impl Replicator {
    pub(super) fn new(
        cluster: &Arc<Cluster>,
        ownership: &Arc<SlotOwnership>,
        groups: &Arc<GroupRegistry>,
        tracker: &Arc<ReplicaTracker>,
    ) -> Self {
        Self {
            cluster: cluster.clone(),
            ownership: ownership.clone(),
            groups: groups.clone(),
            tracker: tracker.clone(),
            suspects: Mutex::default(),
            newest_transferred: RwLock::new(Version::ZERO),
        }
    }

    /// Returns the members that can store replicas of `slot`, best first. The stand-in leads if it is reachable.
    fn replica_candidates(&self, view: &View, slot: Slot) -> Vec<Arc<str>> {
        let members = view.members();
        let first = view.stand_in(slot, &[]).and_then(|member| members.position(&member.name)).unwrap_or(0);
        let rotated = (0..members.len()).map(|place| &members[(first + place) % members.len()]);
        let mut others: Vec<_> = rotated.filter(|member| member.name != *self.cluster.name()).collect();
        let is_unavailable =
            |name: &str| self.is_suspect(name) || view.peer(name).is_none_or(|peer| !peer.is_admitted());
        others.sort_by_key(|member| (is_unavailable(&member.name), !member.takes_keys()));
        others.into_iter().map(|member| member.name.clone()).collect()
    }

    /// Persists a record of an active slot in the local journal and on one peer (B1).
    ///
    /// # Errors
    ///
    /// [`Indeterminate`](ErrorKind::Indeterminate) if the record may have been stored. Any other [`Error`] means that
    /// it was not.
    pub(crate) async fn persist_record(&self, record: &Record, deadline: Instant) -> Result<RecordDurability, Error> {
        let slot = record.id.place.slot;
        let persisted = self.append_and_replicate(record, deadline).await;
        // Record which member has the copy, because a concurrent transfer of the whole slot may have missed this write.
        // This must happen after the append and before the write is acknowledged.
        match &persisted {
            Ok((RecordDurability::Safe, Some(name))) => self.tracker.coverage.note_replica(slot, name),
            Ok((RecordDurability::Safe, None)) => {}
            Ok((RecordDurability::Unknown, _)) | Err(_) => self.tracker.coverage.note_unknown_replica(slot),
        }
        persisted.map(|(persisted, _)| persisted)
    }

    /// Appends and replicates a record concurrently. Also returns the member that stores the replica.
    async fn append_and_replicate(
        &self,
        record: &Record,
        deadline: Instant,
    ) -> Result<(RecordDurability, Option<Arc<str>>), Error> {
        let term = self.ownership.held_term(record.id.place.slot);
        let mut local = self.tracker.records.append(vec![record.clone()]);
        // Poll once, so that no replica is sent if the journal rejects the record outright.
        let immediate = (&mut local).now_or_never().transpose()?;
        let replicate = async {
            if is_enabled(Rule::B1) {
                self.replicate_record(record, deadline).await
            } else {
                ReplicationAttempt::skipped(ReplicaOutcome::Alone)
            }
        };
        let (local, mut replicas) = match immediate {
            Some(_) => (Ok(()), replicate.await),
            None => join(local.map_ok(drop), replicate).await,
        };
        if let Err(error) = local {
            return Err(self.roll_back_replica(record, replicas, error).await);
        }
        // Copy the record again if the view changed. The member with the copy may have left, and a later owner would
        // not ask it. The bulk transfer for the new view may also have missed this record.
        let is_safe = |outcome: &ReplicaOutcome| matches!(outcome, ReplicaOutcome::Stored(_) | ReplicaOutcome::Alone);
        while is_enabled(Rule::B1) && is_safe(&replicas.outcome) && replicas.view != self.cluster.peek_view().number() {
            let retry = if Instant::now() < deadline {
                self.replicate_record(record, deadline).await
            } else {
                ReplicationAttempt::skipped(ReplicaOutcome::Unknown)
            };
            replicas =
                if is_safe(&retry.outcome) { retry } else { ReplicationAttempt::skipped(ReplicaOutcome::Unknown) };
        }
        match replicas.outcome {
            ReplicaOutcome::Stored(name) => Ok((RecordDurability::Safe, Some(name))),
            ReplicaOutcome::Alone => Ok((RecordDurability::Safe, None)),
            ReplicaOutcome::Unknown => Ok((RecordDurability::Unknown, None)),
            ReplicaOutcome::NotStored => Ok((self.take_back(&record.id, term).await?, None)),
        }
    }

    /// Discards a record whose replica no member has accepted, and fails its write. The record stays if a peer may have
    /// it all the same: a later owner may have fetched it, or a transfer may have copied it.
    async fn take_back(&self, id: &RecordId, term: Option<Version>) -> Result<RecordDurability, Error> {
        let newest_transferred = self.newest_transferred.read().await;
        if self.ownership.held_term(id.place.slot) != term || id.version <= *newest_transferred {
            return Ok(RecordDurability::Unknown);
        }
        match self.tracker.records.discard(vec![id.clone()]).await {
            Ok(()) => {
                let message = "no other member can be reached to keep a second copy of the write: nothing was written";
                Err(Error::new(ErrorKind::OwnerUnreachable, message))
            }
            Err(error) if error.kind() == ErrorKind::Indeterminate => Err(unconfirmed_replica_error()),
            // The record stays and decides conditions, so gets and the origin must see it too.
            Err(_) => Ok(RecordDurability::Unknown),
        }
    }

    /// Rolls back the replica after the local append failed. Returns the error to report to the writer.
    async fn roll_back_replica(&self, record: &Record, replicas: ReplicationAttempt, error: Error) -> Error {
        match replicas.outcome {
            // The local append may have succeeded, so a rollback would not settle the outcome.
            _ if error.kind() == ErrorKind::Indeterminate => error,
            ReplicaOutcome::Alone | ReplicaOutcome::NotStored => error,
            ReplicaOutcome::Stored(name) if !replicas.has_unconfirmed => {
                let rolled_back = self.cluster.ask(&name, call::roll_back(record.id.clone()), REPLICATE_TIMEOUT).await;
                if rolled_back.is_ok() { error } else { unconfirmed_replica_error() }
            }
            ReplicaOutcome::Stored(_) | ReplicaOutcome::Unknown => unconfirmed_replica_error(),
        }
    }

    /// Sends a replica of `record` to the first candidate that accepts it.
    async fn replicate_record(&self, record: &Record, deadline: Instant) -> ReplicationAttempt {
        let (slot, view) = (record.id.place.slot, self.cluster.view());
        let mut replicas =
            ReplicationAttempt { outcome: ReplicaOutcome::NotStored, has_unconfirmed: false, view: view.number() };
        if !view.has_peers() {
            replicas.outcome = ReplicaOutcome::Alone;
            return replicas;
        }
        for name in self.replica_candidates(&view, slot).into_iter().take(REPLICATE_ATTEMPTS_MAX) {
            match self.send_replicas(&name, &record.id.place.group, vec![record.clone()], deadline).await {
                Ok(()) => {
                    self.tracker.add_replica_node(slot, &name);
                    replicas.outcome = ReplicaOutcome::Stored(name);
                    break;
                }
                Err(error) => {
                    tracing::debug!(to = %name, %error, "failed to replicate a write to a member");
                    self.mark_suspect(&name);
                    if may_have_applied(&error) {
                        self.tracker.add_replica_node(slot, &name);
                        (replicas.outcome, replicas.has_unconfirmed) = (ReplicaOutcome::Unknown, true);
                    }
                }
            }
        }
        replicas
    }

    /// Sends records to member `name`, and waits until it has persisted them.
    async fn send_replicas(
        &self,
        name: &Arc<str>,
        group: &Arc<str>,
        records: Vec<Record>,
        deadline: Instant,
    ) -> CallResult<()> {
        let transfer_time = transfer_time(records.iter().map(record_len).sum());
        let call = call::replicate(group.clone(), records, Vec::new(), Version::ZERO);
        let timeout = (REPLICATE_TIMEOUT + transfer_time).min(deadline - Instant::now());
        self.cluster.ask(name, call, timeout).await
    }

    /// Tells the members that hold replicas which writes have reached the origin, so that they can drop them. Each of
    /// these flush marks must reach at least one peer (B5).
    pub(crate) async fn replicate_flush_marks(&self, group: &Arc<str>, marks: &[Mark]) -> Result<(), Error> {
        let view = self.cluster.view();
        if !view.has_peers() {
            self.tracker.forget_replicas(&marks.iter().map(|mark| mark.place.slot).collect());
            return Ok(());
        }
        let mut by_node: BTreeMap<Arc<str>, Vec<usize>> = BTreeMap::new();
        for (index, mark) in marks.iter().enumerate() {
            for name in self.flush_mark_recipients(&view, mark.place.slot) {
                by_node.entry(name).or_default().push(index);
            }
        }
        let mut replies = fan_out(by_node, |(name, indexes)| {
            let batch: Vec<Mark> = indexes.iter().map(|index| marks[*index].clone()).collect();

            async move {
                let is_stored = self.send_flush_marks(&name, group, &batch).await.is_ok();
                (name, indexes, is_stored)
            }
        });
        let mut stored_by: Vec<SmallVec<Arc<str>, 2>> = vec![SmallVec::new(); marks.len()];
        while let Some((name, indexes, is_stored)) = replies.next().await {
            if !is_stored {
                self.mark_suspect(&name);
                continue;
            }
            indexes.into_iter().for_each(|index| stored_by[index].push(name.clone()));
        }
        self.tracker.coverage.note_flush_mark_nodes(
            marks.iter().zip(&stored_by).map(|(mark, stored_by)| (mark.place.slot, &stored_by[..])),
        );
        let if_unreplicated = |(mark, stored_by): (&Mark, SmallVec<_, _>)| stored_by.is_empty().then(|| mark.clone());
        let unreplicated: Vec<Mark> = marks.iter().zip(stored_by).filter_map(if_unreplicated).collect();
        let Some(first) = unreplicated.first() else { return Ok(()) };
        for name in self.replica_candidates(&view, first.place.slot).into_iter().take(REPLICATE_ATTEMPTS_MAX) {
            match self.send_flush_marks(&name, group, &unreplicated).await {
                Ok(()) => return Ok(()),
                Err(_) => self.mark_suspect(&name),
            }
        }
        Err(no_replica_target_error())
    }

    /// Returns the members to send a slot's flush marks to, preferring its responsive replica nodes.
    fn flush_mark_recipients(&self, view: &View, slot: Slot) -> Vec<Arc<str>> {
        let target = self.tracker.coverage.target(slot);
        let replica_nodes: BTreeSet<Arc<str>> = self.tracker.replica_nodes(slot).into_iter().chain(target).collect();
        let replica_nodes = replica_nodes.into_iter().filter(|name| view.peer(name).is_some());
        let (suspect, responsive): (Vec<_>, Vec<_>) = replica_nodes.partition(|name| self.is_suspect(name));
        match (responsive.is_empty(), suspect.is_empty()) {
            (false, _) => responsive,
            (true, false) => suspect,
            (true, true) => self.replica_candidates(view, slot).into_iter().take(1).collect(),
        }
    }

    async fn send_flush_marks(&self, name: &Arc<str>, group: &Arc<str>, marks: &[Mark]) -> CallResult<()> {
        let messages: Vec<Vec<Mark>> = marks.chunks(RECORDS_MAX).map(<[Mark]>::to_vec).collect();
        let requests = messages.into_iter().map(|marks| {
            let call = call::replicate(group.clone(), Vec::new(), marks, Version::ZERO);
            self.cluster.ask(name, call, REPLICATE_TIMEOUT)
        });
        // Send concurrently, so that the messages share journal commits on the peer.
        stream::iter(requests).buffer_unordered(MARK_MESSAGES_MAX).try_collect().await
    }

    /// Ensures that every owned record and every flush mark has a replica on a member of `view`.
    pub(super) async fn restore_replicas(&self, view: &Arc<View>) -> Result<(), Error> {
        let held = self.ownership.unclaimed();
        if !view.has_peers() {
            // A peer that returns with its replicas has missed the writes and flushes from now on.
            self.tracker.forget_replicas(&Slot::all().collect());
            return Ok(());
        }
        if held.is_empty() {
            return Ok(());
        }
        let Some(stand_ins) = slots_by_stand_in(view, held).await else { return Err(no_replica_target_error()) };
        for (stand_in, slots) in stand_ins {
            let is_missing = |slot: &Slot| !self.tracker.is_replicated_to(*slot, stand_in.as_deref(), view);
            let slots: SlotSet = slots.iter().filter(is_missing).collect();
            let Some(first) = slots.iter().next() else { continue };
            let mut is_done = false;
            for name in self.replica_candidates(view, first).into_iter().take(REPLICATE_ATTEMPTS_MAX) {
                self.tracker.start_transfer(&slots);
                match self.replicate_slots(&name, &slots).await {
                    Ok(()) => {
                        self.tracker.finish_transfer(&name, view);
                        is_done = true;
                        break;
                    }
                    Err(error) => {
                        tracing::debug!(to = %name, %error, "failed to restore replicas on a member");
                        self.mark_suspect(&name);
                    }
                }
            }
            if !is_done {
                return Err(no_replica_target_error());
            }
        }
        Ok(())
    }

    /// Sends this node's unflushed writes and flush marks in `slots` to member `name`, then records that the member has
    /// a complete set.
    pub(super) async fn replicate_slots(&self, name: &Arc<str>, slots: &SlotSet) -> Result<(), Error> {
        let transfer = self.tracker.coverage.start_transfer(slots, name);
        self.send_slot_records(name, slots).await?;
        self.tracker.coverage.finish_transfer(slots, name, transfer);
        Ok(())
    }

    async fn send_slot_records(&self, name: &Arc<str>, slots: &SlotSet) -> Result<(), Error> {
        let (slots, records) = (Arc::new(slots.clone()), &self.tracker.records);
        let to_error = |error: CallFailure| Error::new(ErrorKind::OwnerUnreachable, error.to_string());
        for group in &*self.groups.writing_behind() {
            let group = group.name();
            let mut after = None;
            loop {
                let mut newest = self.newest_transferred.write().await;
                let page = records.records(group.clone(), slots.clone(), after, RECORDS_LEN).await?;
                *newest = page.iter().map(|record| record.id.version).fold(*newest, Version::max);
                drop(newest);
                let Some(last) = page.last() else { break };
                after = Some(last.id.clone());
                // A record that has not been recovered may be stale.
                let is_pending = |it: &Record| {
                    it.holder == Holder::Owner && self.tracker.has_recovered_slot(group, it.id.place.slot)
                };
                let mut owned = page.into_iter().filter(is_pending).peekable();
                while owned.peek().is_some() {
                    let batch = take_batch(&mut owned);
                    let transfer_time = transfer_time(batch.iter().map(record_len).sum());
                    let deadline = Instant::now() + 2 * REPLICATE_TIMEOUT + transfer_time;
                    self.send_replicas(name, group, batch, deadline).await.map_err(to_error)?;
                }
            }
            let mut after = None;
            loop {
                let page = records.marks(group.clone(), slots.clone(), after).await?;
                let Some(last) = page.last() else { break };
                after = Some(last.place.clone());
                self.send_flush_marks(name, group, &page).await.map_err(to_error)?;
            }
            // Send the version up to which marks were dropped last, so that it includes any dropped during the
            // transfer.
            let horizon = records.horizon(group);
            if horizon > Version::ZERO {
                let call = call::replicate(group.clone(), Vec::new(), Vec::new(), horizon);
                self.cluster.ask(name, call, REPLICATE_TIMEOUT).await.map_err(to_error)?;
            }
        }
        Ok(())
    }

    /// Periodically sends replicas to stand-ins whose set is incomplete.
    pub(super) async fn repair_coverage(&self) {
        let (mut seen_complete, mut stand_ins) = (None, (None, HashMap::new()));
        loop {
            self.tracker.wait_for_stand_in_lease(&self.groups).await;
            sleep(REPAIR_INTERVAL).await;
            let (view, generation) = (self.cluster.view(), self.tracker.coverage.generation());
            if !self.tracker.is_settled(view.number()) || seen_complete == Some((view.number(), generation)) {
                continue;
            }
            let recovered = self.ownership.slots().recovered();
            if stand_ins.0 != Some(view.number()) {
                let owned = view.own_slots().clone();
                let Some(computed) = slots_by_stand_in(&view, owned).await else { continue };
                stand_ins = (Some(view.number()), computed);
            }
            let mut is_complete = true;
            for (name, assigned) in &stand_ins.1 {
                let Some(name) = name else { continue };
                let slots = assigned.intersection(&recovered).difference(&self.tracker.coverage.covered_by(name));
                if slots.is_empty() {
                    continue;
                }
                is_complete = false;
                let is_reachable = view.peer(name).is_some_and(|peer| peer.is_admitted()) && !self.is_suspect(name);
                if is_reachable && let Err(error) = self.replicate_slots(name, &slots).await {
                    tracing::debug!(to = %name, %error, "failed to send missing replicas to a stand-in");
                    self.mark_suspect(name);
                }
            }
            if is_complete {
                seen_complete = Some((view.number(), generation));
            }
        }
    }

    /// Lowers the priority of a member that just failed to store a replica.
    pub(super) fn mark_suspect(&self, name: &Arc<str>) {
        let (mut suspects, now) = (self.suspects.lock(), Instant::now());
        suspects.retain(|_, until| now < *until);
        suspects.insert(name.clone(), now + SUSPECT_TIME);
    }

    pub(super) fn is_suspect(&self, name: &str) -> bool {
        self.suspects.lock().get(name).is_some_and(|until| Instant::now() < *until)
    }
}

/// Returns whether the peer may have applied the request despite its failure.
fn may_have_applied(failure: &CallFailure) -> bool {
    let (Gone(error) | Unanswered(error)) = failure else { return false };
    match error {
        PeerError::Unreachable { sent, .. } => *sent,
        PeerError::TimedOut => true,
        PeerError::Remote(error) | PeerError::Unexplained(error) => error.kind() == ErrorKind::Indeterminate,
    }
}

fn no_replica_target_error() -> Error {
    let message = "no other member can be reached to store second copies of writes: restart one";
    Error::new(ErrorKind::OwnerUnreachable, message).with_retry_after(Duration::from_secs(1))
}

/// Groups `slots` by their stand-in. Runs on a blocking thread, so that computing each owner's stand-in table does not
/// delay requests.
pub(super) async fn slots_by_stand_in(view: &Arc<View>, slots: SlotSet) -> Option<HashMap<Option<Arc<str>>, SlotSet>> {
    let view = view.clone();
    let task = spawn_blocking(move || {
        let mut stand_ins: HashMap<Option<Arc<str>>, SlotSet> = HashMap::new();
        for slot in slots.iter() {
            let name = view.stand_in(slot, &[]).map(|member| member.name.clone());
            stand_ins.entry(name).or_default().insert(slot);
        }
        stand_ins
    });
    task.await.ok()
}
