//! The methods of [`Group`] with which the ports and the caching layer send and follow invalidations.

use std::time::Duration;

use futures_util::future::{join_all, join3};
use tokio::time::Instant;

use super::Group;
use crate::{
    Error, Value,
    group::{
        MARKS_AT_ONCE_MAX,
        invalidation::{BacklogStats, check_invalidated_keys},
    },
    message::PendingInvalidation,
    store::{Mark, section::Section},
    types::HybridTime,
};

#[doc(hidden)]
impl Group {
    /// Invalidates keys, any number of tags and, with `all`, the whole group. If a key is malformed or there are too many,
    /// nothing is invalidated.
    pub async fn invalidate_selection(
        &self,
        keys: &[impl AsRef<[u8]>],
        tags: &[impl AsRef<[u8]>],
        all: bool,
        timeout: Duration,
    ) -> Result<(), Error> {
        check_invalidated_keys(keys)?;
        // The parts run together, so that one that fails or waits does not keep the others from being accepted.
        let whole_group = async { if all { self.invalidate_all(timeout).await } else { Ok(()) } };
        let tags = join_all(tags.chunks(MARKS_AT_ONCE_MAX).map(|tags| self.invalidate_tags(tags, timeout)));
        let (whole_group, tags, keys) = join3(whole_group, tags, self.invalidate_many(keys, timeout)).await;
        keys.and(whole_group).and(tags.into_iter().collect())
    }

    /// Returns false if the transport can't carry the invalidation of a section.
    #[must_use]
    pub fn can_invalidate_sections(&self) -> bool {
        self.0.parts.cluster.can_broadcast_marks()
    }

    /// Invalidates the keys of `section` and cancels their fill tickets, on all nodes.
    pub async fn invalidate_section(&self, section: Section, timeout: Duration) -> Result<(), Error> {
        self.0.paths.invalidations.invalidate_marks(vec![Mark::Tag(section.tag())], timeout).await
    }

    /// Describes the invalidations that this node has not delivered yet.
    #[must_use]
    pub fn invalidation_backlog(&self) -> BacklogStats {
        self.invalidation_courier().stats()
    }

    /// Lists the invalidations that this node has not delivered yet.
    #[doc(hidden)]
    #[must_use]
    pub fn pending_invalidations(&self) -> Vec<PendingInvalidation> {
        self.invalidation_courier().pending()
    }

    /// Repeats the invalidations that a peer, or this node's last run, has not delivered.
    pub(crate) fn adopt_invalidations(&self, pending: Vec<PendingInvalidation>) -> Result<(), Error> {
        self.invalidation_courier().adopt(pending)
    }

    /// Waits until the group's pending invalidations are delivered, or until `deadline`. Returns how many are left.
    pub async fn finish_invalidations(&self, deadline: Instant) -> usize {
        self.invalidation_courier().wait_until_delivered(deadline).await
    }

    /// Reads this node's hybrid clock. An invalidation that starts later picks a later mark (T1).
    #[must_use]
    pub fn clock_reading(&self) -> u64 {
        self.0.parts.cluster.next_version().reading().to_bits()
    }

    /// Returns whether the group or a tag of `value` was invalidated at or after a [`clock_reading`] of any member.
    #[must_use]
    pub fn is_invalidated_since(&self, value: &Value, reading: u64) -> bool {
        self.0.parts.cache.store().is_invalidated(b"", Some(value), HybridTime::from_bits(reading))
    }
}
