//! Nodes of Larder 0.2.0 choose their own listeners, and get their leases from those. A decoder still raises its marks on
//! them, so that a `sync` covers them.

use super::CALL_TIMEOUT;
use crate::{
    ErrorKind,
    cluster::{CallFailure, CallResult, Cluster},
    message::{ChangeReport, FeedStatus, MarkBatch, PeerError, call},
    store::{Mark, Tag},
    types::{HybridTime, Refusal},
};

/// A feed adds this tag to changes that name keys by a spelling for which a node of 0.2.0 has no tags. Such a node then
/// invalidates the whole group, as its own listeners do for those changes.
pub const LOOSE_TAGS_MARKER: &[u8] = b"~loose";

/// Returns whether the member does not know the call.
pub(super) fn lacks_call(failure: &CallFailure) -> bool {
    let CallFailure::Unanswered(PeerError::Remote(error)) = failure else { return false };
    error.kind() == ErrorKind::Invalid && error.message().contains("unknown operation")
}

/// Raises the marks past the member's clock, and returns that. Its own listeners cover the gaps.
pub(super) async fn deliver(cluster: &Cluster, member: &str, report: ChangeReport) -> CallResult<HybridTime> {
    let clock = cluster.ask(member, call::clock(), CALL_TIMEOUT).await?;
    for MarkBatch { group, marks, to, is_repeat, .. } in report.batches {
        let marks = if marks.contains(&Mark::Tag(Tag::of(LOOSE_TAGS_MARKER))) { vec![Mark::All] } else { marks };
        let raise = call::raise(group, marks, if is_repeat { to } else { to.max(clock) });
        match cluster.ask(member, raise, CALL_TIMEOUT).await {
            Ok(()) | Err(CallFailure::Refused(Refusal::NoGroup)) => {}
            Err(failure) => return Err(failure),
        }
    }
    Ok(clock)
}

/// Says that this node has the query `own`, but will never listen for the asker. Another query would fail its `sync`.
pub(in crate::group) fn feed_status(own: Option<u64>) -> FeedStatus {
    FeedStatus { query: own, ..FeedStatus::default() }
}
