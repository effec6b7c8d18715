//! The rules of a group's `copies`, `sharded` and `when_full`.

use larder_core::{group::Consistency, internal::ENCLOSED_NAME_LEN_MAX};

use super::RuleChecker;
use crate::config::{PeerProtocol, keys::WhenFull, origin::OriginConfig};

impl RuleChecker<'_> {
    pub(super) fn check_sharding(&mut self) {
        for (name, group) in self.config.groups.iter().filter(|(_, group)| !group.sharded) {
            let key = format!("groups.{name}.sharded");
            if group.origin != OriginConfig::None {
                self.report(&key, "sharded = false is for groups without an origin: leave it out");
            }
            if self.config.node.transport == PeerProtocol::Http {
                self.report(&key, "sharded = false needs node.transport = \"grpc\"");
            }
            if name.len() > ENCLOSED_NAME_LEN_MAX {
                self.report(&key, format!("sharded = false needs a name of up to {ENCLOSED_NAME_LEN_MAX} characters"));
            }
        }
    }

    pub(super) fn check_when_full(&mut self) {
        for (name, group) in &self.config.groups {
            if group.when_full == WhenFull::Reject && group.origin != OriginConfig::None {
                let message = "\"reject\" is for groups without an origin: this group can load evicted values again";
                self.report(&format!("groups.{name}.when_full"), message);
            }
        }
    }

    pub(super) fn check_copies(&mut self) {
        for (name, group) in self.config.groups.iter().filter(|(_, group)| group.copies > 1) {
            let conflicts = [
                (
                    group.origin != OriginConfig::None,
                    "2 copies are for groups without an origin: this group reloads its values after a crash, so leave copies out",
                ),
                (
                    group.consistency == Consistency::Strong,
                    "2 copies require eventual consistency: remove copies or consistency",
                ),
                (
                    self.config.node.transport == PeerProtocol::Http,
                    "2 copies need node.transport = \"grpc\", which nodes use to send them",
                ),
            ];
            for (_, message) in conflicts.into_iter().filter(|(applies, _)| *applies) {
                self.report(&format!("groups.{name}.copies"), message);
            }
        }
    }
}
