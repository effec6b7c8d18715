//! Whether this node has its quorum, and what a request is told if it doesn't (Q1). The rounds of vouching that renew
//! the quorum are in `transfer/quorum.rs`.

use std::{sync::atomic::Ordering, time::Duration};

use super::{Cluster, QUORUM_TTL, View, stopped_error, voter::QuorumVoter};
use crate::{Error, ErrorKind, Moment};

impl Cluster {
    pub(crate) fn min_members(&self) -> usize {
        self.min_members
    }

    #[inline]
    pub(crate) fn needs_quorum(&self) -> bool {
        self.min_members > 1
    }

    /// Returns whether enough peers have recently vouched for this node, or it needs none (Q1).
    #[inline]
    pub(crate) fn has_quorum(&self) -> bool {
        !self.needs_quorum() || self.contact.is_confirmed(|| self.now())
    }

    #[inline]
    pub(crate) fn check_quorum(&self) -> Result<(), Error> {
        if self.has_quorum() { Ok(()) } else { Err(self.no_quorum_error()) }
    }

    /// The check after a call to all members of `view`, which may have been a minority's.
    pub(crate) fn check_quorum_of(&self, view: &View) -> Result<(), Error> {
        if self.is_too_small(view) { Err(self.no_quorum_error()) } else { self.check_quorum() }
    }

    fn is_too_small(&self, view: &View) -> bool {
        self.needs_quorum() && view.peers().count() + 1 < self.min_members
    }

    /// Fails if a request need not wait for a quorum, because there is none to be had.
    #[inline]
    pub(crate) fn check_not_isolated(&self) -> Result<(), Error> {
        if self.is_isolated.load(Ordering::Relaxed) { self.check_quorum() } else { Ok(()) }
    }

    /// Returns whether this is a change.
    pub(crate) fn set_isolated(&self, is_isolated: bool) -> bool {
        self.is_isolated.swap(is_isolated, Ordering::Relaxed) != is_isolated
    }

    /// Like [`check_running`](Self::check_running), for a request that goes on to wait for a confirmation.
    #[inline]
    pub(crate) fn check_may_wait(&self) -> Result<(), Error> {
        if self.contact().has_ended() { Err(stopped_error()) } else { self.check_not_isolated() }
    }

    /// Records that enough peers have answered the requests that were sent at `sent`. Returns whether that ends a lapse.
    pub(crate) fn confirm_quorum(&self, sent: Moment) -> bool {
        let expiry = self.contact.expires_at();
        self.contact.set(sent + QUORUM_TTL);
        self.end_quorum_if_too_small(&self.view());
        expiry <= self.now()
    }

    /// Otherwise a node that is left alone would acknowledge writes from one disk until its confirmation expires.
    pub(super) fn end_quorum_if_too_small(&self, view: &View) {
        if self.is_too_small(view) {
            self.end_quorum();
        }
    }

    /// Makes this node's requests wait until its peers have vouched for it again.
    pub(crate) fn end_quorum(&self) {
        self.contact.set(Moment::default());
    }

    #[cold]
    fn no_quorum_error(&self) -> Error {
        if self.contact.has_ended() {
            return stopped_error();
        }
        let message = format!(
            "node {:?} is in touch with fewer than min_members = {} members, itself included: use another node, or \
             restore the others or the network",
            self.name(),
            self.min_members,
        );
        Error::new(ErrorKind::NoAuthority, message).with_retry_after(Duration::from_secs(1))
    }

    /// Returns a time before which no quorum can have replaced this node without its knowledge, or `None` if it needs no
    /// quorum or has never had one.
    pub(crate) fn in_touch_at(&self) -> Option<Moment> {
        *self.in_touch_at.lock()
    }

    pub(crate) fn note_in_touch(&self, at: Moment) {
        *self.in_touch_at.lock() = Some(at);
    }

    /// Returns when a peer last told this node that another had taken over some of its slots (Q3).
    pub(crate) fn replaced_at(&self) -> Option<Moment> {
        *self.replaced_at.lock()
    }

    pub(crate) fn note_replaced(&self) {
        *self.replaced_at.lock() = Some(self.now());
    }

    pub(crate) fn voter(&self) -> &QuorumVoter {
        &self.voter
    }
}

pub(super) fn warn_of_two_quorums(min_members: usize, before: usize, members: usize) {
    if min_members > 1 && members > before && members / 2 >= min_members {
        tracing::warn!(
            members,
            min_members,
            "both sides of a split could serve: raise min_members above half of the members"
        );
    }
}
