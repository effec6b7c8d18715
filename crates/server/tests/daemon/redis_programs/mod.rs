//! Runs third-party programs against the Redis port of real daemons.

mod benchmark;
mod suites;
mod trials;

use larder_testkit::daemon::{Daemon, FREE_PORTS};

use crate::cluster::{Cluster, TransportKind};
use crate::support::redis_client::{SHARDED_DATABASES, UNSHARDED_DATABASES};

/// Opens the databases 0 and 1. Each node has one worker, as Redis has one thread.
const FLAGS: [&str; 4] =
    ["--log=error", "--redis=127.0.0.1:0", "--set=node.workers=1", "--set=groups.default.capacity=1GiB"];

async fn start_single_node() -> Daemon {
    Daemon::start_with_flags(FREE_PORTS, &FLAGS).await
}

async fn start_three_nodes() -> Cluster {
    Layout::Sharded.start_three_nodes().await
}

/// How a cluster places the keys of its databases.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Layout {
    Sharded,
    Unsharded,
}

impl Layout {
    async fn start_three_nodes(self) -> Cluster {
        let groups = match self {
            Self::Sharded => SHARDED_DATABASES,
            Self::Unsharded => UNSHARDED_DATABASES,
        };
        Cluster::with_flags(TransportKind::Grpc, &["abc"; 3], groups, &FLAGS).await
    }
}
