//! [`NodeBuilder::data_dir`], where a node keeps its entries or its peers' addresses through a restart.

use std::{path::PathBuf, sync::Arc};

use larder_core::{Error, Ring};

use super::{NodeBuilder, consent_file::ConsentFile, discovery::Discovery};
use crate::snapshot::{SnapshotRole, Snapshots};

impl NodeBuilder {
    /// Sets a directory, of this node alone, for [warm restarts](crate::untyped::GroupBuilder::warm_restart). A single node
    /// or a member of a fixed list then keeps the values that exist nowhere else through a shutdown.
    /// A node that gossips saves its peers' addresses there, so that it rejoins them after a restart even without seeds.
    /// The node creates the directory if necessary, and only its user may read what it creates.
    ///
    /// Give every run the same directory, also one without such groups, and never restore it from a backup. The node
    /// can't otherwise tell that its saved entries are outdated.
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.data_dir = Some(dir.into());
        self
    }

    /// Reads what the last run has left. The snapshot comes first, because its marker may stand in for the consent log.
    pub(super) async fn open_files(&mut self) -> Result<(), Error> {
        #[cfg(feature = "origin-journal")]
        let clock_floor = self.clock_journal.as_ref().map(larder_origin::journal::Journal::clock_floor);
        #[cfg(not(feature = "origin-journal"))]
        let clock_floor = None;
        self.snapshots = Arc::new(Snapshots::take(self.data_dir.clone(), self.snapshot_role(), clock_floor).await?);
        if let Some(dir) = self.consent_dir.take() {
            self.consent_file = ConsentFile::open(dir, self.quorum() > 1).await?;
        }
        Ok(())
    }

    fn snapshot_role(&self) -> SnapshotRole {
        let is_listed = match &self.settings.discovery {
            None => return SnapshotRole::SingleNode,
            Some(Discovery::Members(_)) => true,
            Some(Discovery::Custom(membership)) => membership.is_fixed(),
            #[allow(unreachable_patterns, clippy::allow_attributes, reason = "the other variants depend on features")]
            Some(_) => false,
        };
        // A program that serves its peers by hand does not say when it has opened its groups.
        let has_address = self.settings.listen.is_some() || self.settings.advertise.is_some() || self.server.is_some();
        if is_listed && has_address && self.uses_grpc() && self.ring == Ring::Slots {
            SnapshotRole::StaticMember
        } else {
            SnapshotRole::None
        }
    }
}
