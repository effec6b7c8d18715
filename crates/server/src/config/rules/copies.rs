//! The rules of a group's `copies`.

use larder_core::group::Consistency;

use super::RuleChecker;
use crate::config::{Transport, origin::OriginConfig};

impl RuleChecker<'_> {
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
                    self.config.node.transport == Transport::Http,
                    "2 copies need node.transport = \"grpc\", which nodes use to send them",
                ),
            ];
            for (_, message) in conflicts.into_iter().filter(|(applies, _)| *applies) {
                self.report(&format!("groups.{name}.copies"), message);
            }
        }
    }
}
