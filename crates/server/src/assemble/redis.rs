//! Builds the daemon's Redis server.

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
