//! [`Fault`]: what can go wrong in a run.

use std::time::Duration;

/// A fault or a change of members. Nodes are given by their numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fault {
    /// Each message takes up to `max` longer.
    Delay { from: usize, to: usize, max: Duration },
    /// The node's datagrams are lost at random, and its connections break with messages in them.
    Loss { node: usize },
    /// Nothing passes in one direction. A connection delivers its backlog afterwards, however old.
    Cut { from: usize, to: usize },
    /// The nodes in this bit set are cut off from the others and from the registry.
    Split { minority: u16 },
    /// The node's connections with its peers are cut, but they hear its gossip and it reaches the registry.
    Firewall { node: usize, hears_gossip: bool },
    /// The node's connections with its peers break as soon as they carry a message.
    Reset { node: usize },
    /// The node dies, and restarts when the fault ends. If it `moves`, its host is silent and it gets a new address.
    Crash { node: usize, keeps_disk: bool, moves: bool },
    /// No task or timer of the node runs.
    Pause { node: usize },
    /// The node's wall clock jumps, and jumps back when the fault ends.
    Skew { node: usize, ms: i64 },
    /// The node's wall clock is off by more than its peers accept, and is corrected when the fault ends.
    WrongClock { node: usize, seconds: i64 },
    /// All wall clocks step back, and stay there.
    ClocksSetBack { seconds: i64 },
    /// The node can neither save nor remove its consent log.
    ReadOnlyDisk { node: usize },
    /// The registry's responses, or gossip, reach the node late.
    RegistryLag { node: usize, by: Duration },
    /// The node reaches its peers, but not the registry.
    RegistryCut { node: usize },
    /// No node reaches the registry, whose leases still expire.
    RegistryDown,
    /// The origin refuses connections.
    OriginDown,
    /// Writes to the origin fail with an unknown outcome, and apply within `hard_timeout` or never.
    OriginLate,
    /// A new node starts, and stays.
    Join { node: usize },
    /// The node shuts down. If it `returns`, it restarts when both the drain and the fault have ended.
    Drain { node: usize, returns: bool },
}

impl Fault {
    /// Returns the node that this fault starts or stops.
    pub(crate) fn restarted_node(self) -> Option<usize> {
        match self {
            Self::Crash { node, .. } | Self::Join { node } | Self::Drain { node, .. } => Some(node),
            _ => None,
        }
    }

    /// Returns the node that this fault leaves in the member list, although its peers can't use it.
    pub(crate) fn half_alive_node(self) -> Option<usize> {
        match self {
            Self::Firewall { node, .. } | Self::Reset { node } | Self::WrongClock { node, .. } => Some(node),
            _ => None,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct PlannedFault {
    pub(crate) start: Duration,
    pub(crate) end: Duration,
    pub(crate) fault: Fault,
}

impl PlannedFault {
    /// Returns when the nodes no longer feel the fault. The last delayed message holds up its connection.
    pub(crate) fn felt_until(&self) -> Duration {
        match self.fault {
            Fault::Delay { max, .. } => self.end + max,
            _ => self.end,
        }
    }
}
