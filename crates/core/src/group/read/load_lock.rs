//! Load locks: at most one load of a key in the cluster, even while nodes disagree about its owner.
//!
//! Flights are enough while all nodes share a view. When views differ, two nodes may both load a key as its owner. With
//! `load_lock`, a node first takes a cluster-wide lock on the key. It then looks for the value in its own store and on
//! the lock's previous holder, or on other likely peers. It releases the lock after storing the value, so that the next
//! holder finds it.
//!
//! A peer's value was loaded under another view and may predate writes that this node acknowledged. It is accepted only
//! if it was at most `hot_lease` old when the flight started, which is the staleness allowed while views differ.
//!
//! If the lock service is unavailable, loads proceed without the lock, unless the group uses [`LoadLock::Strict`].

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use tokio::time::{Instant, timeout};

use crate::{
    Error, ErrorKind, Key, LockGuard, Locks, Moment, Peer,
    cluster::Cluster,
    group::{cache::LocalCache, config::LoadLock, host::GroupHost, moves::GroupMoves},
    locks::{LOAD_LOCK_PREFIX, LOCK_WAIT_MAX},
    message::{PeerEntry, PeerResponse, ReceiverRole},
    placement::Slot,
    stats::LoadLockResult,
    support::CRC_64,
    types::LOCK_NAME_LEN_MAX,
};

/// How long a load lock outlives a crashed holder. This is Consul's minimum.
const LOAD_LOCK_TTL: Duration = Duration::from_secs(10);

/// How long the lock service may take to respond, on top of the requested wait. Kept short because every load calls it.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long non-strict loads skip the lock service after it fails, so that they do not each wait for a timeout.
const BYPASS_DURATION: Duration = Duration::from_secs(1);

/// How long to wait for a peer that may have the value. It only has to check its store.
const PEEK_TIMEOUT: Duration = Duration::from_millis(50);

/// How long to wait for the lock's previous holder. It probably has the value, so this allows time to connect.
const HOLDER_PEEK_TIMEOUT: Duration = Duration::from_millis(500);

/// The maximum number of peers to query when the lock's previous holder is unknown.
const PEEKS_MAX: usize = 8;

/// The maximum size in bytes of the holder's name and address stored with a lock.
const NOTE_LEN_MAX: usize = 1_024;

/// An acquired load lock, released on drop.
pub(super) struct LoadLockGuard(LockGuard);

/// A group's handle on the lock service.
pub(in crate::group) struct LoadLocks {
    cluster: Arc<Cluster>,
    cache: Arc<LocalCache>,
    moves: Arc<GroupMoves>,
    /// The lock client, once the node has been given one.
    locks: Arc<OnceLock<Locks>>,
    /// Non-strict loads skip the service until this time, in nanoseconds on the node's clock.
    bypass_until: AtomicU64,
}

impl LoadLocks {
    pub(in crate::group) fn new(host: &GroupHost, cache: &Arc<LocalCache>, moves: &Arc<GroupMoves>) -> Self {
        Self {
            cluster: host.cluster.clone(),
            cache: cache.clone(),
            moves: moves.clone(),
            locks: host.load_locks.clone(),
            bypass_until: AtomicU64::default(),
        }
    }

