//! Invalidation marks: invalidate a tag or a whole group on every node, at a cost independent of the number of entries
//! (T1, T2).
//!
//! A mark is a timestamp. Entries whose load started at or before it are invalid. Any node can invalidate:
//!
//! 1. It reads every member's clock and picks a later timestamp. Otherwise a member whose wall clock is ahead would
//!    keep its entries.
//! 2. It raises the marks to that timestamp on every member.
//!
//! A higher mark invalidates everything that a lower one does, so concurrent invalidations never conflict or retry.
//! This module makes single attempts, and `invalidation/` repeats them.
//!
//! Nodes exchange all their marks when they discover each other, so that a node catches up after joining or after a
//! partition.

mod cutoff;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::StreamExt;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

pub(super) use self::cutoff::Cutoff;
use super::{cache::LocalCache, host::GroupHost};
use crate::{
    Error, ErrorKind, Moment, Peer, View,
    cluster::{
        CallFailure::{Gone, Refused, Unanswered},
        Cluster, fan_out,
    },
    message::{Call, ControlReply, MARKS_MAX, MarksPage, call},
    ownership::Authority,
    store::{Mark, NAMES_PER_NUMBER_MAX, TAG_COUNT, Tag, section::Section},
    types::{HybridTime, Refusal},
};

/// The maximum number of tags in one [`Group::invalidate_tags`](crate::Group::invalidate_tags).
pub const MARKS_AT_ONCE_MAX: usize = 1_000;

/// How long to wait for a member's reply before retrying.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Raises a group's invalidation marks, and exchanges them with peers. The marks themselves are in the store.
pub(crate) struct GroupMarks {
    cluster: Arc<Cluster>,
    authority: Arc<Authority>,
    cache: Arc<LocalCache>,
    /// Whether the group has fetched the marks of the members that existed when it was opened.
    is_synced: AtomicBool,
    is_frozen: AtomicBool,
    /// Incremented each time marks are raised on this node.
    epoch: AtomicU64,
    /// Held while marks are raised, so that a mark which is found raised has also sealed the loads.
    raising: Mutex<()>,
    /// No load of this node has begun before this time.
    opened_at: HybridTime,
}

impl GroupMarks {
    pub(super) fn new(host: &GroupHost, cache: &Arc<LocalCache>) -> Self {
        Self {
            cluster: host.cluster.clone(),
            authority: host.authority.clone(),
            cache: cache.clone(),
            is_synced: AtomicBool::default(),
            is_frozen: AtomicBool::default(),
            epoch: AtomicU64::default(),
            raising: Mutex::default(),
            opened_at: host.cluster.identity().reading(),
        }
    }

    /// Makes one attempt to invalidate the tags or the group that `marks` stand for on every member, including this
    /// node. The members that respond apply it even if others don't, so that a dead one keeps no stale values alive.
    pub(super) async fn try_invalidate(
        &self,
        marks: &[Mark],
        cutoff: &mut Cutoff,
        is_repeat: bool,
        deadline: Instant,
    ) -> Result<(), Error> {
        if !self.cluster.can_broadcast_marks() {
            let message = "tags and whole groups can't be invalidated over the HTTP peer transport: \
                           invalidate keys, or set node.transport to \"grpc\"";
            return Err(Refusal::Unsupported.error(ErrorKind::Invalid, message));
        }
        let view = self.cluster.view();
        let started_at = self.cache.now();
        // Reserve half the time for raising the marks, in case a member does not respond.
        let clock_deadline = deadline - deadline.saturating_duration_since(Instant::now()) / 2;
        let mut unheard = self.settle_cutoff(&view, cutoff, is_repeat, clock_deadline).await;
        let to = cutoff.time;
        self.raise_to(marks, to);
        let call = call::raise(self.cache.peer_name().clone(), marks.to_vec(), to);
        unheard.extend(self.broadcast(&view, deadline, call, |()| true).await);
        check_all_heard(&unheard)?;
        // Unlike a load, this exchange ensures that a scan that starts later sees the raised marks.
        if self.is_frozen.fetch_or(false, Ordering::AcqRel) {
            let message = "the node has stopped and saved the values: invalidate them again after its restart";
            return Err(Error::new(ErrorKind::Draining, message));
        }
        self.confirm_members(&view, started_at, deadline).await
    }

    /// Acknowledges no more invalidations, because the entries are about to be saved for a restart (N1).
    pub(super) fn freeze(&self) {
        self.is_frozen.swap(true, Ordering::AcqRel);
    }

    pub(super) fn is_frozen(&self) -> bool {
        self.is_frozen.load(Ordering::Acquire)
    }

