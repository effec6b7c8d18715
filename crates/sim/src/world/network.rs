//! What the planned faults do to the [`Network`](larder_harness::network::Network) and to gossip.

use std::time::Duration;

use larder_harness::network::LinkFault;

use super::World;
use crate::plan::{Fault, NODES_MAX};

impl World {
    /// Gives the network the faults that are in effect now.
    pub(super) fn update_network(&self) {
        if self.tick_start() >= self.plan.faults[0].start {
            self.network.limit_speed(self.plan.link_bytes_per_second);
        }
        self.network.end_all(|_| true);
        for from in 0..NODES_MAX {
            for to in 0..NODES_MAX {
                for fault in self.faults().filter_map(|fault| effect_on_link(fault, from, to)) {
                    self.network.begin(from, to, fault);
                }
            }
        }
    }

    pub(super) fn drops_gossip(&self, from: usize, to: usize) -> bool {
        self.faults().any(|fault| match fault {
            Fault::Firewall { node, hears_gossip } => node == to && !hears_gossip,
            _ => effect_on_link(fault, from, to) == Some(LinkFault::Cut),
        })
    }

    /// Returns how late news of the members reaches a node.
    pub(super) fn membership_lag(&self, receiver: usize) -> Duration {
        let lag = self.faults().find_map(|fault| match fault {
            Fault::RegistryLag { node, by } if node == receiver => Some(by),
            _ => None,
        });
        lag.unwrap_or_default()
    }
}

fn effect_on_link(fault: Fault, sender: usize, receiver: usize) -> Option<LinkFault> {
    let is_end = |node| node == sender || node == receiver;
    match fault {
        Fault::Delay { from, to, max } if (from, to) == (sender, receiver) => Some(LinkFault::Delay(max)),
        Fault::Loss { node } if is_end(node) => Some(LinkFault::Loss),
        Fault::Reset { node } if is_end(node) => Some(LinkFault::Reset),
        Fault::Cut { from, to } if (from, to) == (sender, receiver) => Some(LinkFault::Cut),
        Fault::Split { minority } if (minority >> sender) & 1 != (minority >> receiver) & 1 => Some(LinkFault::Cut),
        Fault::Firewall { node, .. } if is_end(node) => Some(LinkFault::Cut),
        Fault::Crash { node, moves: true, .. } if node == sender => Some(LinkFault::Cut),
        _ => None,
    }
}
