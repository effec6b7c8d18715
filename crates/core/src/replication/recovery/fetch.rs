//! Fetches one member's records and flush marks for a recovery, and stores them in the journal.

use std::{sync::Arc, time::Duration};

use super::Recoverer;
use crate::{
    Error, ErrorKind, Version,
    cluster::{
        Backoff,
        CallFailure::{Gone, Refused, Unanswered},
        CallResult,
    },
    message::{FetchCursor, Holder, PeerError, Record, RecordId, RecordKey, RecordsPage, call},
    placement::{Slot, SlotSet},
    replication::{batches::transfer_time, horizon::PendingEvidence},
    types::Refusal,
};

/// The time a member gets to respond, in addition to the time it needs to finish flushes in flight.
const FETCH_GRACE: Duration = Duration::from_secs(3);

/// The extra time that a member gets after its first timeout. It doubles with each further one.
const EXTRA_TIME_MIN: Duration = Duration::from_secs(1);

impl Recoverer {
    /// Returns the slots of a recovery that member `from` released to this node.
    fn slots_released_by(&self, id: u64, from: &str) -> SlotSet {
        let (slots, now) =
            (self.with_recovery(id, |recovery| recovery.slots.pairs()).unwrap_or_default(), self.cluster.now());
        let was_released =
            |(slot, term): &(Slot, Version)| self.ownership.claims().was_released_by(*slot, from, *term, now);
        slots.iter().filter(|pair| was_released(pair)).map(|(slot, _)| *slot).collect()
    }

    /// Fetches a member's records, retrying until it succeeds. Returns the members that it was itself still waiting
    /// for, and its own name if it passed slots on without having recovered them.
    pub(super) async fn fetch_records(&self, id: u64, from: &Arc<str>) -> Vec<Arc<str>> {
        let (mut backoff, mut released, mut has_marks) = (Backoff::default(), SlotSet::default(), false);
        let mut extra_time = Duration::ZERO;
        loop {
            // Some slots may have moved to other nodes since the last attempt.
            let slots = self.recovering_slots(id);
            if slots.is_empty() {
                // The member stays pending. `run_recovery` sees the same claim change and drops this future.
                return std::future::pending().await;
            }
            // Accumulate across retries, because this node remembers a slot's previous owner only for a limited time.
            released = released.union(&self.slots_released_by(id, from));
            match self.try_fetch_records(id, from, &slots, &released, &mut has_marks, extra_time).await {
                Ok(missing) => return missing,
                Err(Refused(Refusal::NoJournal | Refusal::Unsupported)) => return Vec::new(),
                Err(error @ (Refused(_) | Gone(_) | Unanswered(_))) => {
                    tracing::debug!(%from, %error, "failed to fetch write-behind records from a member");
                    // A large value may need more time on a slow link, but a member that hangs has to be noticed soon.
                    if matches!(error, Gone(PeerError::TimedOut) | Unanswered(PeerError::TimedOut)) {
                        extra_time = extra_time.saturating_mul(2).max(EXTRA_TIME_MIN);
                    }
                    self.set_unreachable(id, from, error.is_silence());
                }
            }
            backoff.wait(&self.cluster).await;
        }
    }

