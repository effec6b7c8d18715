//! [`LeaseTable`]: the owner's record of which peers hold hot copies, and until when (L1, L2).
//!
//! Leases are stored separately from entries so that they survive eviction. A write is acknowledged only after every
//! lease on its key is revoked or has expired.
//!
//! Each operation locks and scans the one small bucket that the key hashes to. A grant also removes the bucket's
//! expired leases, so the table needs no sweep, and a refusal costs no more than a grant.

use std::{
    hash::BuildHasher,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use parking_lot::{Mutex, MutexGuard};
use smallvec::SmallVec;

use crate::{
    Key, Moment,
    message::ReleasedState,
    placement::{Slot, SlotSet},
    support::RandomState,
};

const BUCKET_COUNT: usize = 1_024;

/// The maximum number of leased keys per bucket, for a total of 16,384 keys (2 MB) per group.
/// [`HotKeySketch`](super::demand) tracks half as many, so a bucket fills up only if the hot set changes quickly or
/// nearly all tracked keys are hot.
const BUCKET_LEN_MAX: usize = 16;

/// How many lessees of a key are tracked by name. Beyond this, every member counts as a lessee: broadcasting the
/// revocation then costs no more than tracking the names.
const LESSEES_MAX: usize = 8;

/// The outstanding hot copies of one key.
#[derive(Clone, Debug)]
pub(in crate::group) struct KeyLease {
    /// The peers that hold a copy, or `None` if there are too many to track.
    pub(in crate::group) lessees: Option<SmallVec<Arc<str>, 2>>,
    /// When the last copy expires.
    pub(in crate::group) expires_at: Moment,
    /// How many members had left the cluster when the lease was first granted. If more have left since, one of them may
    /// have a copy that this node can no longer revoke.
    pub(super) departures: u64,
}

pub(in crate::group) struct LeaseTable {
    buckets: Box<[Mutex<LeaseBucket>]>,
    hasher: RandomState,
    /// When the last lease ends, in nanoseconds. After that, a write need not look into its key's bucket.
    last_expiry: AtomicU64,
}

type LeaseBucket = Vec<(Key, KeyLease)>;

impl Default for LeaseTable {
    fn default() -> Self {
        Self {
            buckets: std::iter::repeat_with(Mutex::default).take(BUCKET_COUNT).collect(),
            hasher: RandomState::default(),
            last_expiry: AtomicU64::new(0),
        }
    }
}

impl LeaseTable {
    fn lock_bucket(&self, key: &Key) -> MutexGuard<'_, LeaseBucket> {
        self.buckets[self.hasher.hash_one(key.as_bytes()) as usize % BUCKET_COUNT].lock()
    }

    /// Grants `lessee` a lease if `is_allowed` agrees and there is room, and returns whether it did. The check runs
    /// under the bucket lock, so it cannot race with the [export](Self::export) of leases to a claimer.
    pub(super) fn grant(
        &self,
        key: &Key,
        lessee: &Arc<str>,
        (now, expires_at): (Moment, Moment),
        departures: u64,
        is_allowed: impl FnOnce() -> bool,
    ) -> bool {
        let mut bucket = self.lock_bucket(key);
        if !is_allowed() {
            return false;
        }
        bucket.retain(|(_, lease)| now < lease.expires_at);
        let lease = match bucket.iter().position(|(leased_key, _)| leased_key == key) {
            Some(at) => &mut bucket[at].1,
            None if bucket.len() >= BUCKET_LEN_MAX => return false,
            None => {
                bucket.push((key.clone(), KeyLease { lessees: Some(SmallVec::new()), expires_at, departures }));
                let Some((_, lease)) = bucket.last_mut() else { return false };
                lease
            }
        };
        if let Some(lessees) = &mut lease.lessees
            && !lessees.contains(lessee)
        {
            if lessees.len() < LESSEES_MAX {
                lessees.push(lessee.clone());
            } else {
                lease.lessees = None;
            }
        }
        lease.expires_at = lease.expires_at.max(expires_at);
        self.last_expiry.fetch_max(expires_at.as_nanos(), Relaxed);
        true
    }

    /// Returns the unexpired lease on `key`, if any.
    pub(in crate::group) fn get(&self, key: &Key, now: Moment) -> Option<KeyLease> {
        self.lock_bucket(key)
            .iter()
            .find(|(leased_key, lease)| leased_key == key && now < lease.expires_at)
            .map(|(_, lease)| lease.clone())
    }

    /// Returns whether `key` has an unexpired lease. The key's lock in the flight table orders this after its grants.
    #[inline]
    pub(super) fn is_leased(&self, key: &Key, now: Moment) -> bool {
        now.as_nanos() < self.last_expiry.load(Relaxed)
            && self.lock_bucket(key).iter().any(|(leased_key, lease)| leased_key == key && now < lease.expires_at)
    }

    /// Removes the lease on `key`, after all its copies were revoked or have expired.
    pub(super) fn remove(&self, key: &Key) {
        self.lock_bucket(key).retain(|(leased_key, _)| leased_key != key);
    }

    /// Records in a release which of `slots` have leases, and when the last one expires.
    pub(super) fn export(
        &self,
        slots: &SlotSet,
        slot_of: impl Fn(&Key) -> Slot,
        now: Moment,
        carried: &mut ReleasedState,
    ) {
        for bucket in &self.buckets {
            for (key, lease) in bucket.lock().iter().filter(|(_, lease)| now < lease.expires_at) {
                let slot = slot_of(key);
                if slots.contains(slot) {
                    carried.leased.insert(slot);
                    carried.leases_left = carried.leases_left.max(lease.expires_at.since(now));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn key(name: &str) -> Key {
        Key::new(name.to_owned()).unwrap()
    }

    fn at(ms: u64) -> Moment {
        Moment::default() + Duration::from_millis(ms)
    }

    fn grant(leases: &LeaseTable, name: &str, lessee: &str, now: u64, expires_at: u64) -> bool {
        leases.grant(&key(name), &lessee.into(), (at(now), at(expires_at)), 3, || true)
    }

    #[test]
    fn lease_tracks_latest_expiry_and_distinct_lessees() {
        let leases = LeaseTable::default();
        assert!(
            grant(&leases, "k", "a", 0, 1_000)
                && grant(&leases, "k", "b", 100, 900)
                && grant(&leases, "k", "a", 200, 500)
        );
        let lease = leases.get(&key("k"), at(999)).unwrap();
        assert_eq!((lease.lessees.unwrap().len(), lease.expires_at, lease.departures), (2, at(1_000), 3));
        assert!(leases.is_leased(&key("k"), at(999)) && !leases.is_leased(&key("l"), at(999)));
        assert!(leases.get(&key("k"), at(1_000)).is_none() && !leases.is_leased(&key("k"), at(1_000)));
    }

    #[test]
    fn more_than_eight_lessees_means_all_members() {
        let leases = LeaseTable::default();
        for number in 0..LESSEES_MAX {
            assert!(grant(&leases, "k", &number.to_string(), 0, 1_000));
        }
        assert!(leases.get(&key("k"), at(1)).unwrap().lessees.is_some());
        assert!(grant(&leases, "k", "one more", 0, 1_000));
        assert!(leases.get(&key("k"), at(1)).unwrap().lessees.is_none());
    }

    #[test]
    fn full_bucket_refuses_new_keys_until_leases_expire() {
        let leases = LeaseTable::default();
        let is_full = |leases: &LeaseTable| leases.buckets.iter().all(|bucket| bucket.lock().len() == BUCKET_LEN_MAX);
        let granted = (0..).take_while(|_| !is_full(&leases)).filter(|number| {
            let name = number.to_string();
            grant(&leases, &name, "a", 0, 1_000)
        });
        let granted: Vec<u32> = granted.collect();
        assert_eq!(granted.len(), BUCKET_COUNT * BUCKET_LEN_MAX);
        assert!(!grant(&leases, "more", "a", 500, 1_500));
        assert!(grant(&leases, &granted[7].to_string(), "b", 500, 1_500), "an existing lease can be extended");
        assert!(grant(&leases, "more", "a", 1_000, 2_000));
    }

    #[test]
    fn leases_are_exported_with_their_slots() {
        let leases = LeaseTable::default();
        assert!(grant(&leases, "k", "a", 0, 1_000));
        let slot_of = |key: &Key| Slot::of("g", key.as_bytes());
        let (mine, other) = (slot_of(&key("k")), slot_of(&key("another")));
        let mut carried = ReleasedState::default();
        leases.export(&[other].into_iter().collect(), slot_of, at(1), &mut carried);
        assert_eq!(carried, ReleasedState::default());
        leases.export(&[mine].into_iter().collect(), slot_of, at(400), &mut carried);
        assert_eq!((carried.leased.contains(mine), carried.leases_left), (true, Duration::from_millis(600)));
    }
}
