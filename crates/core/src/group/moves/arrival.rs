//! The new owner's side of a release: it fetches the entries from the previous owner's store (H1).

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep, timeout_at};

use super::{
    CLAIMER_SILENCE_MAX, GroupMoves,
    contents::{ArrivalId, Release, ValueSource},
    fetch::{FetchStep, PageFetch},
    page::PAGE_TIMEOUT,
};
use crate::{
    Excerpt, Key, Version,
    cluster::{
        Backoff,
        CallFailure::{Gone, Refused, Unanswered},
    },
    message::call,
    ownership::HANDOFF_TIME,
    placement::{Slot, SlotSet},
    types::Refusal,
};

/// How long a previous owner may fail to answer before nothing waits for it any more. With typical membership leases, a
/// node that is paused for longer gets removed.
const RELEASER_SILENCE_MAX: Duration = Duration::from_secs(10);

/// How often an arrival checks whether its group has the invalidation marks. Fetching them takes one round trip.
const MARKS_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// How the fetch of a release has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::group) enum ReleaseEnd {
    /// The previous owner has nothing left that this node wants.
    Complete,
    /// It has kept entries beyond its limit on handoffs, which a miss can still read.
    Partial,
    /// It has not sent them all in time.
    Abandoned,
}

impl GroupMoves {
    /// Begins to fetch the entries of the `slots` that `from` has released under `term`, unless that has happened
    /// already. Call it after their old entries have been purged, and before they are served.
    ///
    /// A group with copies finds its source itself, because it needs one after a takeover too.
    pub(crate) fn expect_release(self: &Arc<Self>, from: &Arc<str>, term: Version, slots: &SlotSet) {
        if self.keeps_copies {
            return;
        }
        let mut begun = self.begun_releases.lock();
        let slots = begun.get(&term).map_or_else(|| slots.clone(), |begun| slots.difference(begun));
        if slots.is_empty() {
            return;
        }
        begun.assign(&slots, Some(term));
        let release = self.release_of(from, term);
        let source = ValueSource::Release(release.clone());
        let id = self.contents.restart_arrival(&slots, source, |key| self.cache.slot_of(key));
        let this = self.clone();
        self.cluster.runtime().spawn(async move {
            this.fetch_release(id, &release).await;
            this.contents.end_arrival(id, |key| this.cache.slot_of(key));
        });
    }

    fn release_of(&self, from: &Arc<str>, term: Version) -> Release {
        Release { from: from.clone(), term, was_listed: self.cluster.link_to_previous_owner(from).is_some() }
    }

    /// Catches up on the releases that this node has received just before the group was opened.
    pub(in crate::group) fn expect_earlier_releases(self: &Arc<Self>) {
        let releases = self.ownership.claims().recent_releases(self.cluster.now());
        for ((term, from), slots) in releases {
            if self.cluster.link_to_previous_owner(&from).is_some() {
                self.expect_release(&from, term, &slots);
            }
        }
    }

    /// Makes the release of `from` the source of the arrival `id`, and fetches it. Returns the ID that the arrival has
    /// then. This is for a group with copies whose previous owner keeps none.
    pub(in crate::group) async fn fetch_release_for(
        &self,
        id: ArrivalId,
        from: &Arc<str>,
        term: Version,
    ) -> (ArrivalId, ReleaseEnd) {
        let slots = self.contents.arriving(id);
        let release = self.release_of(from, term);
        let id = self.contents.set_source(id, &slots, ValueSource::Release(release.clone()));
        self.begun_releases.lock().assign(&slots, Some(term));
        (id, self.fetch_release(id, &release).await)
    }

    /// Returns once no further entry can arrive. The previous owner keeps its entries for [`HANDOFF_TIME`].
    async fn fetch_release(&self, id: ArrivalId, release: &Release) -> ReleaseEnd {
        let until = Instant::now() + HANDOFF_TIME;
        let evictions_before = self.evictions();
        let end = timeout_at(until, self.fetch_all(id, release)).await.unwrap_or(ReleaseEnd::Abandoned);
        self.report_losses(release, end, self.evictions() - evictions_before);
        if end == ReleaseEnd::Partial {
            self.contents.set_on_demand(id);
            let _is_over = timeout_at(until, self.contents.wait_until(|it| it.arriving(id).is_empty())).await;
        }
        end
    }

