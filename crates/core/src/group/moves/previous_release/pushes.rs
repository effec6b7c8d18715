//! Pushes the pages of an offer to a node that does not fetch them, and stores such a node's pushes as arriving values.

use std::{collections::VecDeque, time::Duration};

use tokio::time::{Instant, sleep, timeout};

use crate::{
    Error, ErrorKind, Key, Moment, Version,
    group::{
        errors::unreachable_error,
        moves::{
            CLAIMER_SILENCE_MAX, GroupMoves, OWNER_CHECK_INTERVAL, OfferEnd, RETRY_BACKOFF, ReleaseEnd,
            arrival::RELEASER_SILENCE_MAX,
            contents::{ArrivalId, ValueSource},
            offer::END_POSITION,
        },
    },
    message::{
        ControlCall, ControlReply, CopyLabel, PUSH_LEN, PUSH_TIMEOUT, PUSH_VALUE_LEN_MAX, PeerError, PushedEntry,
        PushedPiece,
    },
    placement::SlotSet,
    support::previous_release::{PartialValues, Piece, PieceError},
};

/// The values of which some pieces have been pushed.
pub(in crate::group::moves) type PushedPieces = PartialValues<(Key, Version)>;

/// The term under which a push's slots were released, and when it arrived.
#[derive(Clone, Copy)]
pub(crate) struct PushSource {
    pub(crate) term: Version,
    pub(crate) arrived_at: Moment,
}

/// Pushes the offered entries of `slots` to the node `to`. Also returns whether it has no need to peek afterwards.
///
/// Such a node declines a push if it can't place one of the entries, for example because that slot has moved on. The
/// other pages must not wait for that, so a declined page goes to the back of the queue.
pub(crate) async fn push_offer(moves: &GroupMoves, to: &str, term: Version, slots: &SlotSet) -> (OfferEnd, bool) {
    let mut unsent = VecDeque::from([0]);
    let mut furthest = 0;
    let mut advanced_at = Instant::now();
    let mut is_complete = true;
    while let Some(position) = unsent.pop_front() {
        let (page, next) = moves.read_offered(term, slots, position);
        is_complete &= !page.is_partial;
        let is_new = position == furthest;
        if let Some(next) = next.filter(|_| is_new) {
            furthest = next;
            unsent.push_front(next);
        }
        let is_expendable = match push_entries(moves, to, term, page.entries).await {
            Ok(true) => {
                advanced_at = Instant::now();
                moves.drop_offered(term, slots, unsent.iter().copied().min().unwrap_or(END_POSITION));
                continue;
            }
            // A node has good reasons to reject entries that it can reload.
            Ok(false) if moves.cache.has_origin() => true,
            Ok(false) => {
                unsent.push_back(position);
                if is_new && next.is_some() {
                    advanced_at = Instant::now();
                    continue;
                }
                false
            }
            Err(error) if error.is_unknown_group() => return (OfferEnd::GroupMissing, false),
            Err(_) => {
                unsent.push_front(position);
                moves.cache.has_origin() && !moves.cluster.view().lists(to)
            }
        };
        if is_expendable || advanced_at.elapsed() >= CLAIMER_SILENCE_MAX {
            return (OfferEnd::Unanswered, false);
        }
        sleep(RETRY_BACKOFF).await;
    }
    (OfferEnd::Taken, is_complete)
}

/// Returns whether the node has taken all entries that it can hold.
async fn push_entries(
    moves: &GroupMoves,
    to: &str,
    term: Version,
    entries: Vec<PushedEntry>,
) -> Result<bool, PeerError> {
    let (group, read_at) = (moves.cache.peer_name(), moves.cache.now());
    let push = async |call| {
        let reply = moves.cluster.call_peer(to, call, Instant::now() + PUSH_TIMEOUT).await?;
        Ok::<_, PeerError>(matches!(reply, ControlReply::Pushed { wants_more: true }))
    };
    let is_large = |entry: &PushedEntry| entry.value.as_ref().is_some_and(|value| value.len() > PUSH_VALUE_LEN_MAX);
    let (large, small): (Vec<_>, Vec<_>) = entries.into_iter().partition(is_large);
    let mut has_taken_all =
        small.is_empty() || push(ControlCall::Push { term, group: group.clone(), entries: small }).await?;
    for entry in large {
        let Some(value) = &entry.value else { continue };
        let (bytes, value_len) = (value.to_bytes(), value.len());
        for offset in (0..value_len).step_by(PUSH_LEN) {
            let part = value.with_bytes(bytes.slice(offset..value_len.min(offset + PUSH_LEN)));
            let mut entry = PushedEntry { value: Some(part), ..entry.clone() };
            let waited = moves.cache.now().since(read_at);
            entry.meta.age = entry.meta.age.saturating_add(waited);
            shorten_ttl(&mut entry, waited);
            let piece = Box::new(PushedPiece { entry, offset, value_len });
            match push(ControlCall::PushPiece { term, group: group.clone(), piece }).await {
                Ok(is_taken) => has_taken_all &= is_taken,
                Err(PeerError::Remote(error)) if error.is_too_large() => {
                    tracing::warn!(%group, "a value was not handed off, because its new owner allows no such size");
                    break;
                }
                Err(error) => return Err(error),
            }
        }
    }
    Ok(has_taken_all)
}

