//! What a test can do to the nodes of its cluster, and to the links between them. No fault changes a member list, unless
//! it says so.

use std::sync::Arc;

use larder_core::claim::ControlCall;

use super::{Cluster, MessageFilter};
use crate::network::LinkFault;

impl Cluster {
    /// Kills a node's process. Its connections break, and its host refuses new ones.
    pub fn crash(&self, index: usize) {
        self.hosts[index].kill();
        let node = &self.nodes[index];
        for group in node.groups() {
            // A group with unflushed writes stays open, but no peer reaches it any more.
            let _is_closed = node.close_groups(std::slice::from_ref(group.name()));
        }
    }

    /// Kills a node together with its host, so that its peers can't tell a crash from a split.
    pub fn power_off(&self, index: usize) {
        self.cut_off(index);
        self.crash(index);
    }

    /// Stops a node as a signal would: its tasks pause, it loses touch with its peers, and requests to it wait.
    pub fn pause(&self, index: usize) {
        self.hold(index);
        self.pause_tasks(index);
        self.hosts[index].restart_claim_task();
    }

    /// Ends a [`pause`](Self::pause).
    pub fn resume(&self, index: usize) {
        self.release(index);
        self.resume_tasks(index);
    }

    /// Pauses the tasks with which a node follows its list, claims slots and sends replicas. It still answers its
    /// callers and its peers, and keeps a quorum that it has begun to ask for.
    pub fn pause_tasks(&self, index: usize) {
        self.hosts[index].pause_tasks();
    }

    /// Lets a node's tasks run.
    pub fn resume_tasks(&self, index: usize) {
        self.hosts[index].resume_tasks();
    }

    /// Lets the tasks of all nodes run.
    pub fn resume_all_tasks(&self) {
        self.hosts.iter().for_each(|host| host.resume_tasks());
    }

    /// Keeps all requests to a node waiting. Its own requests still get their responses.
    pub fn hold(&self, index: usize) {
        self.others(index).for_each(|other| self.network.begin(other, index, LinkFault::Hold));
    }

    /// Delivers the requests that were [held](Self::hold).
    pub fn release(&self, index: usize) {
        self.network.end_all(|link| link.to == index && link.fault == LinkFault::Hold);
    }

    /// Makes a node unreachable, although it can still call its peers.
    pub fn block(&self, index: usize) {
        self.others(index).for_each(|other| self.network.begin(other, index, LinkFault::NoRoute));
    }

    /// Takes away the route between two nodes, in both directions.
    pub fn cut(&self, one: usize, other: usize) {
        self.network.begin(one, other, LinkFault::NoRoute);
        self.network.begin(other, one, LinkFault::NoRoute);
    }

    /// Takes away all routes to and from a node.
    pub fn cut_off(&self, index: usize) {
        self.others(index).for_each(|other| self.cut(index, other));
    }

    /// Ends all faults of the links to and from a node.
    pub fn reconnect(&self, index: usize) {
        self.network.end_all(|link| link.from == index || link.to == index);
    }

    /// Ends all faults of the links among these nodes.
    pub fn connect(&self, indexes: &[usize]) {
        self.network.end_all(|link| indexes.contains(&link.from) && indexes.contains(&link.to));
    }

    /// Lets these nodes reach and list each other, and no other node.
    pub fn form_side(&self, side: &[usize]) {
        for other in (0..self.nodes.len()).filter(|index| !side.contains(index)) {
            side.iter().for_each(|index| self.cut(*index, other));
        }
        self.connect(side);
        self.set_views(side, side);
    }

    /// Breaks the connections to a node, with the requests in them. New connections still reach it.
    pub fn break_connections(&self, index: usize) {
        self.network.break_connections(|_, server| server == index);
    }

    /// Returns the filter through which the latest run of a node gets its peers' requests.
    #[must_use]
    pub fn filter(&self, index: usize) -> Arc<MessageFilter> {
        self.hosts[index].filter()
    }

    /// Withholds all gets from a node, and the selected control calls.
    pub fn withhold(&self, index: usize, is_selected: fn(&ControlCall) -> bool) -> Arc<MessageFilter> {
        let filter = self.filter(index);
        filter.withhold(None, is_selected);
        filter
    }

    /// Like [`withhold`](Self::withhold), for the requests of one sender.
    pub fn withhold_from(&self, from: usize, to: usize, is_selected: fn(&ControlCall) -> bool) {
        self.filter(to).withhold(Some(self.nodes[from].name().clone()), is_selected);
    }

    fn others(&self, index: usize) -> impl Iterator<Item = usize> {
        (0..self.nodes.len()).filter(move |other| *other != index)
    }
}
