//! [`Fleet`]: the running servers of one compared system.

use std::{net::SocketAddr, process, sync::Arc};

use tokio::runtime::Runtime;

use super::{NGINX_FILE_BYTES, NODES, ProxiesOptions};
use crate::{
    clients::Clients,
    cluster::{Cluster, ClusterKind, NodeSize},
    origin::{Origin, Pages, page_path},
    process::{BenchResult, descendants, descendants_cpu_seconds, memory_mib},
    web_server::WebServer,
};

/// A `hashed` system is behind a balancer that hashes URLs.
#[derive(Clone, Copy)]
pub(crate) enum System {
    Peers(ClusterKind),
    Nginx { hashed: bool },
    Varnish { hashed: bool },
}

impl System {
    pub(super) fn needs(self) -> &'static [&'static str] {
        match self {
            Self::Peers(ClusterKind::Larder { .. } | ClusterKind::LarderProxy { .. }) => &[],
            Self::Peers(ClusterKind::Groupcache) => &["go"],
            Self::Nginx { .. } => &["nginx"],
            Self::Varnish { hashed: false } => &["varnish"],
            Self::Varnish { hashed: true } => &["varnish", "nginx"],
        }
    }
}

pub(super) enum Fleet<'a> {
    Peers(Cluster<'a>),
    Proxies { balancer: Option<Box<WebServer>>, nodes: Vec<WebServer> },
}

impl<'a> Fleet<'a> {
    pub(super) fn start(
        system: System,
        options: &'a ProxiesOptions,
        runtime: &'a Runtime,
        origin: &Origin,
    ) -> BenchResult<Self> {
        let capacity_bytes = options.capacity_mib << 20;
        match system {
            System::Peers(kind) => {
                let size = NodeSize::OneWorker { capacity_bytes };
                let cluster = Cluster::start(kind, &options.larder, size, runtime, origin.url(), NODES as usize)?;
                cluster.wait_until_ready();
                Ok(Self::Peers(cluster))
            }
            System::Nginx { hashed } => {
                Self::proxies(hashed, || WebServer::nginx_cache(origin.address, capacity_bytes, NGINX_FILE_BYTES, ""))
            }
            System::Varnish { hashed } => Self::proxies(hashed, || WebServer::varnish(origin.address, capacity_bytes)),
        }
    }

    pub(super) fn clients(&self, pages: Pages) -> Arc<Clients> {
        match self {
            Self::Peers(cluster) => Clients::new(self.entrances(), cluster.path(), pages),
            Self::Proxies { .. } => Clients::new(self.entrances(), page_path, pages),
        }
    }

    pub(super) fn restart_oldest(&mut self, clients: &Clients) -> BenchResult<()> {
        let all = self.entrances();
        let remaining = if matches!(self, Self::Proxies { balancer: Some(_), .. }) { &all[..] } else { &all[1..] };
        clients.switch_to(remaining)?;
        match self {
            Self::Peers(cluster) => {
                // Wait once more, for the gets that peers have forwarded to the node.
                cluster.restart_oldest(|_| clients.switch_to(remaining))?;
                cluster.wait_until_ready();
            }
            Self::Proxies { nodes, .. } => {
                nodes[0].restart()?;
                nodes.rotate_left(1);
            }
        }
        clients.switch_to(&all)
    }

    pub(super) fn balancer_cpu_seconds(&self) -> BenchResult<f64> {
        match self {
            Self::Proxies { balancer: Some(balancer), .. } => descendants_cpu_seconds(balancer.process.id()),
            _ => Ok(0.0),
        }
    }

    /// Returns the memory of all servers and their cache files. Only one fleet may be running.
    pub(super) fn memory_mib(&self) -> BenchResult<f64> {
        let files = match self {
            Self::Peers(_) => 0.0,
            Self::Proxies { nodes, .. } => nodes.iter().map(WebServer::cache_files_mib).sum::<BenchResult<f64>>()?,
        };
        Ok(files + memory_mib(&descendants(process::id())?, "Pss:")?)
    }

    fn proxies(hashed: bool, start_node: impl Fn() -> BenchResult<WebServer>) -> BenchResult<Self> {
        let nodes = (0..NODES).map(|_| start_node()).collect::<BenchResult<Vec<_>>>()?;
        let addresses: Vec<SocketAddr> = nodes.iter().map(|node| node.address).collect();
        let balancer = if hashed { Some(Box::new(WebServer::balancer(&addresses)?)) } else { None };
        Ok(Self::Proxies { balancer, nodes })
    }

    /// The addresses that clients use, with the oldest node first.
    fn entrances(&self) -> Vec<SocketAddr> {
        match self {
            Self::Peers(cluster) => cluster.client_addresses(),
            Self::Proxies { balancer: Some(balancer), .. } => vec![balancer.address],
            Self::Proxies { balancer: None, nodes } => nodes.iter().map(|node| node.address).collect(),
        }
    }
}
