//! A group's side of being closed while its node runs.

use std::sync::atomic::Ordering::SeqCst;

use super::Group;
use crate::{Error, ErrorKind};

impl Group {
    /// Starts or stops refusing writes to the origin and the journal.
    pub(crate) fn set_closed(&self, is_closed: bool) {
        self.0.is_closed.store(is_closed, SeqCst);
    }

    pub(super) fn is_closed(&self) -> bool {
        self.0.is_closed.load(SeqCst)
    }

    /// Fails if this node has write-behind records of the group, or is about to.
    pub(crate) fn check_flushed(&self) -> Result<(), Error> {
        let Some(replicas) = &self.0.replicas else { return Ok(()) };
        // In the order in which a write passes through them.
        let (committing, stats) =
            (self.0.loads.committing_keys(|_| true).len() as u64, replicas.records().stats(self.name()));
        match committing + stats.pending + stats.copies {
            0 => Ok(()),
            count => {
                let name = self.name();
                let message = format!(
                    "group {name:?} has {count} unflushed writes: stop writing, and remove it once they are flushed"
                );
                Err(Error::new(ErrorKind::Invalid, message))
            }
        }
    }

    /// Frees the entries and the flusher, although requests may still hold the group.
    pub(crate) fn release_resources(&self) {
        self.detach_all_flights();
        self.clear_store();
        self.0.replicas.iter().for_each(|replicas| replicas.records().close_group(self.name()));
    }
}
