//! Lists and counts a group's keys in the whole cluster.
//!
//! A scan visits the owners in turn, and its cursor is all its state: an owner, and a position in that owner's store.
//! It misses no key that moves, because of three rules:
//!
//! 1. A cursor is valid only for one set of owners. When they change, the scan starts over.
//! 2. An owner answers only if it agrees with the requester on that set.
//! 3. An owner answers only once it has claimed all its slots, and their handoffs have ended.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::TryStreamExt;
use tokio::{
    task::yield_now,
    time::{Instant, timeout_at},
};

use super::{cache::LocalCache, errors::unreachable_error, moves::GroupMoves, parts::GroupParts};
use crate::{
    Error, ErrorKind, KEY_LEN_MAX, Key, View,
    cluster::{Backoff, Cluster, fan_out, no_owner_error},
    message::{PeerError, ScanReply, ScanRequest, TIMEOUT_MAX, call},
    ownership::SlotGate,
    store::SCAN_POSITION_BITS,
    support::CRC_64,
    types::Refusal,
};

/// The width of a cursor. Clients in JavaScript and Lua keep it in a floating-point number.
const CURSOR_BITS: u32 = f64::MANTISSA_DIGITS;

/// How many entries an owner examines for one reply, which takes about a millisecond.
const REPLY_EXAMINED_MAX: u32 = 8_192;

/// A reply ends once its keys have this many bytes, so that it fits into a frame.
const REPLY_LEN_MAX: usize = 1 << 20;

/// How many entries are examined for one page, however few of them match.
const PAGE_EXAMINED_MAX: u32 = 4 * REPLY_EXAMINED_MAX;

/// How long a call retries an owner that is unreachable or has another view. Views normally agree much sooner.
const RETRY_PERIOD: Duration = Duration::from_secs(2);

/// A part of a group's keys, from `KeyScanner::scan`.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ScanPage {
    /// In no particular order. A page can be empty although more follow.
    pub keys: Vec<Key>,
    /// Continues the scan on any node, or is 0 after the last page. Always below 2<sup>53</sup>.
    pub cursor: u64,
}

/// Whose keys a scan or a count covers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScanReach {
    /// Those of all owners.
    Cluster,
    /// Those that this node owns.
    ThisNode,
}

/// Runs the scans of this node's callers, and answers those of its peers.
pub struct KeyScanner {
    cluster: Arc<Cluster>,
    gate: Arc<SlotGate>,
    moves: Arc<GroupMoves>,
    cache: Arc<LocalCache>,
}

impl KeyScanner {
    pub(super) fn new(parts: &GroupParts) -> Self {
        Self {
            cluster: parts.cluster.clone(),
            gate: parts.gate.clone(),
            moves: parts.moves.clone(),
            cache: parts.cache.clone(),
        }
    }

    /// Returns the next page of the keys that start with `prefix` and have a fresh value at their owner. Only keys
    /// within `reach` count. Start with cursor 0, and continue until a page's cursor is 0. Nothing is loaded, and
    /// the eviction order does not change.
    ///
    /// `count` is a hint: a page may have fewer keys, or a few hundred more. A key that is cached throughout the scan
    /// is returned, and more than once only if the owners change. A group with an origin may omit entries that are
    /// being handed off.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::OwnerUnreachable`](crate::ErrorKind::OwnerUnreachable) or
    ///   [`ErrorKind::TimedOut`](crate::ErrorKind::TimedOut) if an owner does not answer. `cursor` stays valid.
    /// - [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if the peer transport is HTTP.
    pub async fn scan(
        &self,
        reach: ScanReach,
        cursor: u64,
        prefix: &[u8],
        count: usize,
        timeout: Duration,
    ) -> Result<ScanPage, Error> {
        self.cache.check_sharding()?;
        if prefix.len() > KEY_LEN_MAX {
            return Ok(ScanPage { keys: Vec::new(), cursor: 0 });
        }
        let (retry_until, deadline) = deadlines(timeout);
        let mut backoff = Backoff::default();
        let (prefix, count) = (Bytes::copy_from_slice(prefix), count.clamp(1, PAGE_EXAMINED_MAX as usize));
        let (mut page, mut examined) = (ScanPage { keys: Vec::new(), cursor }, 0);
        loop {
            let owners = self.owners_within(reach)?;
            if owners.names.is_empty() {
                return Ok(ScanPage { cursor: 0, ..page });
            }
            let (index, position) = owners.locate(page.cursor);
            let (group, prefix, wanted) =
                (self.cache.peer_name().clone(), prefix.clone(), (count - page.keys.len()) as u32);
            let request = ScanRequest { group, view: owners.digest, position, prefix, count: wanted };
            let reply = self.request_keys(&owners.names[index], request, deadline).await;
            let may_retry = Instant::now() < retry_until;
            match reply {
                Ok(Some(mut reply)) => {
                    page.keys.append(&mut reply.keys);
                    page.cursor = reply.next.map_or(owners.cursor(index + 1, 0), |next| owners.cursor(index, next));
                    examined = reply.examined.saturating_add(examined);
                    if page.cursor == 0 || page.keys.len() >= count || examined >= PAGE_EXAMINED_MAX || !may_retry {
                        return Ok(page);
                    }
                }
                // A handoff can outlast any timeout, so the caller comes back for the rest.
                Ok(None) if !may_retry => return Ok(ScanPage { cursor: owners.cursor(index, position), ..page }),
                Err(error) if !may_retry || error.kind() != ErrorKind::OwnerUnreachable => return Err(error),
                Ok(None) | Err(_) => backoff.wait(&self.cluster).await,
            }
        }
    }

