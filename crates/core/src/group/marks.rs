//! Marks: tags and whole groups are invalidated on every node, whatever the number of their entries (rules T1 and T2).
//!
//! Any node may. It first asks every member for its clock, so that the reading that it then takes is later than every load that
//! has begun anywhere: a member whose wall clock is ahead would keep what it has loaded otherwise. Then it raises the marks to that
//! reading at every member. Where another invalidation has raised a mark as high or higher by then, that mark makes void all that this one
//! has to: nothing is refused or repeated, however many nodes invalidate the same tags at once.
//!
//! Nodes that come to know each other tell each other all their marks, so that none is missed by one that joined meanwhile, or stood on
//! the other side of a cut.

use std::{
    collections::BTreeSet,
    future::ready,
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt, stream};
use tokio::time::{Instant, sleep};

use super::{Group, GroupInner, TIMEOUT_MAX};
use crate::{
    Error, ErrorKind, Node, View,
    claim::{SlotCall, SlotReply},
    link::Peer,
    peer::PeerError,
    store::{Mark, TAG_COUNT, Tag},
    version::HybridTime,
};

/// The most tags of one [`Group::invalidate_tags`].
pub const MARKS_AT_ONCE_MAX: usize = 1_000;

/// How many members are told at once.
const FAN_OUT_MAX: usize = 64;

/// How long a member may take to answer before it is asked again.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a member is asked for its marks before it is given up.
const EXCHANGE_TRIES_MAX: usize = 5;

/// The longest pause before those are asked again that did not answer; half of it is chance.
const RETRY_BACKOFF: Duration = Duration::from_millis(50);

/// What a group has heard of marks; their readings are in its store.
#[derive(Default)]
pub(super) struct MarkState {
    /// Whether it has those of the members that there were when it was opened.
    is_synced: AtomicBool,
    /// How often marks were raised here.
    epoch: AtomicU64,
}

/// Which members have to answer for marks to be raised. Either way, an invalidation succeeds only once all have.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum MarkQuorum {
    /// A first try: a dead member must not keep old values alive at the others.
    Any,
    /// A retry: if each one raised the marks, nothing would stay cached while a member is dead.
    All,
}

/// The name of a member that did not answer in time.
struct UnresponsiveMember(Arc<str>);

/// The marks of some tags. Tags that share a mark raise it once.
pub(crate) fn marks_for_tags<T: AsRef<[u8]>>(tags: &[T]) -> Vec<Mark> {
    let tags: BTreeSet<Tag> = tags.iter().map(|tag| Tag::of(tag.as_ref())).collect();
    tags.into_iter().map(Mark::Tag).collect()
}

