//! The [`Membership`] trait, which supplies the cluster's member list.

use std::{future::ready, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tokio::sync::watch;

use crate::{Error, Member, MemberState, Members, Moment, message::RollEntry};

/// Time-limited proof of the member list, obtained by a linearizable read from the registry. A node needs one to serve
/// strong groups (A2).
///
/// If one proof expires before the next arrives, peers may have replaced the node in between, even if the list looks
/// unchanged. The node must then establish ownership of its slots again.
///
/// ```
/// use std::time::Duration;
/// use larder_core::{Members, Moment, Proof};
///
/// let sent = Moment::from_nanos(0);
/// let proof = Proof { members: Members::default(), sent, until: sent + Duration::from_millis(4_500) };
/// assert!(proof.holds_at(sent + Duration::from_secs(4)) && !proof.holds_at(sent + Duration::from_secs(5)));
/// ```
#[derive(Clone, Debug)]
pub struct Proof {
    /// The member list that the read returned.
    pub members: Members,
    /// When the read was sent.
    pub sent: Moment,
    /// When the proof expires: `sent` plus 90% of the registry's lease.
    pub until: Moment,
}

impl Proof {
    /// Returns whether the proof is still valid at `now`.
    #[must_use]
    pub fn holds_at(&self, now: Moment) -> bool {
        now < self.until
    }
}

/// A source of the cluster's member list.
///
/// If nodes register themselves, the implementation also announces this node to its peers. With an externally managed
/// list, `announce` and `leave` do nothing.
pub trait Membership: Send + Sync + 'static {
    /// Returns a receiver for the current member list and its updates.
    fn members(&self) -> watch::Receiver<Members>;

    /// Announces this node's new state to the cluster. May wait for as long as the registry is unavailable. The most
    /// recently announced state persists across failures.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if the registry rejects this node permanently, for example
    /// because a live node has the same name. [`ErrorKind::Overloaded`](crate::ErrorKind::Overloaded) if it has no room
    /// to record a drain, in which case the node [leaves](Self::leave) at once.
    fn announce(&self, _state: MemberState) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(ready(Ok(())))
    }

    /// Removes this node from the list, on a best-effort basis and within a few seconds. If that fails, the node is
    /// removed when its lease expires or its peers time it out.
    fn leave(&self) -> BoxFuture<'_, ()> {
        Box::pin(ready(()))
    }

    /// Checks for a newer list immediately, because a peer seems to have one (W1). Completes within
    /// [`LOOK_TIME_MAX`](crate::membership::LOOK_TIME_MAX) and publishes the result through [`members`](Self::members).
    fn look(&self) -> BoxFuture<'_, ()> {
        Box::pin(ready(()))
    }

    /// Reports that the port of `member` refuses connections, or that another incarnation answers there. That is no
    /// proof that its process is gone, so confirm it before removing the member (W7). Must not block.
    ///
    /// Returns whether the member is being checked, and will be removed within moments if it is gone.
    fn suspect(&self, _member: &Member) -> bool {
        false
    }

    /// Returns a receiver for proofs of authority, or `None` if this membership has none and so cannot support strong
    /// consistency.
    fn authority(&self) -> Option<watch::Receiver<Option<Proof>>> {
        None
    }

    /// Returns whether the list changes only when an operator edits it, so that a node keeps its slots while it is down
    /// (B6).
    fn is_fixed(&self) -> bool {
        false
    }

    /// Returns how long a silent member stays listed. A quorum waits longer than that before it excludes one (Q4).
    fn failure_timeout(&self) -> Duration {
        Duration::ZERO
    }

    /// Describes a node that this source currently ignores because their clocks differ, for the list of problems.
    fn clock_problem(&self) -> Option<String> {
        None
    }

    /// Returns why the last read of this source's registry failed, if it did, for the list of problems.
    #[doc(hidden)]
    fn registry_failure(&self) -> Option<String> {
        None
    }

    /// Merges a peer's roll and returns this node's, if the members announce themselves over the link (W6).
    #[doc(hidden)]
    fn exchange_roll(&self, _entries: Vec<RollEntry>) -> Option<Vec<RollEntry>> {
        None
    }
}

impl<M: Membership + ?Sized> Membership for Arc<M> {
    fn members(&self) -> watch::Receiver<Members> {
        (**self).members()
    }

    fn announce(&self, state: MemberState) -> BoxFuture<'_, Result<(), Error>> {
        (**self).announce(state)
    }

    fn leave(&self) -> BoxFuture<'_, ()> {
        (**self).leave()
    }

    fn look(&self) -> BoxFuture<'_, ()> {
        (**self).look()
    }

    fn suspect(&self, member: &Member) -> bool {
        (**self).suspect(member)
    }

    fn authority(&self) -> Option<watch::Receiver<Option<Proof>>> {
        (**self).authority()
    }

    fn is_fixed(&self) -> bool {
        (**self).is_fixed()
    }

    fn failure_timeout(&self) -> Duration {
        (**self).failure_timeout()
    }

    fn clock_problem(&self) -> Option<String> {
        (**self).clock_problem()
    }

    fn registry_failure(&self) -> Option<String> {
        (**self).registry_failure()
    }

    fn exchange_roll(&self, entries: Vec<RollEntry>) -> Option<Vec<RollEntry>> {
        (**self).exchange_roll(entries)
    }
}
