//! Builds the daemon's Redis server.

use larder_core::Node;
use larder_redis::{RedisConfig, RedisServer};

use crate::{config::Settings, http::HttpLimits, memory};

/// Every node needs a server, even without a Redis port, because peers send it the commands for the keys that it owns.
pub(super) fn server(node: Node, settings: &Settings) -> RedisServer {
    let (mut config, port) = (RedisConfig::default(), &settings.redis);
    config.databases = port.databases.unwrap_or(0);
    config.buffered_bytes_max = memory::room_for_buffers(settings, config.buffered_bytes_max);
    (config.groups, config.prefixes) = (port.databases().to_vec(), port.prefixes.clone());
    config.connections_max = HttpLimits::default().connections_max;
    RedisServer::new(node, config)
}
