//! What a node refuses once it stops. Its groups may outlive it, because programs hold them.

use std::sync::atomic::Ordering;

use super::Node;
use crate::{Error, ErrorKind};

impl Node {
    /// Closes all fill tickets and issues no more. Call this before the node stops reading its peers' requests: a
    /// holder's put could no longer arrive, so the waiters would hold up the shutdown until the ticket expires.
    pub fn stop_issuing_tickets(&self) {
        self.0.issues_no_tickets.store(true, Ordering::SeqCst);
        self.groups().iter().for_each(crate::Group::close_all_tickets);
    }

    /// Stops acting as an owner for good. Call this when the node no longer follows its cluster: other nodes take over
    /// its keys, so it could serve values that they have overwritten, and acknowledge writes that they never see.
    pub fn stop_serving(&self) {
        self.contact().end();
        self.stop_issuing_tickets();
    }

    /// Fails after [`stop_serving`](Self::stop_serving).
    #[inline]
    pub(crate) fn check_running(&self) -> Result<(), Error> {
        if self.contact().has_ended() { Err(stopped_error()) } else { Ok(()) }
    }

    pub(crate) fn check_issues_tickets(&self) -> Result<(), Error> {
        match self.0.issues_no_tickets.load(Ordering::SeqCst) {
            true => self.check_running().and(Err(Error::new(ErrorKind::Draining, "the key's owner is shutting down"))),
            false => Ok(()),
        }
    }
}

#[cold]
fn stopped_error() -> Error {
    Error::new(ErrorKind::Draining, "the node was shut down or dropped: keep it alive while its groups are in use")
}