    async fn try_fetch_records(
        &self,
        id: u64,
        from: &Arc<str>,
        slots: &SlotSet,
        released: &SlotSet,
        has_marks: &mut bool,
        extra_time: Duration,
    ) -> CallResult<Vec<Arc<str>>> {
        // `append_error` is set if the journal had no room for some records.
        let (mut all_missing, mut append_error) = (Vec::new(), None);
        let names = self.with_recovery(id, |recovery| recovery.groups.clone()).unwrap_or_default();
        let prefers_own = self.with_recovery(id, |recovery| recovery.age_check.prefers_own()).unwrap_or_default();
        let released = released.intersection(slots);
        for group in &self.groups.named(&names) {
            let (name, config) = (group.name(), group.config());
            let wait = config.hard_timeout + FETCH_GRACE + extra_time.min(transfer_time(config.value_len_max));
            let (mut after, mut asked) = (FetchCursor::Start, slots);
            loop {
                let call = call::fetch_records(name.clone(), asked.clone(), after.clone());
                let RecordsPage { records, marks, missing, horizon } = self.cluster.ask(from, call, wait).await?;
                // A member that had not finished its own recovery cannot know which records are still pending.
                let had_recovered = !missing.contains(from);
                let is_pending = |key: &RecordKey| {
                    let has_released = had_recovered && released.contains(key.slot);
                    PendingEvidence { has_released, is_split: self.ownership.is_split(key.slot) }.confirms_pending()
                };
                let keys = records.iter().map(|record| &record.id.place);
                let pending: Vec<RecordKey> = keys.filter(|key| is_pending(key)).cloned().collect();
                self.with_recovery(id, |recovery| {
                    recovery.age_check.add_unflushed_keys(pending);
                    recovery.age_check.add_horizon(name, horizon);
                });
                all_missing.extend(missing.into_iter().filter(|name| name != from));
                if horizon > self.tracker.records.horizon(name) {
                    self.tracker.records.raise_horizon(name.clone(), horizon).await?;
                }
                after = match (marks.last(), records.last()) {
                    (Some(mark), _) => FetchCursor::Mark(mark.place.clone()),
                    (None, Some(record)) => FetchCursor::Record(record.id.clone()),
                    // The last page names the member if it ever held any of the slots without recovering it, as after a
                    // concurrent start. Only those that it has just released matter, so ask for that page again.
                    (None, None) if !had_recovered && !released.is_empty() && *asked != released => {
                        asked = &released;
                        continue;
                    }
                    (None, None) => {
                        all_missing.extend((!had_recovered).then(|| from.clone()));
                        break;
                    }
                };
                let mut fetched = Vec::with_capacity(records.len());
                let is_wanted = |record: &Record| append_error.is_none() && slots.contains(record.id.place.slot);
                for record in records.into_iter().filter(is_wanted) {
                    if prefers_own && self.owns(&record.id).await? {
                        continue;
                    }
                    // Store unconfirmed records as replicas until the age check decides whether to flush them.
                    let holder =
                        if is_pending(&record.id.place) { Holder::Owner } else { Holder::CopyFor(from.clone()) };
                    fetched.push(record.held_as(holder));
                }
                let stored = async {
                    // Store marks first, so that records that they cover need not be appended.
                    if !marks.is_empty() {
                        self.tracker.records.settle(marks).await?;
                    }
                    // The age check runs later, once the members have responded.
                    if !fetched.is_empty() {
                        self.tracker.call_journal_in_order(self.append_fetched_records(id, from, fetched)).await?;
                    }
                    Ok::<(), Error>(())
                };
                match stored.await {
                    // The journal may be full of writes that peers have since flushed. Continue to the marks, which
                    // come last and free space for a retry.
                    Err(error) if error.kind() == ErrorKind::Overloaded && !*has_marks => append_error = Some(error),
                    stored => stored?,
                }
            }
        }
        *has_marks = true;
        // The member counts as having responded only if all its records were stored.
        append_error.map_or(Ok(all_missing), |error| Err(error.into()))
    }

    /// Appends the records of a page. Their slots may have moved since the request:
    ///
    /// - If this node lost and regained a slot, skip its records, which a newer recovery fetches. Appending them
    ///   here could turn records that this node must now flush back into replicas.
    /// - If another node has the slot, store the records for it to fetch, but do not overwrite its replicas. One that
    ///   is still queued does get overwritten, so these count as replicas from a late sender (`senders.rs`).
    async fn append_fetched_records(&self, id: u64, from: &Arc<str>, mut fetched: Vec<Record>) -> Result<(), Error> {
        let (recovering, active) = (self.recovering_slots(id), self.tracker.active_slots());
        fetched.retain(|Record { id: RecordId { place, version }, .. }| {
            recovering.contains(place.slot)
                || (!active.contains(place.slot) && self.tracker.records.newest_version(place) < Some(*version))
        });
        for Record { id: RecordId { place, .. }, holder, .. } in &mut fetched {
            if !recovering.contains(place.slot) {
                self.tracker.senders.note(&place.group, place.slot, from);
                *holder = Holder::CopyFor(from.clone());
            }
        }
        self.tracker.records.append_recovered(fetched).await.map(drop)
    }
}
