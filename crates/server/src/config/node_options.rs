//! The keys of `[node]` and `[cluster]` that only a [`DaemonConfig`](super::DaemonConfig) holds, because a new field
//! would break the programs that construct a [`Config`](super::Config). Further keys of these tables belong here.

use std::{net::SocketAddr, time::Duration};

use larder_core::membership::MEMBERS_MAX;

use super::{
    difference::Differences,
    section::{Default, Key, Optional, Presence, Reader, Section, section},
    values::kind::{Boolean, DurationRange, IntegerRange, Text},
};

const NAME_SERVER: Text = Text {
    expected: r#"an IP address and a port, such as "127.0.0.1:8600""#,
    is_valid: |text| text.parse::<SocketAddr>().is_ok(),
};

const UP_TO_AN_HOUR: DurationRange = DurationRange { min: Duration::ZERO, max: Duration::from_secs(3600) };

section! {
    /// More keys of `[node]`.
    pub(crate) struct NodeOptions {
        /// How long a node that is told to stop keeps serving while `/readyz` fails, so that load balancers can turn
        /// away from it. `drain_timeout` starts afterwards.
        shutdown_delay: Duration = UP_TO_AN_HOUR, Default("0s");
        /// Whether requests to `listen` are [logged](../operating/operations.md#the-access-log), with their keys.
        access_log: bool = Boolean, Default("false"), live;
        /// With `access_log`, only requests that take at least this long are logged.
        access_log_threshold: Duration = UP_TO_AN_HOUR, Default("0s"), live;
    }
}

impl std::default::Default for NodeOptions {
    fn default() -> Self {
        Self { shutdown_delay: Duration::ZERO, access_log: false, access_log_threshold: Duration::ZERO }
    }
}

section! {
    /// More keys of `[cluster]`.
    pub(crate) struct ClusterOptions {
        /// The name server that resolves `dns_name`.
        dns_server: Option<String> = NAME_SERVER, Optional("the system's name servers");
        /// How many nodes, including this one, must be in contact for it to serve. If that is
        /// [more than half](../operating/production.md#a-quorum), at most one side of a partition serves.
        min_members: usize = IntegerRange { min: 1_usize, max: MEMBERS_MAX }, Default("1");
    }
}

impl std::default::Default for ClusterOptions {
    fn default() -> Self {
        Self { dns_server: None, min_members: 1 }
    }
}
