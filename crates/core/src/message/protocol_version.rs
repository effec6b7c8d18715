//! [`ProtocolVersion`]: which messages a node understands.
//!
//! A node ignores the fields that it does not know, so its reply does not show whether it has acted on a new one.

/// The version of the protocol between nodes. Nodes exchange it when they connect.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ProtocolVersion(pub u32);

impl ProtocolVersion {
    /// The version of commit ed62ee17, whose handshake names none.
    pub const PREVIOUS_RELEASE: Self = Self(0);

    /// The version of this build.
    pub const CURRENT: Self = Self(2);

    /// The lowest version with which this build forms a cluster.
    pub const LOWEST_ACCEPTED: Self = Self::PREVIOUS_RELEASE;

    /// Returns whether a node of this version needs the code in the modules `previous_release`.
    #[must_use]
    pub fn is_older(self) -> bool {
        self < Self::CURRENT
    }
}