    /// Moves `cutoff` past the start of every load before the invalidation. Returns the members whose clocks are unknown.
    ///
    /// The present time is always late enough, but also removes newer values. A repeat uses it only if those can be
    /// loaded again, and only once per view, or it would keep emptying the cache while a member is down.
    async fn settle_cutoff(
        &self,
        view: &View,
        cutoff: &mut Cutoff,
        is_repeat: bool,
        deadline: Instant,
    ) -> Vec<Arc<str>> {
        let is_reproducible = self.cache.is_reproducible();
        if cutoff.agreed_under.is_some_and(|number| number == view.number() || !is_reproducible) {
            return Vec::new();
        }
        let note = |reading| {
            if is_repeat {
                cutoff.allow_for_clock(reading, &self.cluster);
            } else {
                cutoff.time = cutoff.time.max(reading);
            }
        };
        let unheard = self.read_clocks(view, deadline, note).await;
        if !unheard.is_empty() {
            return unheard;
        }
        if is_reproducible || !is_repeat {
            cutoff.time = self.cluster.next_version().reading();
        }
        cutoff.agreed_under = Some(view.number());
        Vec::new()
    }

    /// Passes the time of each peer to `note` as it arrives, after this node's clock has advanced past it. Returns
    /// the peers that have not answered.
    pub(super) async fn read_clocks(
        &self,
        view: &View,
        deadline: Instant,
        mut note: impl FnMut(HybridTime),
    ) -> Vec<Arc<str>> {
        let observe = |reading| self.cluster.identity().observe(reading).map(|()| note(reading)).is_ok();
        self.broadcast(view, deadline, call::clock(), observe).await
    }

    /// Fails if a node outside `view` may have values, so that the replies of its members since `started_at` are not
    /// enough for an acknowledgement.
    pub(super) async fn confirm_members(
        &self,
        view: &View,
        started_at: Moment,
        deadline: Instant,
    ) -> Result<(), Error> {
        if let Some((removed, left)) = self.removed_owner() {
            sleep(left.min(deadline.saturating_duration_since(Instant::now()))).await;
            if self.removed_owner().is_some() {
                return Err(unconfirmed_by(&removed));
            }
        }
        let confirmed = async {
            self.authority.confirm_view(started_at).await;
            self.authority.outwait_predecessors().await;
        };
        if self.cache.is_strong() && timeout_at(deadline, confirmed).await.is_err() {
            return Err(Error::new(ErrorKind::Indeterminate, "the registry did not confirm this node's member list"));
        }
        // A node that is cut off removes the majority from its view, and then hears from everyone that it lists.
        self.cluster.check_quorum_of(view)?;
        // A member that joined meanwhile may have fetched the old marks and received entries that are now invalid.
        let is_new = |peer: &&Arc<Peer>| view.peer(&peer.member().name).is_none();
        let newcomer = self.cluster.view().peers().find(is_new).map(|peer| peer.member().name.clone());
        newcomer.or_else(|| self.cluster.pending_joiner()).map_or(Ok(()), |name| Err(unconfirmed_by(&name)))
    }

    /// In a strong group, returns a removed member that may still serve its keys, and for how long. No invalidation
    /// reaches it, so none may be acknowledged meanwhile.
    fn removed_owner(&self) -> Option<(Arc<str>, Duration)> {
        self.cache.is_strong().then(|| self.authority.removed_member_with_proof()).flatten()
    }

    /// Raises marks for a peer's invalidation, and confirms it. The peer may have started too recently to know of a
    /// [removed owner](Self::removed_owner).
    pub(crate) fn confirm_invalidation(&self, marks: &[Mark], to: HybridTime) -> Result<(), Error> {
        // Advance the clock first, so that new loads start after the mark.
        self.cluster.identity().observe(to)?;
        self.raise_to(marks, to);
        let Some((removed, _)) = self.removed_owner() else { return Ok(()) };
        Err(Error::new(ErrorKind::Indeterminate, format!("removed node {removed:?} may still serve its keys")))
    }

    /// Sends a call to every peer in `view`. Returns those that do not reply, or whose reply `accept` rejects.
    async fn broadcast<R: Clone>(
        &self,
        view: &View,
        deadline: Instant,
        call: Call<R>,
        mut accept: impl FnMut(R) -> bool,
    ) -> Vec<Arc<str>> {
        // In a large cluster some calls start late, and have only the time that is left.
        let call = &call;
        let mut replies = fan_out(view.peer_names(), |member| async move {
            let reply = self.cluster.ask(&member, call.clone(), CALL_TIMEOUT.min(deadline - Instant::now())).await;
            (member, reply)
        });
        let mut unheard = Vec::new();
        while let Some((member, reply)) = replies.next().await {
            let is_confirmed = match reply {
                Ok(reply) => accept(reply),
                // A peer without this group has nothing to invalidate, unless it shards the group differently (P12).
                Err(Refused(Refusal::NoGroup)) => matches!(self.cache.ask_for_other_layout(&member).await, Ok(None)),
                Err(Refused(_) | Gone(_) | Unanswered(_)) => false,
            };
            if !is_confirmed {
                unheard.push(member);
            }
        }
        unheard
    }

