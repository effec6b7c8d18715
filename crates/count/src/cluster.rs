//! Sets up the nodes behind a Redis port. They share the caller's runtime, so a count covers all of them.

use std::{future::pending, sync::Arc, time::Duration};

use larder_core::{Group, GroupConfig, Member, Members, Node, NodeConfig, Ring, stats::Protocol, trace::TraceConfig};
use larder_peer::grpc::{GrpcTransport, serve};
use tokio::{
    net::TcpListener,
    time::{advance, timeout},
};

use crate::node::{ManualClock, TIMEOUT, config_for};

/// How far the set-up advances the paused clocks in each turn of the runtime. In real time, a stall could leave a node
/// waiting for a timer, which would never fire once the clocks stand still.
const TIME_STEP: Duration = Duration::from_millis(1);

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Deployment {
    OneNode,
    /// One node with a tracer that samples nothing.
    Traced,
    /// Three nodes with `copies = 2`.
    WithCopies,
}

/// Starts the nodes with room for `count` keys, and returns their groups once nothing moves any more. Their
/// clock stands still from then on.
pub(crate) async fn start(deployment: Deployment, count: usize) -> Vec<Group> {
    let names: &[&str] = if deployment == Deployment::WithCopies { &["a", "b", "c"] } else { &["a"] };
    let (mut listeners, mut members) = (Vec::new(), Vec::new());
    for name in names {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port on loopback");
        members.push(Member::new(*name, listener.local_addr().expect("an address").to_string()));
        listeners.push(listener);
    }
    let members = Members::new(members).expect("the members are valid");
    let (clock, mut groups) = (ManualClock::default(), Vec::new());
    for (index, listener) in listeners.into_iter().enumerate() {
        let config = NodeConfig {
            name: names[index].into(),
            http: "".into(),
            ring: Ring::Slots,
            incarnation: 1 + index as u32,
            seed: 1,
            clock: Arc::new(clock.clone()),
            transport: Arc::new(GrpcTransport::new()),
        };
        let node = Node::new(config, members.clone()).expect("the addresses are valid");
        groups.push(open(&node, deployment, count));
        tokio::spawn(serve(listener, node.service(Protocol::Grpc), node.identity().clone(), pending()));
        tokio::spawn(node.claim_slots());
    }
    let at_rest = async {
        while !groups.iter().all(is_at_rest) {
            clock.advance(TIME_STEP);
            advance(TIME_STEP).await;
        }
    };
    timeout(TIMEOUT, at_rest).await.expect("the cluster comes to rest");
    groups
}

fn open(node: &Node, deployment: Deployment, count: usize) -> Group {
    if deployment == Deployment::Traced {
        node.start_tracing(TraceConfig::default().sample_ratio(0.0)).expect("the node has no groups yet");
    }
    // A new node's writes would first wait for the leases of an earlier run.
    let config = GroupConfig { hot_lease: Duration::ZERO, ..config_for(count) };
    let keeps_copies = deployment == Deployment::WithCopies;
    let settings = GroupConfig { keeps_copies, ..config };
    node.open_group("default", settings, None).expect("the settings are valid")
}

fn is_at_rest(group: &Group) -> bool {
    let has_copies = group.copies().is_none_or(|copies| copies.stats().slots_without_copy == 0);
    group.node().is_settled() && group.node().has_no_moving_slots() && has_copies
}
