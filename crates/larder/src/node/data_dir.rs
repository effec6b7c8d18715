//! [`NodeBuilder::data_dir`], where a node keeps its entries or its peers' addresses through a restart.

use std::{path::PathBuf, sync::Arc};

use larder_core::{Error, Ring};

use super::{NodeBuilder, consent_file::ConsentFile};
use crate::snapshot::{SnapshotRole, Snapshots};

impl NodeBuilder {
    /// Sets a directory, of this node alone, for [warm restarts](crate::untyped::GroupBuilder::warm_restart). A shutdown
    /// then saves the values without an origin that no other node has taken over.
    /// A node that gossips saves its peers' addresses there, so that it rejoins them after a restart even without seeds.
    /// The node creates the directory if necessary, and only its user may read what it creates.
    ///
    /// Give every run the same directory, also one without such groups, and never restore it from a backup. The node
    /// can't otherwise tell that its saved entries are outdated.
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.data_dir = Some(dir.into());
        self
    }

    /// Reads what the last run has left.
    pub(super) async fn open_files(&mut self) -> Result<(), Error> {
        #[cfg(feature = "origin-journal")]
        let clock_floor = self.clock_journal.as_ref().map(larder_origin::journal::Journal::clock_floor);
        #[cfg(not(feature = "origin-journal"))]
        let clock_floor = None;
        let (dir, role) = (self.data_dir.clone(), self.snapshot_role());
        self.snapshots = Arc::new(Snapshots::open(dir, role, clock_floor.unwrap_or_default(), self.clock.wall_ms())?);
        if let Some(dir) = self.consent_dir.take() {
            let has_snapshots = self.data_dir.as_ref() == Some(&dir);
            self.consent_file = ConsentFile::open(dir, self.quorum() > 1, has_snapshots).await?;
        }
        Ok(())
    }

    fn snapshot_role(&self) -> SnapshotRole {
        match &self.settings.discovery {
            None => SnapshotRole::SingleNode,
            Some(_) if self.uses_grpc() && self.ring == Ring::Slots => SnapshotRole::Member,
            Some(_) => SnapshotRole::None,
        }
    }
}
