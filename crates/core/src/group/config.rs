//! [`GroupConfig`]: how a group caches and loads its values.

use std::time::Duration;

use crate::{Error, ErrorKind, origin::OriginLimits, store::Policy};

/// The maximum `hot_lease`. It bounds how stale a hot copy can be while the owner is unreachable.
pub const HOT_LEASE_MAX: Duration = Duration::from_secs(60);

/// The ttl of a loaded value if neither the group nor the origin gives it one. It bounds how long a missed invalidation
/// is served.
pub(super) const TTL_DEFAULT: Duration = Duration::from_secs(300);

/// The consistency guarantee of a group.
///
/// ```
/// use larder_core::group::Consistency;
///
/// assert_eq!(Consistency::default(), Consistency::Eventual);
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Consistency {
    /// A get that starts after a write was acknowledged never returns an older value, as long as the nodes share a view
    /// and can reach each other. During a partition or view change the group stays available, and values are stale by
    /// at most [`GroupConfig::hot_lease`].
    #[default]
    Eventual,
    /// Linearizable per key under any failure. Requests fail when that cannot be guaranteed. Requires a membership
    /// backend that can [prove](crate::Membership::authority) ownership.
    Strong,
}

/// Whether each load takes a cluster-wide lock on its key.
///
/// ```
/// use larder_core::group::LoadLock;
///
/// assert_eq!(LoadLock::default(), LoadLock::Off);
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum LoadLock {
    /// Loads take no lock.
    #[default]
    Off,
    /// Loads take the lock, but proceed without it if the lock service is unavailable.
    On,
    /// Loads take the lock, and fail if the lock service is unavailable.
    Strict,
}

/// What the Redis command `DEL` does in a group that writes to its origin.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RedisDel {
    /// It removes only the cached value.
    Invalidate,
    /// It deletes the key at the origin.
    Delete,
}

/// How a group caches and loads its values. [`GroupConfig::default`] returns the documented defaults.
///
/// ```
/// use std::time::Duration;
/// use larder_core::GroupConfig;
///
/// let config = GroupConfig { ttl: Some(Duration::from_secs(300)), ..GroupConfig::default() };
/// assert!(config.check().is_ok());
/// assert!(GroupConfig { origin_concurrency: 0, ..config }.check().is_err());
/// ```
#[derive(Clone, PartialEq, Debug)]
pub struct GroupConfig {
    /// The memory budget for keys, values and metadata, shared by the main and hot tiers.
    pub capacity_bytes: u64,
    /// The eviction policy.
    pub policy: Policy,
    /// Whether the group compresses its values once it is almost full. That takes the feature `compress`, and a group
    /// that keeps no second copies and does not reject writes.
    pub compress: bool,
    /// How long a value is fresh, counted from the start of its load. With `None`, a value that was loaded, filled or
    /// put into a group with an origin gets five minutes, and any other value stays until it is evicted or invalidated.
    pub ttl: Option<Duration>,
    /// Whether a `ttl` of `None` lets loaded and filled values stay until they are evicted or invalidated too.
    pub never_expires: bool,
    /// The largest fraction (0.0 to 1.0) by which the group's or origin's ttl is randomly shortened, so that values
    /// loaded together do not expire together. A ttl passed to a put is not jittered.
    pub ttl_jitter: f64,
    /// How long "not found" is cached. Zero disables negative caching. It also limits the lifetime that an HTTP origin
    /// gives a missing key, unless it has its default and the origin was told to respect `Cache-Control` in full.
    pub negative_ttl: Duration,
    /// How long past its ttl a value is served while it is refreshed in the background (RFC 5861).
    pub stale_while_revalidate: Duration,
    /// How long past its ttl a value is served if reloading it fails or exceeds `soft_timeout` (RFC 5861).
    pub stale_if_error: Duration,
    /// The fraction of the ttl (0.0 to 1.0) after which a hit triggers a background refresh. Zero disables it.
    pub refresh_ahead: f64,
    /// How long a caller waits for a load before it falls back to a stale value. Zero disables this timeout.
    pub soft_timeout: Duration,
    /// The time limit for a load.
    pub hard_timeout: Duration,
    /// How long a node other than the owner may cache a hot copy. Zero disables hot copies, as does strong consistency.
    pub hot_lease: Duration,
    /// The consistency guarantee for reads and writes.
    pub consistency: Consistency,
    /// The maximum size of a value, in bytes.
    pub value_len_max: usize,
    /// The maximum number of concurrent origin requests from this node.
    pub origin_concurrency: usize,
    /// The maximum number of concurrent origin requests from the whole cluster, divided among the members. Zero means
    /// no limit.
    pub origin_budget: usize,
    /// Whether each load takes a cluster-wide lock on its key. Such loads are not batched.
    pub load_lock: LoadLock,
    /// Whether all clients spell each key in one way. Otherwise a group that writes or follows a change feed does not
    /// cache a key that its SQL origin may match in spellings that Larder can't list, such as `Émile` and `émile`.
    pub has_one_spelling: bool,
    /// What the Redis command `DEL` does if the group writes to its origin. With `None`, it invalidates and then fails.
    #[doc(hidden)]
    pub redis_del: Option<RedisDel>,
    /// Whether the user has set `negative_ttl`. If so, it limits an origin's lifetime for "not found" even when it
    /// equals the default.
    #[doc(hidden)]
    pub is_negative_ttl_set: bool,
    /// Whether the log and the list of failures name the key of a failed load. Keys may be secret.
    #[doc(hidden)]
    pub names_failed_keys: bool,
    /// Whether a second node keeps a copy of each value. Only for eventual groups without an origin.
    #[doc(hidden)]
    pub keeps_copies: bool,
    /// Whether all keys have one owner, so that an edit can cover any of them. Only for groups without an origin.
    #[doc(hidden)]
    pub is_unsharded: bool,
    /// Whether each key has the slot that Redis Cluster gives it. Only for sharded groups without an origin.
    #[doc(hidden)]
    pub has_redis_slots: bool,
    /// Whether a write that needs room fails, instead of evicting other values. Only for groups without an origin.
    #[doc(hidden)]
    pub rejects_when_full: bool,
}

