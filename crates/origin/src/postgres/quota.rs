//! [`Quota`]: divides the connections of one pool among the origins that share it.
//!
//! A query can't be made to give its connection back. So a busy origin leaves one connection for each idle origin, and
//! writes leave some to loads. A connection that becomes free goes to the origin that has the fewest.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

/// Writes leave one connection in this many to loads, and at least one unless the pool has no other.
const CONNECTIONS_PER_RESERVED: usize = 4;

/// Returns how many of `connections` writes may use.
pub(super) fn write_share(connections: usize) -> usize {
    (connections - connections.div_ceil(CONNECTIONS_PER_RESERVED)).max(1)
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Load,
    Write,
}

#[derive(Default)]
pub(super) struct Quota {
    next_id: AtomicU64,
    ledger: Mutex<Allocation>,
}

#[derive(Default)]
struct Allocation {
    accounts: BTreeMap<u64, Account>,
    writes: usize,
    /// In the order of arrival. An origin never has more waiters than its own limit.
    waiters: Vec<Waiter>,
}

struct Account {
    limit: usize,
    used: usize,
}

struct Waiter {
    share: Arc<Share>,
    purpose: Purpose,
    own_permit: OwnedSemaphorePermit,
    granted: oneshot::Sender<Grant>,
}

/// One origin's part of a quota.
pub(super) struct Share {
    quota: Arc<Quota>,
    pub(super) id: u64,
    own_permits: Arc<Semaphore>,
}

/// The right to use one connection.
pub(super) struct Grant {
    share: Arc<Share>,
    purpose: Purpose,
    _own_permit: OwnedSemaphorePermit,
}

impl Quota {
    /// Adds an origin that uses at most `limit` connections. The pool is as large as the largest limit.
    pub(super) fn join(self: &Arc<Self>, limit: usize) -> Arc<Share> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        self.update(|ledger| _ = ledger.accounts.insert(id, Account { limit, used: 0 }));
        Arc::new(Share { quota: self.clone(), id, own_permits: Arc::new(Semaphore::new(limit)) })
    }

    /// Changes the ledger, and serves the waiters that it then has room for.
    fn update(&self, change: impl FnOnce(&mut Allocation)) {
        let mut ledger = self.ledger.lock();
        change(&mut ledger);
        let served = Vec::from_iter(std::iter::from_fn(|| ledger.serve_next()));
        drop(ledger);
        for Waiter { share, purpose, own_permit, granted } in served {
            // If the waiter has given up, this drops the grant, which passes it on.
            drop(granted.send(Grant { share, purpose, _own_permit: own_permit }));
        }
    }
}

impl Allocation {
    fn serve_next(&mut self) -> Option<Waiter> {
        let used_by = |waiter: &Waiter| self.accounts.get(&waiter.share.id).map_or(0, |account| account.used);
        let ready =
            self.waiters.iter().enumerate().filter(|(_, waiter)| self.has_room(used_by(waiter), waiter.purpose));
        let (place, _) = ready.min_by_key(|(_, waiter)| used_by(waiter))?;
        let waiter = self.waiters.remove(place);
        self.accounts.entry(waiter.share.id).and_modify(|account| account.used += 1);
        self.writes += usize::from(waiter.purpose == Purpose::Write);
        Some(waiter)
    }

    /// Returns whether an origin that has `own` connections may take another.
    fn has_room(&self, own: usize, purpose: Purpose) -> bool {
        let size = self.accounts.values().map(|account| account.limit).max().unwrap_or(0);
        let used: usize = self.accounts.values().map(|account| account.used).sum();
        let idle = self.accounts.values().filter(|account| account.used == 0).count();
        let available = if own == 0 { size } else { size - idle.min(size / 2) };
        used < available && (purpose == Purpose::Load || self.writes < write_share(available))
    }
}

impl Share {
    /// Waits for a turn. Returns `None` only if the quota is broken.
    pub(super) async fn acquire(self: &Arc<Self>, purpose: Purpose) -> Option<Grant> {
        let own_permit = self.own_permits.clone().acquire_owned().await.ok()?;
        let (granted, grant) = oneshot::channel();
        self.quota.update(|ledger| ledger.waiters.push(Waiter { share: self.clone(), purpose, own_permit, granted }));
        grant.await.ok()
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.quota.update(|ledger| _ = ledger.accounts.remove(&self.id));
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        self.share.quota.update(|ledger| {
            ledger.accounts.entry(self.share.id).and_modify(|account| account.used -= 1);
            ledger.writes -= usize::from(self.purpose == Purpose::Write);
        });
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::task::unconstrained;

    use super::*;

    /// Takes all connections that are free for `share`. The last request gives up.
    fn take_all(share: &Arc<Share>, purpose: Purpose) -> Vec<Grant> {
        std::iter::from_fn(|| unconstrained(share.acquire(purpose)).now_or_never()?).collect()
    }

    #[test]
    fn pool_is_as_large_as_the_largest_limit() {
        let quota = Arc::new(Quota::default());
        let (small, large) = (quota.join(2), quota.join(10));
        let of_small = take_all(&small, Purpose::Load);
        assert_eq!((of_small.len(), take_all(&large, Purpose::Load).len()), (2, 8));
    }

    #[test]
    fn slow_origin_leaves_a_connection_for_each_other() {
        let quota = Arc::new(Quota::default());
        let shares = [10; 4].map(|limit| quota.join(limit));
        let taken = shares.each_ref().map(|share| take_all(share, Purpose::Load));
        assert_eq!(taken.each_ref().map(Vec::len), [7, 1, 1, 1]);
    }

    #[test]
    fn writes_of_all_origins_leave_connections_to_loads() {
        let quota = Arc::new(Quota::default());
        let shares = [8; 3].map(|limit| quota.join(limit));
        let writes = shares.each_ref().map(|share| take_all(share, Purpose::Write));
        assert_eq!(writes.iter().flatten().count(), 6);
        assert_eq!(take_all(&shares[0], Purpose::Load).len(), 2);
    }
}