/// Waits until the previous owner has reported the end of its pushes for the arrival `id`. Returns `None` if it has
/// been upgraded meanwhile.
pub(in crate::group::moves) async fn wait_for_pushes(
    moves: &GroupMoves,
    id: ArrivalId,
    source: &ValueSource,
) -> Option<ReleaseEnd> {
    let (pushes, started_at) = (&moves.ownership.pushes, Instant::now());
    loop {
        let mut changes = moves.ownership.signals.changes();
        match pushes.has_ended(&moves.contents.arriving(id), source.label.term) {
            Some(true) => return Some(ReleaseEnd::Complete),
            Some(false) => return Some(ReleaseEnd::Partial),
            None => {}
        }
        let releaser = moves.cluster.link_to(&source.holders[0]);
        if releaser.and_then(|peer| peer.protocol_version()).is_some_and(|version| !version.is_older()) {
            return None;
        }
        let heard_at = pushes.last_push().map_or(started_at, |at| at.max(started_at));
        moves.contents.set_awaited(id, heard_at.elapsed() >= RELEASER_SILENCE_MAX);
        // Look again after either a change or the delay.
        drop(timeout(OWNER_CHECK_INTERVAL, changes.changed()).await);
    }
}

/// Stores pushed entries. After an error, the sender pushes them again.
pub(crate) fn accept_push(moves: &GroupMoves, source: PushSource, entries: Vec<PushedEntry>) -> Result<(), Error> {
    let (PushSource { term, arrived_at }, label) = (source, CopyLabel::of_release(source.term));
    let begun = moves.begun_releases.lock().union_where(|begun| *begun >= term);
    let slots: SlotSet = entries.iter().map(|entry| moves.cache.slot_of(&entry.key)).collect();
    let is_ready = moves.marks.is_synced() && !moves.ownership.slots().is_purging_any(&slots);
    if !is_ready || !slots.difference(&begun).is_empty() {
        return Err(unreachable_error("this node is still claiming the slots: send the entries again"));
    }
    let current = moves.begun_releases.lock().union_where(|begun| *begun == term);
    let mut late_count = 0;
    for entry in entries {
        let slot = moves.cache.slot_of(&entry.key);
        if let Some(id) = moves.contents.arrival_from(label, slot) {
            moves.store_arrived((id, label), &entry, arrived_at.before(PUSH_TIMEOUT), || {});
        } else if current.contains(slot) && moves.cache.peek_main(&entry.key).is_none() {
            late_count += 1;
        }
    }
    if late_count > 0 && !moves.cache.is_reproducible() {
        let group = moves.cache.name();
        tracing::error!(%group, count = late_count, "values without an origin are lost, because their handoff took too long");
    }
    Ok(())
}

/// Like [`accept_push`], for a piece of a large value. The last piece stores the entry.
pub(crate) fn accept_piece(moves: &GroupMoves, source: PushSource, piece: PushedPiece) -> Result<(), Error> {
    let PushedPiece { entry, offset, value_len } = piece;
    if value_len > moves.cache.settings().value_len_max() {
        return Err(Error::new(ErrorKind::TooLarge, "the value is longer than the new owner's group allows"));
    }
    let Some(part) = &entry.value else { return Ok(()) };
    let abandoned_at = Instant::now() + 2 * PUSH_TIMEOUT;
    let piece = Piece { offset, bytes: part, total_len: Some(value_len), abandoned_at };
    match moves.pushed_pieces.add((entry.key.clone(), entry.meta.version), &piece) {
        Ok(Some(bytes)) => {
            accept_push(moves, source, vec![PushedEntry { value: Some(part.with_bytes(bytes)), ..entry }])
        }
        Ok(None) => Ok(()),
        Err(PieceError::NoRoom | PieceError::OutOfOrder) => {
            Err(Error::new(ErrorKind::Overloaded, "this node has no room for the value yet: send it again"))
        }
    }
}

fn shorten_ttl(entry: &mut PushedEntry, time: Duration) {
    if let Some(left) = &mut entry.meta.ttl_left {
        entry.stale_for = entry.stale_for.saturating_add(time.saturating_sub(*left));
        *left = left.saturating_sub(time);
    }
}
