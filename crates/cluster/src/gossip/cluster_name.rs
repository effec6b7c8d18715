//! Keeps clusters with different names apart, even if they share a key or have none.
//!
//! A node without a name belongs to any cluster, so that a running cluster can be named one node at a time. The
//! name is checked in two places:
//!
//! - Each datagram carries a part of its hash, and a node drops those of other clusters. Otherwise two clusters that
//!   have met once would relay each other's state for good.
//! - Each node's state carries the hash, and the roster leaves out other clusters' nodes. An unnamed node can relay them.

use aws_lc_rs::digest::{SHA256, digest};
use chitchat::NodeState;

/// The key of the hash in a node's chitchat state. It is set first, so peers receive it no later than the metadata.
const KEY: &str = "cluster";

/// The bits of a datagram's counter that hold the hash. The other 40 bits last for 34 years at 1,000 datagrams a
/// second.
const COUNTER_MASK: u64 = u64::MAX << 40;

/// The hash of a cluster's name, or 0 if it has none.
#[derive(Clone, Copy, Default)]
pub(super) struct ClusterHash(u64);

impl ClusterHash {
    pub(super) fn of(name: &str) -> Self {
        if name.is_empty() {
            return Self::default();
        }
        let digest = digest(&SHA256, name.as_bytes());
        Self(u64::from_be_bytes(std::array::from_fn(|index| digest.as_ref()[index])))
    }

    pub(super) const fn first_counter(self) -> u64 {
        self.0 & COUNTER_MASK
    }

    pub(super) const fn admits_counter(self, counter: u64) -> bool {
        may_join(self.first_counter(), counter & COUNTER_MASK)
    }

    /// Returns the chitchat state with which a node starts.
    pub(super) fn initial_state(self) -> Vec<(String, String)> {
        if self.0 == 0 { Vec::new() } else { vec![(KEY.to_owned(), self.0.to_string())] }
    }

    pub(super) fn admits_node(self, state: &NodeState) -> bool {
        let theirs = state.get(KEY).and_then(|hash| hash.parse().ok());
        may_join(self.0, theirs.unwrap_or_default())
    }
}

const fn may_join(ours: u64, theirs: u64) -> bool {
    ours == 0 || theirs == 0 || ours == theirs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_is_the_same_in_every_release() {
        assert_eq!(ClusterHash::of("abc").initial_state()[0].1, 0xba78_16bf_8f01_cfea_u64.to_string());
        assert_eq!(ClusterHash::of("abc").first_counter(), 0xba78_1600_0000_0000);
        assert_eq!(ClusterHash::of("").first_counter(), 0);
    }
}
