//! A daemon learns from its log that its peers can't call it.

use larder_testkit::{
    daemon::{Daemon, FREE_PORTS},
    loopback::ReservedPort,
    poll::poll_until,
};

use crate::gossip::CONVERGENCE_TIMEOUT;

#[tokio::test]
async fn node_that_is_listed_at_a_wrong_address_names_the_keys_to_check() {
    let (wrong, peer) = (ReservedPort::reserve(), ReservedPort::reserve());
    let members = format!("members = ['a={}', 'b={}']", wrong.address(), peer.address());
    let node =
        Daemon::start_unready(&format!("{FREE_PORTS}name = 'a'\n[cluster]\ndiscovery = 'static'\n{members}")).await;
    let warning = format!("peers can't call this node at {}", wrong.address());
    poll_until(CONVERGENCE_TIMEOUT, "the warning", async || node.stderr().contains(&warning)).await;
    assert!(node.stderr().contains("leads to the one in node.peer, and node.advertise"), "{}", node.stderr());
}