    /// Acquires the load lock for `key`. Returns `None` if the load should proceed without one.
    pub(super) async fn acquire(&self, key: &Key) -> Result<Option<LoadLockGuard>, Error> {
        let (load_lock, hard_timeout) = {
            let config = self.cache.config();
            (config.load_lock, config.hard_timeout)
        };
        let is_strict = match load_lock {
            LoadLock::Off => return Ok(None),
            LoadLock::On => false,
            LoadLock::Strict => true,
        };
        let is_bypassed = self.cache.now().as_nanos() < self.bypass_until.load(Ordering::Relaxed);
        let acquired = if is_bypassed && !is_strict { Err(None) } else { self.request_lock(key, hard_timeout).await };
        let why = match acquired {
            Ok(guard) => {
                self.cache.stats().load_locks.of(LoadLockResult::Taken).add(1);
                return Ok(Some(LoadLockGuard(guard)));
            }
            Err(why) => why,
        };
        if let Some(error) = &why
            && error.is_retryable()
            && error.kind() != ErrorKind::TimedOut
        {
            tracing::debug!(group = %self.cache.name(), %error, "failed to acquire a load lock");
            self.bypass_until.store((self.cache.now() + BYPASS_DURATION).as_nanos(), Ordering::Relaxed);
        }
        if !is_strict {
            self.cache.stats().load_locks.of(LoadLockResult::Bypassed).add(1);
            return Ok(None);
        }
        self.cache.stats().load_locks.of(LoadLockResult::Refused).add(1);
        let why = why.map_or_else(|| "there is no lock service".to_owned(), |error| error.message().to_owned());
        let message = format!("load_lock is strict and the lock could not be acquired: {why}");
        Err(Error::new(ErrorKind::NoAuthority, message).with_retry_after(Duration::from_secs(1)))
    }

    /// Requests the lock, waiting as long as another node's load may take. Returns `Err(None)` if no lock service is
    /// configured.
    async fn request_lock(&self, key: &Key, hard_timeout: Duration) -> Result<LockGuard, Option<Error>> {
        let Some(locks) = self.locks.get() else { return Err(None) };
        let acquire = async |wait| {
            let note = self.cluster.peek_view().me().map_or_else(Bytes::new, |me| note(&me.name, &me.address));
            let lock = locks.lock(lock_name(self.cache.name(), key)).ttl(LOAD_LOCK_TTL).wait(wait).note(note);
            let timeout_error = |_| Error::new(ErrorKind::OwnerUnreachable, "the lock service does not answer");
            timeout(wait + RESPONSE_TIMEOUT, lock.try_acquire()).await.map_err(timeout_error)?
        };
        // Try without waiting first, so that an unavailable service fails fast.
        if let Some(guard) = acquire(Duration::ZERO).await.map_err(Some)? {
            return Ok(guard);
        }
        let guard = acquire(hard_timeout.min(LOCK_WAIT_MAX)).await.map_err(Some)?;
        guard.ok_or_else(|| Some(Error::timed_out("another node loaded the key")))
    }

    /// Looks up `key` on the peers that may have just loaded it. Accepts only a value that was at most `hot_lease` old
    /// at `since`.
    pub(super) async fn peek_recent_loaders(
        &self,
        key: &Key,
        slot: Slot,
        locked: &LoadLockGuard,
        since: Moment,
    ) -> Option<(PeerEntry, Moment)> {
        // A strong group may only serve values from the confirmed owner, which the peer may not be.
        if self.cache.is_strong() {
            return None;
        }
        let (peers, wait) = self.likely_loaders(key, slot, locked.0.note_before()).await;
        let age_max = self.cache.config().hot_lease + self.cache.now().since(since);
        let as_of = self.cache.now();
        let deadline = Instant::now() + wait;
        let request = || self.cache.peer_request(key, ReceiverRole::Another, deadline);
        let mut requests: FuturesUnordered<_> =
            peers.iter().map(|peer| peer.get(request()).map(move |answer| (peer, answer))).collect();
        while let Some((peer, answer)) = requests.next().await {
            if let Ok(PeerResponse::Found { value, meta: Some(meta), .. }) = answer
                && meta.age <= age_max
            {
                let entry = PeerEntry { key: key.clone(), value, meta, stale_for: Duration::ZERO, rank: None };
                if self.moves.may_adopt(peer, &entry).await && !self.moves.is_invalidated_here(&entry, as_of) {
                    self.cache.stats().load_locks.of(LoadLockResult::Found).add(1);
                    return Some((entry, as_of));
                }
            }
        }
        None
    }

