//! Reads the errors of a node of the previous release.

use crate::grpc::proto;

/// Only the text of its error shows that a group is full.
pub(super) fn says_group_is_full(failed: &proto::Failed) -> bool {
    failed.message.starts_with("the group is full")
}