    async fn fetch_all(&self, id: ArrivalId, release: &Release) -> ReleaseEnd {
        let (released, releaser) = (self.contents.arriving(id), &release.from);
        self.wait_until_ready(&released).await;
        let distrusted = self.contents.arriving(id).iter().filter(|slot| !self.accepts_release(*slot)).collect();
        self.give_up(&distrusted);

        let source = ValueSource::Release(release.clone());
        let mut fetch = PageFetch::new(self, id, &source);
        let (mut answered_at, mut backoff) = (Instant::now(), Backoff::default());
        let end = loop {
            let slots = self.contents.arriving(id);
            if slots.is_empty() || self.cluster.contact().has_ended() {
                break ReleaseEnd::Complete;
            }
            match fetch.next_page(slots, |_| {}).await {
                Ok(FetchStep::Done { is_partial: false }) => break ReleaseEnd::Complete,
                Ok(FetchStep::Done { is_partial: true }) => break ReleaseEnd::Partial,
                // The previous owner has waited before it answered so.
                Ok(FetchStep::Pending | FetchStep::Advanced) => {
                    (answered_at, backoff) = (Instant::now(), Backoff::default());
                }
                Err(Refused(Refusal::NoGroup)) => return ReleaseEnd::Complete,
                // No other node has the entries, so even one that is gone is worth waiting for.
                Err(error @ (Refused(_) | Gone(_) | Unanswered(_))) => {
                    tracing::debug!(from = %Excerpt(releaser), %error, "failed to fetch the entries of released slots");
                    backoff.wait(&self.cluster).await;
                }
            }
            self.contents.set_awaited(id, answered_at.elapsed() >= RELEASER_SILENCE_MAX);
        };
        let (group, entries) = (self.cache.name(), fetch.arrived_count);
        tracing::debug!(%group, from = %Excerpt(releaser), slots = released.len(), entries, "fetched a release");
        if !self.contents.is_closed() && !self.cluster.contact().has_ended() {
            self.report_end(release.clone(), released);
        }
        end
    }

    /// Waits until a merge has stored its values (M1), and until a group that has just been opened has the marks (T2).
    /// Otherwise it could serve an entry whose tag was invalidated while the group was not open.
    async fn wait_until_ready(&self, slots: &SlotSet) {
        self.ownership.wait_until(|ownership| !ownership.slots().is_purging_any(slots)).await;
        while !self.marks.is_synced() {
            sleep(MARKS_POLL_INTERVAL).await;
        }
    }

    /// Lets the previous owner drop its entries of `slots`, and leave if it is draining.
    fn report_end(&self, Release { from, term, .. }: Release, slots: SlotSet) {
        let cluster = self.cluster.clone();
        let finish = call::finish_move(self.peer_name(), term, slots);
        let deadline = Instant::now() + CLAIMER_SILENCE_MAX;
        tokio::spawn(async move {
            if let Err(error) = cluster.ask_until(&from, finish, PAGE_TIMEOUT, deadline).await {
                tracing::debug!(from = %Excerpt(&from), %error, "failed to report the end of a handoff");
            }
        });
    }

    /// Returns whether this node may use the previous owner's entries for `slot`. In a strong group, the membership
    /// registry must have confirmed that node as the owner when it released the slot. If both nodes served the slot at
    /// once, only the origin knows the latest values (H2).
    pub(super) fn accepts_release(&self, slot: Slot) -> bool {
        let has_origin = self.cache.has_origin();
        let is_proven = !self.cache.is_strong() || self.authority.has_current_release(slot, has_origin);
        is_proven && !(has_origin && self.ownership.is_split(slot))
    }

    /// Like [`pull_from_any`](Self::pull_from_any), but a previous owner that has left the view and does not answer
    /// counts as having no entry.
    pub(super) async fn pull_from_release(
        &self,
        id: ArrivalId,
        release: &Release,
        key: &Key,
        deadline: Instant,
    ) -> Option<bool> {
        let slot = self.cache.slot_of(key);
        if !self.accepts_release(slot) {
            return Some(false);
        }
        let is_listed = self.cluster.link_to_previous_owner(&release.from).is_some();
        // With a limit of zero, a miss does not ask. The previous owner's own limit decides what it sends unasked.
        let has_entry = if (is_listed || !self.cache.has_origin()) && self.ownership.handoff_len_max() > 0 {
            let source = ValueSource::Release(release.clone());
            match self.pull_from_any(id, &source, key, deadline.saturating_duration_since(Instant::now())).await {
                Some(has_entry) => has_entry,
                None if is_listed || self.may_be_listed_soon(release) => return None,
                None => false,
            }
        } else {
            false
        };
        if !has_entry && self.cache.is_strong() && !self.cache.has_origin() {
            self.keep_missing(key, slot)?;
        }
        Some(has_entry)
    }

    fn may_be_listed_soon(&self, release: &Release) -> bool {
        !release.was_listed && self.cluster.link_to(&release.from).is_some_and(|link| !link.refuses_connections())
    }

    /// Keeps a key that is about to be reported as missing from appearing later. The previous owner may only be paused,
    /// or may have sent the value before it lost it. Returns `None` if there is no room to remember the key.
    fn keep_missing(&self, key: &Key, slot: Slot) -> Option<()> {
        self.contents.has_room_for_writes().then(|| {
            self.cache.loads().with_key_locked(key, || {
                if self.cache.peek_main(key).is_none() {
                    self.shield(key, slot, None);
                }
            });
        })
    }

    fn evictions(&self) -> u64 {
        self.cache.store().stats().main.evictions.capacity
    }

    fn report_losses(&self, release: &Release, end: ReleaseEnd, evicted: u64) {
        if self.cache.is_reproducible() {
            return;
        }
        let (group, from) = (self.cache.name(), Excerpt(&release.from));
        if end == ReleaseEnd::Abandoned {
            tracing::warn!(%group, %from, "values without an origin may be lost, because their previous owner has failed");
        }
        if evicted > 0 {
            tracing::warn!(
                %group,
                evicted,
                "values without an origin were evicted during a handoff: to keep them, raise the group's capacity so \
                 that the remaining nodes have room for the values of all that may be down at once"
            );
        }
    }
}