impl Group {
    /// Drops every cached value that bears one of these tags, on every node; their origin is left alone.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if there are more than [`MARKS_AT_ONCE_MAX`], or the nodes speak HTTP with each other;
    /// [`ErrorKind::Indeterminate`] if not every member could be told in time: it may be done on some and not on others.
    pub async fn invalidate_tags<T: AsRef<[u8]>>(&self, tags: &[T], timeout: Duration) -> Result<(), Error> {
        if tags.len() > MARKS_AT_ONCE_MAX {
            let message = format!("{} tags in one request: {MARKS_AT_ONCE_MAX} is the most", tags.len());
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        self.invalidate_marks(&marks_for_tags(tags), timeout).await
    }

    /// Drops every cached value of the group, on every node; its origin is left alone.
    ///
    /// # Errors
    ///
    /// As for [`invalidate_tags`](Self::invalidate_tags).
    pub async fn invalidate_all(&self, timeout: Duration) -> Result<(), Error> {
        self.invalidate_marks(&[Mark::All], timeout).await
    }

    async fn invalidate_marks(&self, marks: &[Mark], timeout: Duration) -> Result<(), Error> {
        let (deadline, mut quorum) = (Instant::now() + timeout.min(TIMEOUT_MAX), MarkQuorum::Any);
        loop {
            match self.try_invalidate_marks(mem::replace(&mut quorum, MarkQuorum::All), marks, deadline).await {
                // The node that did not answer may be no member any more in a moment.
                Err(error) if !error.is_invalid() && Instant::now() + RETRY_BACKOFF < deadline => {
                    self.0.node.back_off_mark_retry().await;
                }
                done => return done,
            }
        }
    }

    /// One try of an invalidation of tags or of the group.
    pub(crate) async fn try_invalidate_marks(
        &self,
        quorum: MarkQuorum,
        marks: &[Mark],
        deadline: Instant,
    ) -> Result<(), Error> {
        let node = &self.0.node;
        if marks.is_empty() {
            return Ok(());
        }
        if !node.can_broadcast_marks() {
            let message = "tags and whole groups can't be invalidated where nodes speak HTTP with each other: \
                           invalidate keys, or set node.transport to \"grpc\"";
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        let Err(UnresponsiveMember(unheard)) = self.raise_everywhere(quorum, marks, deadline).await else {
            return Ok(());
        };
        let message = format!("node {unheard:?} could not be told what is invalid: it may have it still, ask again");
        Err(Error::new(ErrorKind::Indeterminate, message))
    }

    /// Raises marks at every member of the present view, this node among them.
    async fn raise_everywhere(
        &self,
        quorum: MarkQuorum,
        marks: &[Mark],
        deadline: Instant,
    ) -> Result<(), UnresponsiveMember> {
        let node = &self.0.node;
        let is_first = quorum == MarkQuorum::Any;
        // A joiner that has taken the marks is told with the others, once it is a member.
        if let Some(joiner) = node.pending_joiner().filter(|_| !is_first) {
            return Err(UnresponsiveMember(joiner));
        }
        // A silent member must leave time to tell the others.
        let clock_deadline =
            if is_first { deadline - deadline.saturating_duration_since(Instant::now()) / 2 } else { deadline };
        let view = node.view();
        let clocks = self
            .broadcast(
                &view,
                clock_deadline,
                || SlotCall::Clock,
                |reply| match reply {
                    SlotReply::Clock { reading } => node.identity().observe(reading).is_ok(),
                    _ => false,
                },
            )
            .await;
        if !is_first && clocks.is_err() {
            return clocks;
        }
        // Later than all that anybody had begun by now.
        let to = node.next_version().reading();
        self.raise_locally(marks, to);
        let call = || SlotCall::Raise { group: self.name().clone(), marks: marks.to_vec(), to };
        self.broadcast(&view, deadline, call, |reply| matches!(reply, SlotReply::Raised { .. })).await.and(clocks)?;
        // A member that came meanwhile may have taken the marks before they were raised, and taken over entries that they make void.
        let is_new = |peer: &&Arc<Peer>| view.peer(&peer.member().name).is_none();
        let newcomer = node.view().peers().find(is_new).map(|peer| peer.member().name.clone());
        newcomer.or_else(|| node.pending_joiner()).map_or(Ok(()), |name| Err(UnresponsiveMember(name)))
    }

    /// Says something to every other member of a view, and has `accept` judge what they reply.
    async fn broadcast(
        &self,
        view: &View,
        deadline: Instant,
        call: impl Fn() -> SlotCall,
        accept: impl Fn(SlotReply) -> bool,
    ) -> Result<(), UnresponsiveMember> {
        let node = &self.0.node;
        let members: Vec<Arc<str>> = view.peers().map(|peer| peer.member().name.clone()).collect();
        let replies = stream::iter(members).map(|member| {
            let call = call();
            async move {
                let reply = node.call_peer(&member, call, deadline.min(Instant::now() + CALL_TIMEOUT)).await;
                (member, reply)
            }
        });
        let mut replies = replies.buffer_unordered(FAN_OUT_MAX);
        let mut unheard = None;
        while let Some((member, reply)) = replies.next().await {
            let is_confirmed = match reply {
                Ok(reply) => accept(reply),
                // It has nothing of the group.
                Err(PeerError::Remote(error)) => error.kind() == ErrorKind::UnknownGroup,
                Err(_) => false,
            };
            if !is_confirmed {
                unheard = Some(member);
            }
        }
        unheard.map_or(Ok(()), |member| Err(UnresponsiveMember(member)))
    }

    /// Raises marks at this node as another one says. Answers with the highest reading of those that were as high already: nodes of earlier
    /// versions take a greater one then.
    pub(crate) fn handle_raise(&self, marks: &[Mark], to: HybridTime) -> Result<HybridTime, Error> {
        // What is loaded from here on is later.
        self.0.node.identity().observe(to)?;
        Ok(self.raise_locally(marks, to))
    }

    /// Raises marks to what this node's clock has passed, in one step, whatever is cached or under way. Loads go on, and yet a caller that comes
    /// after the acknowledgement gets nothing older:
    ///
    /// 1. What bears the tag is void by the start of its load, also if it is stored after this, or as a copy at another node.
    /// 2. Whether a load brings the tag is known only when it lands. So no caller joins it from here on; those that did came before the
    ///    acknowledgement.
    /// 3. No caller joins a question to another node that has left (rule G2), and one that leaves later is answered from what is left there.
    ///
    /// What a load brings without the tag is kept. "Not found" has no tags to judge it by, and is not.
    fn raise_locally(&self, marks: &[Mark], to: HybridTime) -> HybridTime {
        let GroupInner { store, loads, mark_state: marks_seen, .. } = &*self.0;
        marks_seen.epoch.fetch_add(1, Ordering::AcqRel);
        let known = marks.iter().filter_map(|mark| store.raise_mark(*mark, to).err()).max();
        loads.seal_all();
        self.0.stats.invalidations.add(1);
        known.unwrap_or_default()
    }

    /// How often marks were raised here. A value from another node says only about when its load began, so that it could pass for later
    /// than the mark: it is not kept if any mark was raised since it was asked for.
    pub(super) fn mark_epoch(&self) -> u64 {
        self.0.mark_state.epoch.load(Ordering::Acquire)
    }

    /// All marks of this node that were ever raised.
    pub(crate) fn marks(&self) -> Vec<(Mark, HybridTime)> {
        let store = &self.0.store;
        let tags = (0..TAG_COUNT).filter_map(Tag::new).map(Mark::Tag);
        let marks = std::iter::once(Mark::All).chain(tags).map(|mark| (mark, store.mark(mark)));
        marks.filter(|(_, reading)| *reading != HybridTime::default()).collect()
    }

    /// Takes the marks of another node, and answers with this node's own.
    pub(crate) fn exchange_marks(&self, peer_marks: Vec<(Mark, HybridTime)>) -> Result<Vec<(Mark, HybridTime)>, Error> {
        for (mark, to) in peer_marks {
            if self.0.store.mark(mark) < to {
                self.handle_raise(&[mark], to)?;
            }
        }
        Ok(self.marks())
    }

    /// Whether it has taken the marks of all members that there were when it was opened (rule T2).
    pub(crate) fn has_synced_marks(&self) -> bool {
        self.0.mark_state.is_synced.load(Ordering::Acquire)
    }

    /// Tells a member all marks, and takes its own. Whether it did.
    async fn exchange_marks_with(&self, member: &str) -> bool {
        let call = SlotCall::Marks { group: self.name().clone(), marks: self.marks() };
        match self.0.node.call_peer(member, call, Instant::now() + CALL_TIMEOUT).await {
            Ok(SlotReply::Marks { marks }) => self.exchange_marks(marks).is_ok(),
            // It has no such group, and no marks of it.
            Err(PeerError::Remote(error)) => error.kind() == ErrorKind::UnknownGroup,
            Ok(_) | Err(_) => false,
        }
    }
}

impl Node {
    /// Exchanges the marks of all groups with members that came, as far as they answer: else they meet again.
    pub(crate) async fn sync_marks_with(&self, members: Vec<Arc<str>>) {
        self.exchange_group_marks(&self.groups(), members).await;
    }

    /// Takes the marks of all members, for the groups that don't know them yet. Who can't be reached for a while has nothing to tell:
    /// when it is, it is met anew.
    pub(crate) async fn fetch_initial_marks(self) {
        let groups: Vec<Group> = self.groups().into_iter().filter(|group| !group.has_synced_marks()).collect();
        let members = self.view().peers().map(|peer| peer.member().name.clone()).collect();
        self.exchange_group_marks(&groups, members).await;
        for group in groups {
            group.0.mark_state.is_synced.store(true, Ordering::Release);
        }
        self.ownership().work.notify_one();
    }

    /// Waits before members are asked again. By chance, so that nodes that wait for the same member don't ask it together.
    async fn back_off_mark_retry(&self) {
        sleep(RETRY_BACKOFF.mul_f64(self.with_rng(|rng| 0.5 + rng.f64() / 2.0))).await;
    }

    async fn exchange_group_marks(&self, groups: &[Group], members: Vec<Arc<str>>) {
        let pairs = groups.iter().flat_map(|group| members.iter().map(|member| (group.clone(), member.clone())));
        let exchanges = pairs.map(|(group, member)| async move {
            for _ in 0..EXCHANGE_TRIES_MAX {
                if group.exchange_marks_with(&member).await {
                    return;
                }
                self.back_off_mark_retry().await;
            }
            tracing::debug!(%member, group = %group.name(), "a member did not tell what is void");
        });
        let exchanges: Vec<_> = exchanges.collect();
        stream::iter(exchanges).buffer_unordered(FAN_OUT_MAX).for_each(|()| ready(())).await;
    }
}
