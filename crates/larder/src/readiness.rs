//! Decides whether a node is ready, for `/readyz`, gRPC's health service and the metric `larder_ready`.

use larder_core::{Error, ErrorKind, Node};

/// Checks that the node can serve requests, and returns the reason if it cannot.
pub(crate) fn check(node: &Node, is_draining: bool) -> Result<(), Error> {
    if is_draining {
        return Err(Error::new(ErrorKind::Draining, "The node is leaving: send requests to another one."));
    }
    if !node.view().is_serving() {
        let detail = "The node is not a serving member of the cluster: check that it is in the member list.";
        return Err(Error::new(ErrorKind::NoAuthority, detail));
    }
    if let Some(failure) = node.records_failure() {
        return Err(failure);
    }
    node.check_quorum()?;
    if !node.is_settled() {
        let detail = "The node is claiming slots from their previous owners: this takes milliseconds if they respond.";
        return Err(Error::new(ErrorKind::NoAuthority, detail));
    }
    if !node.has_established_authority() {
        let detail = "The node can't prove yet that it owns its keys, which strong consistency requires: if no previous \
                      owner is running, this takes as long as the registry's lease.";
        return Err(Error::new(ErrorKind::NoAuthority, detail));
    }
    Ok(())
}
