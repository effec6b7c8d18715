//! Builds the daemon's Redis server, and serves its ports.

use std::net::SocketAddr;

use futures_util::future::OptionFuture;
use larder::peer::security::Security;
use larder_core::Node;
use larder_redis::{RedisConfig, RedisServer, internal::AnnouncedAddress};
use tokio::{net::TcpListener, time::Instant};

use super::bind;
use crate::{commands::Failure, config::Settings, descriptors::ClientListener, http::HttpLimits, memory};

/// The listeners of `[redis]`, of which there is at least one.
pub(super) struct RedisPorts {
    standalone: Option<TcpListener>,
    cluster: Option<(TcpListener, AnnouncedAddress)>,
}

impl RedisPorts {
    pub(super) fn bind(settings: &Settings) -> Result<Option<Self>, Failure> {
        let standalone = settings.redis.listen.map(|address| bind(address, "redis.listen")).transpose()?;
        let cluster = settings.redis.cluster_listen.map(|address| bind_cluster_port(address, settings)).transpose()?;
        Ok(settings.redis.has_port().then_some(Self { standalone, cluster }))
    }

    pub(super) fn standalone_address(&self) -> Option<SocketAddr> {
        self.standalone.as_ref()?.local_addr().ok()
    }

    pub(super) fn cluster_address(&self) -> Option<SocketAddr> {
        self.cluster.as_ref()?.0.local_addr().ok()
    }

    /// Like [`RedisServer::serve`], for all ports.
    pub(super) async fn serve<F>(self, server: RedisServer, security: Security, shutdown: impl Fn() -> F) -> usize
    where
        F: Future<Output = Instant>,
    {
        let standalone =
            self.standalone.map(|listener| server.serve(ClientListener::redis(listener), security.clone(), shutdown()));
        let cluster = self.cluster.map(|(listener, address)| {
            server.serve_cluster_clients(ClientListener::redis(listener), address, security, shutdown())
        });
        let (standalone, cluster) = tokio::join!(OptionFuture::from(standalone), OptionFuture::from(cluster));
        standalone.unwrap_or(0) + cluster.unwrap_or(0)
    }
}

fn bind_cluster_port(address: SocketAddr, settings: &Settings) -> Result<(TcpListener, AnnouncedAddress), Failure> {
    let listener = bind(address, "redis.cluster_listen")?;
    let bound = listener.local_addr().map_err(|error| Failure::failed(format!("redis.cluster_listen: {error}")))?;
    let text = settings.redis.cluster_advertise.clone().unwrap_or_else(|| settings.node.advertised(bound));
    let announced = AnnouncedAddress::parse(&text)
        .ok_or_else(|| Failure::failed(format!("cluster clients can't use {text}: set redis.cluster_advertise")))?;
    Ok((listener, announced))
}

/// Every node needs a server, even without a Redis port, because peers send it the commands for the keys that it owns.
pub(super) fn server(node: Node, settings: &Settings) -> RedisServer {
    let (mut config, port) = (RedisConfig::default(), &settings.redis);
    config.databases = port.databases.unwrap_or(0);
    config.buffered_bytes_max = memory::room_for_buffers(settings, config.buffered_bytes_max);
    (config.groups, config.prefixes) = (port.databases().to_vec(), port.prefixes.clone());
    config.connections_max = HttpLimits::default().connections_max;
    RedisServer::new(node, config)
}
