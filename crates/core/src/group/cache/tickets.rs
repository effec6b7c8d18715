//! [`TicketTable`]: the open fill tickets of the keys that a node owns.
//!
//! Removing a ticket wakes its waiters. Expired tickets are found in expiry order, so no request scans the table.

use std::{
    collections::{BTreeMap, HashMap},
    hash::BuildHasher,
    sync::atomic::{AtomicUsize, Ordering},
};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use crate::{Key, Moment, Version, cluster::NodeRun, flight::FLIGHTS_MAX, support::RandomState};

/// The maximum number of open tickets per group and node. A ticket stands for one load, like a flight.
const TICKETS_MAX: usize = FLIGHTS_MAX;

/// Enough shards that writes of different keys rarely meet at a lock.
const SHARD_COUNT: usize = 16;

/// The maximum number of expired tickets that one call removes from a shard, which bounds the time under its lock.
const REMOVALS_MAX: usize = 64;

/// A ticket that was issued and not yet closed.
#[derive(Clone, Debug)]
pub(in crate::group) struct OpenTicket {
    /// Identifies the ticket. No value has this version.
    pub(in crate::group) id: Version,
    /// The version that the value will have. It is assigned before the holder starts to load, so it also dates the
    /// load for invalidations of tags, on this node and after a handoff (F2).
    pub(in crate::group) version: Version,
    /// The peer that has asked for it, or `None` for this node.
    pub(in crate::group) requester: Option<NodeRun>,
    pub(in crate::group) issued_at: Moment,
    pub(in crate::group) expires_at: Moment,
    /// The value of `GroupMarks::epoch` when the ticket was issued.
    pub(in crate::group) mark_epoch: u64,
}

/// The result of [`TicketTable::issue`].
pub(in crate::group) enum Issue {
    Granted(Version),
    /// Another caller's ticket is open until it expires or the channel closes.
    Held(OpenTicket, oneshot::Receiver<()>),
    Full,
}

#[derive(Default)]
pub(in crate::group) struct TicketTable {
    shards: [Mutex<TicketShard>; SHARD_COUNT],
    hasher: RandomState,
    /// The number of tickets. While it is zero, a write takes no lock here.
    len: AtomicUsize,
}

#[derive(Default)]
struct TicketShard {
    /// Each ticket with its waiters, at most one per node. They wake in order, so the first gets the next ticket.
    by_key: HashMap<Key, (OpenTicket, Vec<oneshot::Sender<()>>), RandomState>,
    by_expiry: BTreeMap<(Moment, Version), Key>,
}

impl TicketTable {
    /// Opens the ticket that `create` returns, unless the key has an open one. Call this under the key's lock in the
    /// flight table, which orders it with [`close`](Self::close).
    pub(in crate::group) fn issue(&self, key: &Key, now: Moment, create: impl FnOnce() -> OpenTicket) -> Issue {
        let mut shard = self.lock(key);
        if let Some((ticket, waiters)) = shard.by_key.get_mut(key)
            && now < ticket.expires_at
        {
            let (waiter, closed) = oneshot::channel();
            waiters.retain(|waiter| !waiter.is_closed());
            waiters.push(waiter);
            return Issue::Held(ticket.clone(), closed);
        }
        self.remove(&mut shard, key);
        self.remove_expired(&mut shard, now);
        if self.len.load(Ordering::Relaxed) >= TICKETS_MAX {
            return Issue::Full;
        }
        let ticket = create();
        shard.by_key.insert(key.clone(), (ticket.clone(), Vec::new()));
        shard.by_expiry.insert((ticket.expires_at, ticket.id), key.clone());
        self.len.fetch_add(1, Ordering::Relaxed);
        Issue::Granted(ticket.id)
    }

