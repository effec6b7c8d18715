//! Three nodes in one process. Each key is loaded once, by its owner, no matter which node receives the request, and
//! a node that shuts down hands its values over.
//!
//! `cargo run -p larder --features gossip --example cluster`

use std::sync::atomic::{AtomicU32, Ordering};

use larder::{
    Node,
    untyped::{Group, Key, loader_fn},
};
use tokio::task::JoinSet;

static LOADS: AtomicU32 = AtomicU32::new(0);

async fn load(key: Key) -> Result<Option<String>, !> {
    LOADS.fetch_add(1, Ordering::Relaxed);
    Ok(Some(format!("the value of {}", key.as_bytes().escape_ascii())))
}

#[tokio::main]
pub(super) async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut nodes: Vec<(Node, Group)> = Vec::new();
    for name in ["a", "b", "c"] {
        // Port 0 picks a free port. Nodes that restart need fixed ports, so that each has all others as seeds.
        let seeds = nodes.iter().filter_map(|(node, _)| node.gossip_address());
        let node = Node::builder().name(name).listen("127.0.0.1:0").gossip("127.0.0.1:0", seeds).start().await?;
        let group = node.group("things", loader_fn(load)).open()?;
        node.ready().await?;
        nodes.push((node, group));
    }

    let mut callers = JoinSet::new();
    for caller in 0..300 {
        let group = nodes[caller % 3].1.clone();
        callers.spawn(async move { group.get("one").await });
    }
    for answer in callers.join_all().await {
        answer?;
    }
    println!("300 callers on three nodes: {} load", LOADS.load(Ordering::Relaxed));

    while let Some((node, group)) = nodes.pop() {
        group.get("one").await?;
        println!("{} reads the value and leaves: {} load so far", node.core().name(), LOADS.load(Ordering::Relaxed));
        node.shutdown().await;
    }
    Ok(())
}
