//! [`NodeBuilder::data_dir`], where a node keeps its entries or its peers' addresses through a restart.

use std::{path::PathBuf, sync::Arc};

use larder_core::Error;

use super::{NodeBuilder, consent_file::ConsentFile};
use crate::snapshot::Snapshots;

impl NodeBuilder {
    /// Sets a directory, of this node alone, for the groups with [`warm_restart`](crate::untyped::GroupBuilder::warm_restart).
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
        let is_alone = self.settings.discovery.is_none();
        #[cfg(feature = "origin-journal")]
        let clock_floor = self.clock_journal.as_ref().map(larder_origin::journal::Journal::clock_floor);
        #[cfg(not(feature = "origin-journal"))]
        let clock_floor = None;
        self.snapshots = Arc::new(Snapshots::take(self.data_dir.clone(), is_alone, clock_floor).await?);
        if let Some(dir) = self.consent_dir.take() {
            self.consent_file = ConsentFile::open(dir, self.min_members > 1).await?;
        }
        Ok(())
    }
}
