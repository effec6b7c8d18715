//! Gives a node a disk for its consents to takeovers (Q3).

use std::io;

use super::Node;
use crate::cluster::ConsentLog;

#[doc(hidden)]
impl Node {
    /// Makes this node log its consents, and returns the task that saves them. Call this once, before the node serves its
    /// peers, with the log that its previous run has `stored`.
    ///
    /// `store` must durably replace the stored log with the bytes that it is given, or remove it for `None`.
    pub fn log_consents<S, F>(&self, stored: Option<&[u8]>, store: S) -> impl Future<Output = ()> + use<S, F>
    where
        S: Fn(Option<Vec<u8>>) -> F,
        F: Future<Output = io::Result<()>>,
    {
        let cluster = &self.0.cluster;
        // The time tells two logs apart even if a program gives each run the same incarnation.
        let new_id = (u64::from(cluster.identity().incarnation()) << 32) ^ cluster.clock().wall_ms();
        let log = cluster.voter().open_log(|| ConsentLog::new(cluster.name(), stored, new_id));
        async move { log.keep_saved(store).await }
    }

    /// Returns why this node can neither save nor remove its consent log.
    #[must_use]
    pub fn consent_log_failure(&self) -> Option<String> {
        self.0.cluster.voter().log_failure()
    }
}
