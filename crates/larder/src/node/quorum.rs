//! [`NodeBuilder::min_members`], and its effect on external lock services. The core enforces it everywhere else.

use std::{path::PathBuf, sync::Arc};

use futures_util::future::BoxFuture;
use larder_core::{
    Error, LockService,
    lock::{Acquired, Hold, LockName, LockRequest, LockToken},
};

use super::{NodeBuilder, discovery::Discovery, invalid};

impl NodeBuilder {
    /// Sets how many nodes, including this one, must be in contact for it to serve. With the default of 1, both sides
    /// of a partition serve.
    ///
    /// Give every node the same count, above half of the most nodes that ever run at once. A node without that quorum
    /// starts, but is not [ready](super::Node::ready), and its requests fail with
    /// [`NoAuthority`](larder_core::ErrorKind::NoAuthority). So start the nodes without waiting for each to be ready.
    pub fn min_members(mut self, count: usize) -> Self {
        self.min_members = count;
        self
    }

    /// Sets a directory, of this node alone, in which it logs the takeovers that it consents to under
    /// [`min_members`](Self::min_members). The node creates the directory if necessary.
    ///
    /// By default, a restarted node can't tell whether it has consented to one. A peer that needs it to regain its
    /// quorum then drops all its entries. Give each run the same directory, and never restore it from a backup.
    pub fn consent_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.consent_dir = Some(dir.into());
        self
    }

    /// Rejects a count that the node could never reach, before its peers hear of it.
    pub(super) fn check_min_members(&self) -> Result<(), Error> {
        let advice = match (self.min_members, &self.settings.discovery) {
            (0, _) => "counts this node too: give it 1 or more",
            (2.., None) => "needs peers: call .gossip(...), .members(...), .etcd(...), .consul(...) or .dns(...)",
            (count @ 2.., Some(Discovery::Members(list))) if count > list.len() => {
                "is more than .members(...) lists: lower it, or add members"
            }
            _ => return Ok(()),
        };
        Err(invalid(format!(".min_members({}) {advice}", self.min_members)))
    }
}

/// An external lock service that grants nothing through a node without a quorum (Q1).
///
/// Holders may still renew and release, because the service keeps their locks exclusive.
pub(super) struct QuorumLocks {
    pub(super) node: larder_core::Node,
    pub(super) service: Arc<dyn LockService>,
}

impl LockService for QuorumLocks {
    fn acquire(&self, request: LockRequest) -> BoxFuture<'_, Result<Acquired, Error>> {
        Box::pin(async {
            self.node.check_quorum()?;
            let name = request.name().clone();
            let acquired = self.service.acquire(request).await?;
            // The wait for the lock may have outlasted the quorum.
            if let (Acquired::Granted(grant), Err(error)) = (&acquired, self.node.check_quorum()) {
                self.service.release(&name, &grant.token).await?;
                return Err(error);
            }
            Ok(acquired)
        })
    }

    fn renew<'a>(&'a self, name: &'a LockName, token: &'a LockToken) -> BoxFuture<'a, Result<Option<Hold>, Error>> {
        self.service.renew(name, token)
    }

    fn release<'a>(&'a self, name: &'a LockName, token: &'a LockToken) -> BoxFuture<'a, Result<bool, Error>> {
        self.service.release(name, token)
    }

    fn gone<'a>(&'a self, name: &'a LockName, token: &'a LockToken) -> BoxFuture<'a, ()> {
        self.service.gone(name, token)
    }
}
