//! Builds the daemon's Redis server, and reads its metrics.

use larder::http_api::RedisMetrics;
use larder_core::Node;
use larder_redis::{RedisConfig, RedisServer};

use crate::{config::RedisPortConfig, http::HttpLimits};

/// Every node needs a server, even without a Redis port, because peers send it the commands for the keys that it owns.
pub(super) fn server(node: Node, port: &RedisPortConfig) -> RedisServer {
    let mut config = RedisConfig::default();
    (config.groups, config.prefixes) = (port.databases().to_vec(), port.prefixes.clone());
    config.connections_max = HttpLimits::default().connections_max;
    RedisServer::new(node, config)
}

pub(super) fn metrics(server: &RedisServer) -> RedisMetrics {
    let (stats, mut metrics) = (server.stats(), RedisMetrics::default());
    (metrics.connections, metrics.connections_refused) = (stats.connections, stats.connections_refused);
    (metrics.commands, metrics.errors, metrics.buffered_bytes) = (stats.commands, stats.errors, stats.buffered_bytes);
    metrics
}