    /// Returns the key's ticket if it has not expired.
    pub(in crate::group) fn get(&self, key: &Key, now: impl FnOnce() -> Moment) -> Option<OpenTicket> {
        if self.len.load(Ordering::Relaxed) == 0 {
            return None;
        }
        let ticket = self.lock(key).by_key.get(key).map(|(ticket, _)| ticket.clone())?;
        (now() < ticket.expires_at).then_some(ticket)
    }

    /// Closes the key's ticket, if any. Call this under the key's lock in the flight table.
    #[inline]
    pub(in crate::group) fn close(&self, key: &Key) {
        if self.len.load(Ordering::Relaxed) != 0 {
            self.remove(&mut self.lock(key), key);
        }
    }

    /// Closes the key's ticket if it has this ID.
    pub(in crate::group) fn close_by_id(&self, key: &Key, id: Version) {
        let mut shard = self.lock(key);
        if shard.by_key.get(key).is_some_and(|(ticket, _)| ticket.id == id) {
            self.remove(&mut shard, key);
        }
    }

    /// Closes the tickets of all keys that match `filter`.
    pub(in crate::group) fn close_all(&self, filter: impl Fn(&Key) -> bool) {
        for shard in &self.shards {
            let mut shard = shard.lock();
            let keys: Vec<Key> = shard.by_key.keys().filter(|key| filter(key)).cloned().collect();
            keys.iter().for_each(|key| self.remove(&mut shard, key));
        }
    }

    /// Frees some expired tickets, whose holders never came back.
    pub(in crate::group) fn sweep(&self, now: Moment) {
        if self.len.load(Ordering::Relaxed) != 0 {
            self.shards.iter().for_each(|shard| self.remove_expired(&mut shard.lock(), now));
        }
    }

    fn lock(&self, key: &Key) -> MutexGuard<'_, TicketShard> {
        self.shards[self.hasher.hash_one(key) as usize % SHARD_COUNT].lock()
    }

    fn remove(&self, shard: &mut TicketShard, key: &Key) {
        if let Some((ticket, _waiters)) = shard.by_key.remove(key) {
            shard.by_expiry.remove(&(ticket.expires_at, ticket.id));
            self.len.fetch_sub(1, Ordering::Relaxed);
        }
    }

    fn remove_expired(&self, shard: &mut TicketShard, now: Moment) {
        for _ in 0..REMOVALS_MAX {
            let first = shard.by_expiry.first_key_value().filter(|((expires_at, _), _)| *expires_at <= now);
            let Some(key) = first.map(|(_, key)| key.clone()) else { return };
            self.remove(shard, &key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::HybridTime;

    fn issue(table: &TicketTable, number: usize, now: u64) -> Issue {
        let (now, id) = (Moment::from_nanos(now), Version::new(HybridTime::from_bits(number as u64), 1));
        let expires_at = now + std::time::Duration::from_nanos(10);
        let ticket = OpenTicket { id, version: id, requester: None, issued_at: now, expires_at, mark_epoch: 0 };
        table.issue(&Key::new(number.to_string()).unwrap(), now, || ticket)
    }

    #[test]
    fn full_table_refuses_tickets_until_some_expire() {
        let table = TicketTable::default();
        assert!((0..TICKETS_MAX).all(|number| matches!(issue(&table, number, 0), Issue::Granted(_))));
        assert!(matches!(issue(&table, 0, 9), Issue::Held(..)));
        assert!(matches!(issue(&table, TICKETS_MAX, 9), Issue::Full));
        assert!(matches!(issue(&table, TICKETS_MAX, 10), Issue::Granted(_)));
    }

    #[test]
    fn sweep_frees_tickets_that_nobody_asks_for_again() {
        let table = TicketTable::default();
        assert!((0..100).all(|number| matches!(issue(&table, number, number as u64), Issue::Granted(_))));
        table.sweep(Moment::from_nanos(99));
        let stored: usize = table.shards.iter().map(|shard| shard.lock().by_expiry.len()).sum();
        assert_eq!((table.len.load(Ordering::Relaxed), stored), (10, 10));
    }
}