    /// Counts the keys that a [scan](Self::scan) would return. Every owner examines all its entries for this.
    ///
    /// # Errors
    ///
    /// As for [`scan`](Self::scan). It also times out if a handoff does not end in time.
    pub async fn count_keys(&self, reach: ScanReach, prefix: &[u8], timeout: Duration) -> Result<u64, Error> {
        let (retry_until, deadline) = deadlines(timeout);
        let mut backoff = Backoff::default();
        loop {
            let KeyOwners { names, digest } = self.owners_within(reach)?;
            let counts = fan_out(names, |owner| self.count_keys_at(owner, prefix, digest, deadline));
            match counts.try_collect::<Vec<u64>>().await {
                Err(error) if error.kind() == ErrorKind::OwnerUnreachable && Instant::now() < retry_until => {
                    backoff.wait(&self.cluster).await;
                }
                counts => return Ok(counts?.iter().sum()),
            }
        }
    }

    fn owners_within(&self, reach: ScanReach) -> Result<KeyOwners, Error> {
        let mut owners = KeyOwners::of(&self.cluster.view())?;
        if reach == ScanReach::ThisNode {
            owners.names.retain(|name| name == self.cluster.name());
        }
        Ok(owners)
    }

    async fn count_keys_at(&self, owner: Arc<str>, prefix: &[u8], view: u64, deadline: Instant) -> Result<u64, Error> {
        self.cache.check_sharding()?;
        let mut backoff = Backoff::default();
        let (mut total, mut next) = (0, Some(0));
        while let Some(position) = next {
            let request = ScanRequest {
                group: self.cache.peer_name().clone(),
                view,
                position,
                prefix: Bytes::copy_from_slice(prefix),
                count: 0,
            };
            match self.request_keys(&owner, request, deadline).await? {
                Some(reply) => (total, next) = (total + u64::from(reply.matched), reply.next),
                None => backoff.wait(&self.cluster).await,
            }
        }
        Ok(total)
    }

    /// Asks `owner`, which may be this node. Returns `None` if it still waits for slots or entries.
    async fn request_keys(
        &self,
        owner: &str,
        request: ScanRequest,
        deadline: Instant,
    ) -> Result<Option<ScanReply>, Error> {
        let (cluster, position) = (&self.cluster, request.position);
        cluster.check_running()?;
        let reply = if Instant::now() >= deadline {
            Err(PeerError::TimedOut)
        } else if cluster.view().peer(owner).is_none() && owner == &**cluster.name() {
            let served = timeout_at(deadline, self.serve_scan(&request)).await;
            served.map_or(Err(PeerError::TimedOut), |served| served.map_err(PeerError::Remote))
        } else {
            cluster.forward(owner, call::scan(request), deadline).await
        };
        let failure = |reason: &str| format!("node {owner:?} can't list its keys: {reason}");
        match reply {
            Ok(reply) => Ok((reply.next != Some(position)).then_some(reply)),
            Err(PeerError::TimedOut) => Err(Error::timed_out(&format!("node {owner:?} was asked for its keys"))),
            Err(error) if error.refusal() == Some(Refusal::Unsupported) => {
                Err(Error::new(ErrorKind::Invalid, failure("upgrade all nodes, and use the gRPC peer transport")))
            }
            Err(error) => Err(unreachable_error(&failure(&error.to_string()))),
        }
    }

