//! The metadata that a node publishes in a registry. The node's name is stored separately.

use larder_core::{Member, MemberState};
use serde::{Deserialize, Serialize};

/// All known states. They are serialized with the `Display` output of [`MemberState`].
const STATES: [MemberState; 3] = [MemberState::Joining, MemberState::Serving, MemberState::Draining];

/// A member's fields as stored in a registry, except for its name. Unknown fields from other versions are ignored.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct RegistryMetadata {
    pub(crate) incarnation: u32,
    pub(crate) address: String,
    pub(crate) http: String,
    pub(crate) weight: u32,
    pub(crate) zone: String,
    pub(crate) state: String,
    /// The name of the member's cluster, or empty.
    #[serde(default)]
    pub(crate) cluster: String,
}

impl RegistryMetadata {
    pub(crate) fn new(member: &Member, cluster: &str) -> Self {
        Self {
            incarnation: member.incarnation,
            address: member.address.as_ref().into(),
            http: member.http.as_ref().into(),
            weight: member.weight,
            zone: member.zone.as_ref().into(),
            state: member.state.to_string(),
            cluster: cluster.into(),
        }
    }

    /// Returns whether a node of `cluster` counts this one as a member. Nodes without a cluster name count on both
    /// sides, so that a running cluster can get its name node by node.
    pub(crate) fn belongs_to(&self, cluster: &str) -> bool {
        self.cluster.is_empty() || cluster.is_empty() || self.cluster == cluster
    }

    /// Builds a member named `name`. An unknown state maps to `Joining`, so that the member is not treated as an owner.
    pub(crate) fn into_member(self, name: &str) -> Member {
        let state = STATES.into_iter().find(|state| state.to_string() == self.state);
        Member {
            incarnation: self.incarnation,
            http: self.http.into(),
            weight: self.weight,
            zone: self.zone.into(),
            state: state.unwrap_or(MemberState::Joining),
            ..Member::new(name, self.address)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_round_trips() {
        for state in STATES {
            let member = Member {
                incarnation: u32::MAX,
                http: "h:1".into(),
                weight: 7,
                zone: "eu west/1".into(),
                state,
                ..Member::new("a", "p:1")
            };
            assert_eq!(RegistryMetadata::new(&member, "").into_member("a"), member);
        }
        let known = RegistryMetadata::new(&Member::new("a", "p:1"), "");
        let unknown = RegistryMetadata { state: "resting".into(), ..known };
        assert_eq!(unknown.into_member("a").state, MemberState::Joining);
    }
}
