//! Answers the gets with which a node of the previous release reads values that move.

use std::sync::Arc;

use crate::{
    Key, Version,
    group::{
        copies::{GroupCopies, previous_release::large_value},
        moves::{
            GroupMoves,
            previous_release::{answer_get, into_response},
        },
    },
    ports::transport::ServeResult,
};

/// `id` is the ID of a copy, or the term of a release.
pub(super) fn serve_moving_value(
    moves: &Arc<GroupMoves>,
    copies: Option<&GroupCopies>,
    key: Key,
    id: Version,
) -> ServeResult {
    if let Some(entry) = copies.and_then(|copies| large_value(copies, id, &key)) {
        return ServeResult::Now(Ok(into_response(Some(entry))));
    }
    let moves = moves.clone();
    ServeResult::Later(Box::pin(async move { answer_get(&moves, &key, id).await }))
}