    /// Lists or counts the next of the keys that this node owns.
    pub(crate) async fn serve_scan(&self, request: &ScanRequest) -> Result<ScanReply, Error> {
        // A caller on this node would otherwise keep its thread for the whole store.
        yield_now().await;
        self.gate.confirm_membership().await;
        self.cluster.check_running()?;
        let view = self.cluster.view();
        if KeyOwners::of(&view)?.digest != request.view || !view.contains_self() {
            return Err(unreachable_error("it has another member list: try again once the nodes agree"));
        }
        let mut reply = ScanReply { next: Some(request.position), ..ScanReply::default() };
        let lacking = self.moves.incomplete(view.own_slots()).union(&self.moves.contents.withheld());
        if !self.gate.has_all_slots(&view) || !lacking.is_disjoint(view.own_slots()) {
            return Ok(reply);
        }
        let (now, is_listing, mut len) = (self.cache.now(), request.count > 0, 0);
        while let Some(position) = reply.next {
            let (examined, next) = self.cache.store().scan(position, now, |slot, key| {
                // A previous owner retains the entries that have not been fetched yet.
                if key.starts_with(&request.prefix) && view.is_mine(slot, key) {
                    reply.matched += 1;
                    if is_listing && let Ok(copy) = Key::copy_from(key) {
                        len += key.len();
                        reply.keys.push(copy);
                    }
                }
            });
            (reply.examined, reply.next) = (reply.examined + examined, next);
            let is_full = is_listing && (reply.matched >= request.count || len >= REPLY_LEN_MAX);
            if is_full || reply.examined >= REPLY_EXAMINED_MAX {
                break;
            }
        }
        Ok(reply)
    }
}

/// Returns when a call that starts now stops retrying, and when it times out.
fn deadlines(timeout: Duration) -> (Instant, Instant) {
    let now = Instant::now();
    (now + RETRY_PERIOD.min(timeout / 2), now + timeout.min(TIMEOUT_MAX))
}

/// The members that own keys in a view. They give cursors their meaning.
struct KeyOwners {
    names: Vec<Arc<str>>,
    /// Unlike the view's digest, this stays the same while members without keys come and go.
    digest: u64,
}

impl KeyOwners {
    fn of(view: &View) -> Result<Self, Error> {
        let (mut names, mut digest) = (Vec::new(), CRC_64.digest());
        for member in view.members().iter().filter(|member| member.takes_keys()) {
            for number in [member.incarnation, member.weight, member.name.len() as u32] {
                digest.update(&number.to_le_bytes());
            }
            digest.update(member.name.as_bytes());
            names.push(member.name.clone());
        }
        if names.is_empty() { Err(no_owner_error()) } else { Ok(Self { names, digest: digest.finalize() }) }
    }

    /// A cursor's high bits number the owners from here on. The cursors of other owners are then out of range, but for
    /// a chance of one in eight million per owner.
    fn first_number(&self) -> u64 {
        1 + self.digest % ((1 << (CURSOR_BITS - SCAN_POSITION_BITS)) - self.names.len() as u64)
    }

    /// Returns the cursor for a position at the owner with this index, or 0 after the last owner.
    fn cursor(&self, index: usize, position: u32) -> u64 {
        let number = self.first_number() + index as u64;
        if index < self.names.len() { number << SCAN_POSITION_BITS | u64::from(position) } else { 0 }
    }

    /// The inverse of [`cursor`](Self::cursor). Any other number stands for the start.
    fn locate(&self, cursor: u64) -> (usize, u32) {
        let index = (cursor >> SCAN_POSITION_BITS).wrapping_sub(self.first_number());
        let position = cursor as u32 % (1 << SCAN_POSITION_BITS);
        if index < self.names.len() as u64 { (index as usize, position) } else { (0, 0) }
    }
}
