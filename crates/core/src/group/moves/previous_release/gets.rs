//! Reads entries with gets whose role names a release by its term, or a copy by its ID.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use tokio::time::Instant;

use crate::{
    Error, Key, Moment, Peer, Version,
    group::{
        cache::LocalCache,
        moves::{
            GroupMoves,
            page::{TRANSFER_TIMEOUT, is_large},
        },
    },
    message::{CopyLabel, CopyPage, PeerError, PeerMeta, PeerResponse, PushedEntry, ReceiverRole},
    store::{EvictionRank, Policy},
};

/// How many values are requested at once.
const CONCURRENCY_MAX: usize = 16;

/// About how many bytes are requested at once. The values share the link, and all have to arrive in time.
const IN_FLIGHT_LEN: usize = 16 << 20;

/// Moves the keys of a page's large values to the omitted ones, because such a node rejects them in a page.
pub(in crate::group) fn omit_large_values(page: &mut CopyPage) {
    for entries in [&mut page.entries, &mut page.patches] {
        page.omitted.extend(entries.extract_if(.., |entry| is_large(entry)).map(|entry| entry.key));
    }
}

/// Answers a get for an entry of the release under `term`.
pub(in crate::group) async fn answer_get(moves: &GroupMoves, key: &Key, term: Version) -> Result<PeerResponse, Error> {
    let hit = moves.released_entry(key, term).await?;
    Ok(into_response(hit.and_then(|hit| moves.cache.describe(&hit, None, moves.cache.now()))))
}

/// A response can't say for how long a value has been stale.
pub(in crate::group) fn into_response(entry: Option<PushedEntry>) -> PeerResponse {
    match entry.filter(|entry| !entry.is_stale()) {
        Some(PushedEntry { value, meta, .. }) => PeerResponse::Found { value, meta: Some(meta), lease: None },
        None => PeerResponse::NotHeld,
    }
}

/// Reads one key of a release, for which a request is waiting.
pub(in crate::group::moves) async fn peek(
    moves: &GroupMoves,
    holder: &str,
    label: CopyLabel,
    key: &Key,
    timeout: Duration,
) -> Result<CopyPage, PeerError> {
    let request = moves.cache.peer_request(key, ReceiverRole::Before(label.term), Instant::now() + timeout);
    let response = link_to(moves, holder)?.get(request).await?;
    Ok(CopyPage { entries: into_entry(key, response).into_iter().collect(), ..CopyPage::default() })
}

/// Like [`GroupMoves::fetch_keys`].
pub(in crate::group::moves) async fn fetch_keys(
    moves: &GroupMoves,
    holder: &str,
    label: CopyLabel,
    keys: Vec<Key>,
    mut on_entries: impl FnMut(Vec<PushedEntry>, Moment),
) -> Result<(), PeerError> {
    let id = if label.is_release() { label.term } else { label.id };
    let asked_at = moves.cache.now();
    get_values(&moves.cache, link_to(moves, holder)?, id, keys, |_, entry| {
        if let Some(entry) = entry.filter(|entry| entry.value.is_some()) {
            on_entries(vec![ranked_as_old(&moves.cache, entry)], asked_at);
        }
    })
    .await
}

/// Gets `keys` one by one from the `sender` of the copy or the release with this `id`. A key without a value yields no
/// entry. A value that is too large for this node yields an entry without a value, so that it is not taken for deleted.
pub(in crate::group) async fn get_values(
    cache: &LocalCache,
    sender: Arc<Peer>,
    id: Version,
    keys: Vec<Key>,
    mut on_value: impl FnMut(Key, Option<PushedEntry>),
) -> Result<(), PeerError> {
    let get = |key: Key| {
        let request = cache.peer_request(&key, ReceiverRole::Before(id), Instant::now() + TRANSFER_TIMEOUT);
        let sender = sender.clone();
        async move { (key, sender.get_in_bulk(request).await) }
    };
    let concurrency = (IN_FLIGHT_LEN / cache.settings().value_len_max().max(1)).clamp(1, CONCURRENCY_MAX);
    let mut responses = stream::iter(keys).map(get).buffer_unordered(concurrency);
    while let Some((key, response)) = responses.next().await {
        let entry = match response {
            Ok(response) => into_entry(&key, response).filter(|entry| entry.value.is_some()),
            Err(PeerError::Remote(error)) if error.is_too_large() => {
                let meta = PeerMeta { version: id, age: Duration::ZERO, ttl_left: None, load_start: id.reading() };
                Some(PushedEntry { key: key.clone(), value: None, meta, stale_for: Duration::ZERO, rank: None })
            }
            Err(error) => return Err(error),
        };
        on_value(key, entry);
    }
    Ok(())
}

fn link_to(moves: &GroupMoves, holder: &str) -> Result<Arc<Peer>, PeerError> {
    moves.cluster.link_to(holder).ok_or_else(|| PeerError::not_sent("the node has left"))
}

fn into_entry(key: &Key, response: PeerResponse) -> Option<PushedEntry> {
    let PeerResponse::Found { value, meta: Some(meta), .. } = response else { return None };
    Some(PushedEntry { key: key.clone(), value, meta, stale_for: Duration::ZERO, rank: None })
}

/// A response has no rank. If the value passed for a new one, it would displace many that are newer.
fn ranked_as_old(cache: &LocalCache, entry: PushedEntry) -> PushedEntry {
    let rank = match cache.config().policy {
        Policy::Lru => EvictionRank::Lru { idle: entry.meta.age },
        _ => EvictionRank::Put { is_active: false, heat: 0 },
    };
    PushedEntry { rank: Some(rank), ..entry }
}
