//! [`LiveConfig`]: a group's configuration, which can be replaced at runtime.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use arc_swap::{ArcSwap, Guard};
use parking_lot::Mutex;

use crate::{Error, group::GroupConfig, store::MemoryStore};

pub(in crate::group) struct LiveConfig {
    current: ArcSwap<GroupConfig>,
    hot_path: HotPathSettings,
    /// Tells a `negative_ttl` that was set to its default from one that was left out. [`GroupConfig`] can't gain a
    /// field.
    is_negative_ttl_set: AtomicBool,
    update_lock: Mutex<()>,
}

/// Atomic copies of the settings that every request reads. Loading the whole configuration is too slow for the hot
/// path.
#[derive(Default)]
struct HotPathSettings {
    /// Whether `refresh_ahead` is enabled.
    refreshes_ahead: AtomicBool,
    has_soft_timeout: AtomicBool,
    value_len_max: AtomicUsize,
}

impl HotPathSettings {
    fn set(&self, config: &GroupConfig) {
        self.refreshes_ahead.store(config.refresh_ahead > 0.0, Ordering::Relaxed);
        self.has_soft_timeout.store(!config.soft_timeout.is_zero(), Ordering::Relaxed);
        self.value_len_max.store(config.value_len_max, Ordering::Relaxed);
    }
}

impl LiveConfig {
    pub(super) fn new(config: GroupConfig) -> Self {
        let hot_path = HotPathSettings::default();
        hot_path.set(&config);
        Self {
            current: ArcSwap::from_pointee(config),
            hot_path,
            is_negative_ttl_set: AtomicBool::new(false),
            update_lock: Mutex::new(()),
        }
    }

    /// Returns the current configuration. Do not hold the guard across an `await`.
    pub(in crate::group) fn get(&self) -> Guard<Arc<GroupConfig>> {
        self.current.load()
    }

    /// Returns an owned snapshot of the current configuration.
    pub(in crate::group) fn to_arc(&self) -> Arc<GroupConfig> {
        self.current.load_full()
    }

    #[inline]
    pub(in crate::group) fn refreshes_ahead(&self) -> bool {
        self.hot_path.refreshes_ahead.load(Ordering::Relaxed)
    }

    pub(in crate::group) fn has_soft_timeout(&self) -> bool {
        self.hot_path.has_soft_timeout.load(Ordering::Relaxed)
    }

    pub(in crate::group) fn value_len_max(&self) -> usize {
        self.hot_path.value_len_max.load(Ordering::Relaxed)
    }

    pub(in crate::group) fn mark_negative_ttl(&self, is_set: bool) {
        self.is_negative_ttl_set.store(is_set, Ordering::Relaxed);
    }

    /// Returns `negative_ttl`, unless it was left at its default.
    pub(in crate::group) fn explicit_negative_ttl(&self) -> Option<Duration> {
        let ttl = self.get().negative_ttl;
        (ttl != GroupConfig::default().negative_ttl || self.is_negative_ttl_set.load(Ordering::Relaxed)).then_some(ttl)
    }

    /// Validates `config` and makes it the current configuration, of the group and of its `store`.
    pub(in crate::group) fn update(&self, config: GroupConfig, store: &MemoryStore) -> Result<(), Error> {
        config.check()?;
        let _guard = self.update_lock.lock();
        self.get().check_change(&config)?;
        if config.capacity_bytes != self.get().capacity_bytes {
            store.set_capacity(config.capacity_bytes);
        }
        self.hot_path.set(&config);
        self.current.store(Arc::new(config));
        Ok(())
    }
}
