//! [`NodeBuilder::min_members`]: when a program has to choose it, and its effect on locks. The core enforces it
//! everywhere else.

use std::{path::PathBuf, sync::Arc};

use futures_util::future::BoxFuture;
use larder_core::{
    Error, LockService,
    lock::{Acquired, Hold, LockName, LockRequest, LockToken},
};

use super::{NodeBuilder, discovery::Discovery, invalid};

impl NodeBuilder {
    /// Sets how many nodes, including this one, must be in contact for it to serve. With 1, both sides of a partition
    /// serve, so acknowledged writes can be lost and a lock can have two holders.
    ///
    /// No count suits every size of cluster. So unless the members are a fixed list, a program must call this before it
    /// can open a group that has no loader or that writes behind, or take a lock from the cluster. For any other program
    /// the default is 1.
    ///
    /// Give every node the same count, above half of the most nodes that ever run at once. A node without that quorum
    /// starts, but is not [ready](super::Node::ready), and its requests fail with
    /// [`NoAuthority`](larder_core::ErrorKind::NoAuthority). So start the nodes without waiting for each to be ready.
    pub fn min_members(mut self, count: usize) -> Self {
        self.min_members = Some(count);
        self
    }

    pub(super) fn quorum(&self) -> usize {
        self.min_members.unwrap_or(1)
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
        let advice = match (self.quorum(), &self.settings.discovery) {
            (0, _) => "counts this node too: give it 1 or more",
            (2.., None) => "needs peers: call .gossip(...), .members(...), .etcd(...), .consul(...) or .dns(...)",
            (count @ 2.., Some(Discovery::Members(list))) if count > list.len() => {
                "is more than .members(...) lists: lower it, or add members"
            }
            _ => return Ok(()),
        };
        Err(invalid(format!(".min_members({}) {advice}", self.quorum())))
    }
}

/// Returns the error for a program that has not chosen a quorum, although a partition could cost it a `loss`.
pub(crate) fn missing_quorum_error(loss: &str) -> Error {
    invalid(format!(
        "if both sides of a network partition serve, {loss}: give the node's builder .min_members(n) with a majority of \
         the nodes, which is 2 for three and 3 for five, or .min_members(1) to accept that"
    ))
}

/// A lock service that grants nothing while `check` fails, as it does on a node without a quorum (Q1).
///
/// Holders may still renew and release, because the service keeps their locks exclusive.
pub(super) struct QuorumLocks {
    pub(super) check: Box<dyn Fn() -> Result<(), Error> + Send + Sync>,
    pub(super) service: Arc<dyn LockService>,
}

impl LockService for QuorumLocks {
    fn acquire(&self, request: LockRequest) -> BoxFuture<'_, Result<Acquired, Error>> {
        Box::pin(async {
            (self.check)()?;
            let name = request.name().clone();
            let acquired = self.service.acquire(request).await?;
            // The wait for the lock may have outlasted the quorum.
            if let (Acquired::Granted(grant), Err(error)) = (&acquired, (self.check)()) {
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
