//! Tells the Redis port whether it can invalidate a section.

use super::Group;
use crate::group::invalidation::previous_release::may_peer_lack_sections;

#[doc(hidden)]
impl Group {
    /// Returns false if the transport, or perhaps a member, can't invalidate a section.
    pub async fn has_sections_everywhere(&self) -> bool {
        let (cluster, cache) = (&self.0.parts.cluster, self.cache());
        cluster.can_broadcast_marks() && !cluster.runtime().run(|| may_peer_lack_sections(cluster, cache)).await
    }
}
