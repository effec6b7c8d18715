//! Decides whether a node is ready, for `/readyz`, gRPC's health service and the metric `larder_ready`.

use larder_core::{Error, ErrorKind, Node};

use crate::node::reachability::FirstContact;

/// Checks that the node can serve requests, and returns the reason if it cannot.
pub(crate) fn check(node: &Node, first_contact: Option<&FirstContact>, is_draining: bool) -> Result<(), Error> {
    if is_draining {
        return Err(Error::new(ErrorKind::Draining, "The node is leaving: send requests to another one."));
    }
    if let Some(problem) = first_contact.and_then(|contact| contact.problem(node)) {
        return Err(Error::new(ErrorKind::NoAuthority, problem));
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
    if node.is_receiving_first_entries() {
        let detail =
            "The node has started and is receiving its entries from its peers: wait before you stop another node.";
        return Err(Error::new(ErrorKind::NoAuthority, detail));
    }
    if !node.has_established_authority() {
        let detail = "The node can't prove yet that it owns its keys, which strong consistency requires: if no previous \
                      owner is running, this takes as long as the registry's lease.";
        return Err(Error::new(ErrorKind::NoAuthority, detail));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use larder_core::{
        Group, GroupConfig, Member, MemberState, Members,
        peer::Condition,
        stats::Protocol,
        testing::{fake_peer::FakeNetwork, node::node_config},
    };
    use larder_testkit::log::LogCapture;
    use tokio::time::sleep;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(5);
    const LATENCY: Duration = Duration::from_millis(10);
    const KEYS: u64 = 100;

    fn view(a: MemberState, b: MemberState) -> Members {
        Members::new([("a", a), ("b", b)].map(|(name, state)| Member { state, ..Member::new(name, name) })).unwrap()
    }

    /// Starts `a` with values that each need a page of their own, and `b`, which is still joining.
    async fn start_pair(capacity_of_b: u64) -> [(Node, Group); 2] {
        let network = FakeNetwork::with_claims().with_latency(LATENCY);
        let nodes = [("a", 64 << 20), ("b", capacity_of_b)].map(|(name, capacity_bytes)| {
            let config = node_config(name, network.for_new_node());
            let node = Node::new(config, view(MemberState::Serving, MemberState::Joining)).unwrap();
            network.add(name, node.service(Protocol::Grpc));
            tokio::spawn(node.clone().claim_slots());
            (
                node.clone(),
                node.open_group("g", GroupConfig { capacity_bytes, ..GroupConfig::default() }, None).unwrap(),
            )
        });
        for key in 0..KEYS {
            let value = "v".repeat(100_000).into();
            nodes[0].1.put(key.to_string(), value, None, Condition::Always, TIMEOUT).await.unwrap();
        }
        nodes
    }

    async fn change_until_ready(nodes: &[(Node, Group); 2], state_of_a: MemberState) {
        nodes.iter().for_each(|(node, _)| node.change_view(view(state_of_a, MemberState::Serving)).unwrap());
        while check(&nodes[1].0, None, false).is_err() {
            sleep(LATENCY).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn node_is_ready_once_it_has_its_entries_and_stays_ready_while_more_arrive() {
        let nodes = start_pair(64 << 20).await;
        let items = || nodes[1].1.store_stats().main.items;
        change_until_ready(&nodes, MemberState::Serving).await;
        let is_own = |key: &u64| nodes[1].0.place("g", key.to_string().as_bytes()).owner.as_deref() == Some("b");
        assert_eq!(items(), (0..KEYS).filter(is_own).count() as u64);
        sleep(LATENCY).await;
        change_until_ready(&nodes, MemberState::Draining).await;
        assert!(items() < KEYS, "the drain is still under way");
    }

    #[tokio::test(start_paused = true)]
    async fn values_that_a_handoff_evicts_are_logged_before_the_node_is_ready() {
        for (capacity, warnings) in [(64 << 20, 0), (1 << 20, 1)] {
            let (log, nodes) = (LogCapture::start(), start_pair(capacity).await);
            change_until_ready(&nodes, MemberState::Serving).await;
            assert_eq!(log.count("evicted during a handoff"), warnings);
        }
    }
}