impl Default for GroupConfig {
    fn default() -> Self {
        Self {
            capacity_bytes: 256 << 20,
            policy: Policy::default(),
            compress: true,
            ttl: None,
            never_expires: false,
            ttl_jitter: 0.1,
            negative_ttl: Duration::from_secs(5),
            stale_while_revalidate: Duration::ZERO,
            stale_if_error: Duration::ZERO,
            refresh_ahead: 0.0,
            soft_timeout: Duration::ZERO,
            hard_timeout: Duration::from_secs(10),
            hot_lease: Duration::from_secs(1),
            consistency: Consistency::Eventual,
            value_len_max: 8 << 20,
            origin_concurrency: 64,
            origin_budget: 0,
            load_lock: LoadLock::Off,
            has_one_spelling: false,
            redis_del: None,
            is_negative_ttl_set: false,
            names_failed_keys: false,
            keeps_copies: false,
            is_unsharded: false,
            has_redis_slots: false,
            rejects_when_full: false,
        }
    }
}

impl GroupConfig {
    /// Validates the configuration.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Invalid`] for the first invalid setting.
    pub fn check(&self) -> Result<(), Error> {
        let is_fraction = |value: f64| (0.0..=1.0).contains(&value);
        let message = if self.capacity_bytes == 0 {
            "capacity must be more than 0 bytes"
        } else if !is_fraction(self.ttl_jitter) {
            "ttl_jitter must be from 0 to 1"
        } else if !is_fraction(self.refresh_ahead) {
            "refresh_ahead must be from 0 to 1"
        } else if self.ttl == Some(Duration::ZERO) {
            "ttl must be more than 0; to keep values until they are evicted, use never_expire"
        } else if self.hard_timeout.is_zero() {
            "hard_timeout must be more than 0"
        } else if self.hot_lease > HOT_LEASE_MAX {
            "hot_lease must be at most 60s"
        } else if self.value_len_max == 0 {
            "max_value must be more than 0 bytes"
        } else if self.origin_concurrency == 0 {
            "origin_concurrency must be at least 1"
        } else {
            return Ok(());
        };
        Err(Error::new(ErrorKind::Invalid, message))
    }

    /// Returns the ttl of a loaded or filled value that has no lifetime of its own, or `None` if it never expires.
    #[must_use]
    pub fn loaded_ttl(&self) -> Option<Duration> {
        let default = (!self.never_expires).then_some(TTL_DEFAULT);
        self.ttl.or(default)
    }

    #[inline]
    pub(super) fn origin_limits(&self) -> OriginLimits {
        let Self { hard_timeout, value_len_max, origin_concurrency, origin_budget, .. } = *self;
        OriginLimits { hard_timeout, value_len_max, concurrency: origin_concurrency, budget: origin_budget }
    }

    /// Takes over the fields of `new` that rustdoc shows. Programs don't know the others, so those must stay.
    #[doc(hidden)]
    pub fn replace_shown(&mut self, new: &Self) {
        let Self { is_negative_ttl_set, names_failed_keys, keeps_copies, .. } = *self;
        let Self { is_unsharded, has_redis_slots, rejects_when_full, redis_del, .. } = *self;
        *self = Self {
            is_negative_ttl_set,
            names_failed_keys,
            keeps_copies,
            is_unsharded,
            has_redis_slots,
            rejects_when_full,
            redis_del,
            ..*new
        };
    }

    /// Returns the size at which the store evicts. A group that rejects writes gets there only if it has to take over the
    /// values of more than half the cluster.
    pub(super) fn store_capacity(&self) -> u64 {
        if self.rejects_when_full { self.capacity_bytes.saturating_mul(9) / 4 } else { self.capacity_bytes }
    }

    /// Checks that `new` changes no setting that is fixed while the group is open.
    pub(super) fn check_change(&self, new: &Self) -> Result<(), Error> {
        let fixed = [
            ("policy", self.policy == new.policy),
            ("compress", self.compress == new.compress),
            ("hard_timeout", self.hard_timeout == new.hard_timeout),
            ("hot_lease", self.hot_lease == new.hot_lease),
            ("consistency", self.consistency == new.consistency),
            ("copies", self.keeps_copies == new.keeps_copies),
            ("sharded", self.is_unsharded == new.is_unsharded),
            ("redis.cluster_listen", self.has_redis_slots == new.has_redis_slots),
            ("when_full", self.rejects_when_full == new.rejects_when_full),
            ("names_failed_keys", self.names_failed_keys == new.names_failed_keys),
        ];
        let changed = fixed.iter().find(|(_, same)| !same);
        changed.map_or(Ok(()), |(name, _)| {
            Err(Error::new(
                ErrorKind::Invalid,
                format!("{name} can't change while the group is open: restart the node"),
            ))
        })
    }
}
