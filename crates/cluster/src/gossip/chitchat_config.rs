//! Configures chitchat so that it only spreads state, and leaves seeds and failure detection to Larder.

use std::net::SocketAddr;

use chitchat::{ChitchatConfig, ChitchatId, FailureDetectorConfig};

use super::{CLUSTER_ID, DEAD_NODE_RETENTION, GOSSIP_INTERVAL, TIMEOUT_DEFAULT, metadata::GossipId};

pub(super) fn chitchat_config(gossip_id: &GossipId, bound: SocketAddr) -> ChitchatConfig {
    ChitchatConfig {
        chitchat_id: ChitchatId::new(gossip_id.name.clone(), gossip_id.started_ms, gossip_id.gossip_address),
        cluster_id: CLUSTER_ID.to_owned(),
        gossip_interval: GOSSIP_INTERVAL,
        listen_addr: bound,
        // `contact_seeds` contacts the seeds instead, because it retries host names that do not resolve yet.
        seed_nodes: Vec::new(),
        // `Roster` decides which peers are alive. chitchat's own detector only affects which peers it contacts more
        // often. With a window of one sample, it suspects a silent peer at about the same time as `Roster` does.
        failure_detector_config: FailureDetectorConfig {
            phi_threshold: TIMEOUT_DEFAULT.as_secs_f64() / GOSSIP_INTERVAL.as_secs_f64(),
            sampling_window_size: 1,
            max_interval: GOSSIP_INTERVAL * 2,
            initial_interval: GOSSIP_INTERVAL,
            dead_node_grace_period: DEAD_NODE_RETENTION,
        },
        marked_for_deletion_grace_period: DEAD_NODE_RETENTION,
        catchup_callback: None,
        extra_liveness_predicate: None,
    }
}