    /// Raises marks on this node, to a time that its clock must have passed.
    pub(super) fn raise_to(&self, marks: &[Mark], to: HybridTime) {
        self.raise_locally(marks.iter().map(|mark| (*mark, to)));
    }

    /// Returns the latest start of a load among the entries that this node has had, if their tags follow from their keys.
    pub(super) fn latest_load_start(&self) -> HybridTime {
        self.cache.store().latest_load_start()
    }

    /// Raises local marks to times that this node's clock must have passed. Loads in flight continue, but a get that
    /// starts after the acknowledgement never sees an older value:
    ///
    /// 1. A tagged value is invalid if its load started before the mark, even if it is stored later or as a hot copy.
    /// 2. A load's tags are unknown until it completes, so all running loads are closed to new callers. The callers
    ///    already waiting arrived before the acknowledgement.
    /// 3. No caller joins a peer request that was already sent (G2), and a later request sees the peer's raised marks.
    ///
    /// A sealed load's value is still cached if it lacks the tag. "Not found" has no tags to check, so it is not
    /// cached. If tags follow from keys, only the loads that they cover are closed.
    fn raise_locally(&self, marks: impl Iterator<Item = (Mark, HybridTime)> + Clone) {
        let _raising = self.raising.lock();
        // A repeat must not disturb the loads and fills that have started since.
        if marks.clone().all(|(mark, to)| self.cache.store().has_mark(mark, to)) {
            return;
        }
        self.epoch.fetch_add(1, Ordering::AcqRel);
        for (mark, to) in marks.clone() {
            // A mark that is higher already covers the same entries.
            let _is_higher = self.cache.store().raise_mark(mark, to);
        }
        let store = self.cache.store();
        match marks.clone().map(|(_, to)| to).min().filter(|_| store.has_key_tags()) {
            Some(earliest) => self.cache.loads().detach_all(|key| store.is_invalidated(key.as_bytes(), None, earliest)),
            None => self.cache.loads().seal_all(),
        }
        self.cache.substitutes().seal_all();
        // These tickets can't be redeemed any more, so do not let their waiters wait for that.
        for (mark, _) in marks {
            match mark {
                Mark::All => self.cache.close_tickets(|_| true),
                Mark::Tag(tag) if Section::of_tag(tag).is_some() => {
                    self.cache.close_tickets(|key| Section::of_key(key.as_bytes()) == Section::of_tag(tag));
                }
                Mark::Tag(_) => {}
            }
        }
        self.cache.stats().invalidations.add(1);
    }