    /// Returns the peers to query and the timeout: the lock's previous holder if it is known, otherwise a few members.
    async fn likely_loaders(&self, key: &Key, slot: Slot, previous_note: &Bytes) -> (Vec<Arc<Peer>>, Duration) {
        if let Some((name, address)) = parse_note(previous_note) {
            let is_other = name != &**self.cluster.name();
            let holder = if is_other { self.cluster.link_to_address(name, address) } else { None };
            return (holder.into_iter().collect(), HOLDER_PEEK_TIMEOUT);
        }
        let view = self.cluster.view();
        let stand_in = view.stand_in(slot, key.as_bytes()).map(|member| member.name.clone());
        let mut peers: Vec<Arc<Peer>> = view.peers().filter(|peer| peer.is_admitted()).cloned().collect();
        // Put the stand-in first: it owns the key in a view that lacks this node.
        peers.sort_by_key(|peer| Some(&peer.member().name) != stand_in.as_ref());
        peers.truncate(PEEKS_MAX);
        (peers, PEEK_TIMEOUT)
    }
}

/// Returns the name of a key's load lock. A name that is too long is truncated and ends in a checksum. The leading zero
/// byte separates it from ordinary user locks.
fn lock_name(group: &str, key: &Key) -> Vec<u8> {
    let mut name = [LOAD_LOCK_PREFIX, group.as_bytes(), b"\0", key.as_bytes()].concat();
    if name.len() > LOCK_NAME_LEN_MAX {
        let checksum = CRC_64.checksum(&name).to_be_bytes();
        name.truncate(LOCK_NAME_LEN_MAX - checksum.len());
        name.extend(checksum);
    }
    name
}

/// Encodes the holder's name and peer address, which are stored with a load lock.
fn note(name: &str, address: &str) -> Bytes {
    let note = format!("{name}\n{address}");
    let is_valid = !address.is_empty() && !name.contains('\n') && note.len() <= NOTE_LEN_MAX;
    if is_valid { note.into() } else { Bytes::new() }
}

fn parse_note(note: &Bytes) -> Option<(&str, &str)> {
    let (name, address) = std::str::from_utf8(note).ok()?.split_once('\n')?;
    (!name.is_empty() && !address.is_empty() && note.len() <= NOTE_LEN_MAX).then_some((name, address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_names_are_distinct_and_within_the_length_limit() {
        let names = [("a", "b"), ("ab", ""), ("a", "c"), ("b", "b")].map(|(group, key)| {
            let key = Key::copy_from(format!("{key}{}", "x".repeat(1_000)).as_bytes()).unwrap();
            lock_name(group, &key)
        });
        for (index, name) in names.iter().enumerate() {
            assert!(name.len() <= LOCK_NAME_LEN_MAX && !names[..index].contains(name));
        }
        let long = |last: u8| Key::copy_from(&[&[b'x'; 1_023][..], &[last]].concat()).unwrap();
        assert_ne!(lock_name("g", &long(1)), lock_name("g", &long(2)));
        assert_eq!(lock_name("g", &long(1)).len(), LOCK_NAME_LEN_MAX);
    }

    #[test]
    fn note_round_trips_and_invalid_notes_are_ignored() {
        assert_eq!(note("a", "10.0.0.1:5274"), "a\n10.0.0.1:5274", "every release stores notes in this form");
        assert_eq!(parse_note(&note("a", "10.0.0.1:5274")), Some(("a", "10.0.0.1:5274")));
        for invalid in [note("a", ""), note("a\nb", "10.0.0.1:5274"), note("a", &"x".repeat(NOTE_LEN_MAX))] {
            assert!(invalid.is_empty());
        }
        for malformed in [&b"\xff\n1"[..], b"", b"a", b"\na", b"a\n"] {
            assert_eq!(parse_note(&Bytes::copy_from_slice(malformed)), None);
        }
    }
}