    /// Counts the tag and group invalidations on this node. If the count changes during a request to a peer, the
    /// response is not cached. Its age is only an estimate, so it could wrongly look newer than the invalidation.
    #[inline]
    pub(super) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Acquire)
    }

    /// Returns the group's mark and those of the tags from number `first` on that fit into a message, and the number at
    /// which the next page starts. Tags whose marks are older than `since` are left out.
    fn mark_page(&self, first: u16, since: HybridTime) -> (Vec<(Mark, HybridTime)>, Option<u16>) {
        let mut page = Vec::from_iter(self.raised_mark(Mark::All));
        for number in (first..TAG_COUNT).filter_map(Tag::new) {
            // Each number may also have the mark of a section, and one for those that are forgotten.
            if page.len() + NAMES_PER_NUMBER_MAX + 2 > MARKS_MAX {
                return (page, Some(number.number()));
            }
            // In this order, a mark that is forgotten meanwhile is covered by one of the two.
            let (kept, forgotten) = (self.cache.store().marks_under(number), self.cache.store().forgotten_mark(number));
            page.extend(forgotten.into_iter().chain(kept).filter(|(_, to)| *to >= since));
        }
        (page, None)
    }

    /// Returns all marks that have been raised.
    pub(super) fn all(&self) -> Vec<(Mark, HybridTime)> {
        let of_tags = (0..TAG_COUNT).filter_map(Tag::new).flat_map(|number| self.cache.store().marks_under(number));
        self.raised_mark(Mark::All).into_iter().chain(of_tags).collect()
    }

    fn raised_mark(&self, mark: Mark) -> Option<(Mark, HybridTime)> {
        Some((mark, self.cache.store().mark(mark))).filter(|(_, to)| *to != HybridTime::default())
    }

    /// Raises those of a peer's marks that are news to this node.
    pub(in crate::group) fn merge(&self, marks: &[(Mark, HybridTime)]) -> Result<(), Error> {
        let news: Vec<_> =
            marks.iter().copied().filter(|(mark, to)| !self.cache.store().has_mark(*mark, *to)).collect();
        if let Some(latest) = news.iter().map(|(_, to)| *to).max() {
            self.cluster.identity().observe(latest)?;
            self.raise_locally(news.into_iter());
        }
        Ok(())
    }

    /// Like [`merge`](Self::merge), for a page of a running peer, which may have forgotten marks that this node has missed.
    fn merge_page(&self, marks: &[(Mark, HybridTime)]) -> Result<(), Error> {
        self.cluster.identity().observe(marks.iter().map(|(_, to)| *to).max().unwrap_or_default())?;
        let mut by_number = BTreeMap::<_, Vec<_>>::new();
        for (mark, to) in marks {
            if let Mark::Tag(tag) = mark {
                by_number.entry(tag.number()).or_default().push((*tag, *to));
            }
        }
        // In a followed group, a mark has another time on each node, and a node that has missed any has a gap (T9).
        let may_have_missed = |time| self.opened_at <= time && !self.cache.follows_query();
        by_number.values().for_each(|marks| self.cache.store().hear_of_forgotten(marks, may_have_missed));
        self.merge(marks)
    }

    /// Merges a page of a peer's marks and returns a page of this node's.
    pub(crate) fn exchange(
        &self,
        marks: &[(Mark, HybridTime)],
        page: u16,
        since: HybridTime,
    ) -> Result<ControlReply, Error> {
        self.merge_page(marks)?;
        let (marks, next_page) = self.mark_page(page, since);
        Ok(ControlReply::Marks(MarksPage { marks, next_page }))
    }

    /// Returns whether the group has learned of the invalidations on the other members. A joining node must not serve
    /// before then (T2).
    pub(crate) fn is_synced(&self) -> bool {
        self.is_synced.load(Ordering::Acquire)
    }

    /// Exchanges all marks with `member`. Returns whether that succeeded.
    pub(crate) async fn exchange_with(&self, member: &str) -> bool {
        self.exchange_recent_with(member, HybridTime::default()).await
    }

    /// Like [`exchange_with`](Self::exchange_with), but leaves out the marks that the group has fetched when it opened.
    pub(super) async fn catch_up_with(&self, member: &str) -> bool {
        self.exchange_recent_with(member, self.opened_at).await
    }

    /// Like [`exchange_with`](Self::exchange_with), but may leave out the marks that are older than `since`.
    pub(super) async fn exchange_recent_with(&self, member: &str, since: HybridTime) -> bool {
        let (mut ours, mut theirs) = (0, 0);
        while ours < TAG_COUNT || theirs < TAG_COUNT {
            let (marks, our_next_page) = self.mark_page(ours, since);
            let call = call::marks(self.cache.peer_name().clone(), marks, theirs, since);
            match self.cluster.ask(member, call, CALL_TIMEOUT).await {
                Ok(MarksPage { marks, next_page }) if next_page.is_none_or(|next| next > theirs) => {
                    if self.merge_page(&marks).is_err() {
                        return false;
                    }
                    (ours, theirs) = (our_next_page.unwrap_or(TAG_COUNT), next_page.unwrap_or(TAG_COUNT));
                }
                // A peer without this group has no marks for it, but it may shard the group differently (P12).
                Err(Refused(Refusal::NoGroup)) => {
                    let reply = self.cache.ask_for_other_layout(member).await;
                    if let Ok(Some(layout)) = reply {
                        self.cache.note_dissenter(member.into(), layout);
                    }
                    return reply.is_ok();
                }
                Ok(_) | Err(Refused(_) | Gone(_) | Unanswered(_)) => return false,
            }
        }
        true
    }

    /// Records that the marks have been exchanged with the members that existed when the group was opened.
    pub(crate) fn finish_sync(&self) {
        self.is_synced.store(true, Ordering::Release);
    }
}

fn check_all_heard(unheard: &[Arc<str>]) -> Result<(), Error> {
    unheard.last().map_or(Ok(()), |member| Err(unconfirmed_by(member)))
}

fn unconfirmed_by(member: &str) -> Error {
    Error::new(ErrorKind::Indeterminate, format!("node {member:?} did not confirm the invalidation"))
}
