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
    update_lock: Mutex<()>,
}

/// Atomic copies of the settings that every request reads. Loading the whole configuration is too slow for the hot
/// path.
#[derive(Default)]
struct HotPathSettings {
    /// Whether `refresh_ahead` is enabled.
    refreshes_ahead: AtomicBool,
    has_soft_timeout: AtomicBool,
    has_ttl: AtomicBool,
    has_stale_if_error: AtomicBool,
    value_len_max: AtomicUsize,
}

impl HotPathSettings {
    fn set(&self, config: &GroupConfig) {
        self.refreshes_ahead.store(config.refresh_ahead > 0.0, Ordering::Relaxed);
        self.has_soft_timeout.store(!config.soft_timeout.is_zero(), Ordering::Relaxed);
        self.has_ttl.store(config.ttl.is_some(), Ordering::Relaxed);
        self.has_stale_if_error.store(!config.stale_if_error.is_zero(), Ordering::Relaxed);
        self.value_len_max.store(config.value_len_max, Ordering::Relaxed);
    }
}

impl LiveConfig {
    pub(super) fn new(settings: GroupConfig) -> Self {
        let hot_path = HotPathSettings::default();
        hot_path.set(&settings);
        Self { current: ArcSwap::from_pointee(settings), hot_path, update_lock: Mutex::new(()) }
    }

    /// Returns the current settings. Do not hold the guard across an `await`.
    pub(in crate::group) fn get(&self) -> Guard<Arc<GroupConfig>> {
        self.current.load()
    }

    /// Returns an owned snapshot of the settings.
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

    #[inline]
    pub(in crate::group) fn ttl(&self) -> Option<Duration> {
        if self.hot_path.has_ttl.load(Ordering::Relaxed) { self.get().ttl } else { None }
    }

    #[inline]
    pub(in crate::group) fn stale_if_error(&self) -> Duration {
        if self.hot_path.has_stale_if_error.load(Ordering::Relaxed) {
            self.get().stale_if_error
        } else {
            Duration::ZERO
        }
    }

    #[inline]
    pub(in crate::group) fn value_len_max(&self) -> usize {
        self.hot_path.value_len_max.load(Ordering::Relaxed)
    }

    /// Returns `negative_ttl`, unless it was left at its default.
    pub(in crate::group) fn explicit_negative_ttl(&self) -> Option<Duration> {
        let settings = self.get();
        let ttl = settings.negative_ttl;
        (ttl != GroupConfig::default().negative_ttl || settings.is_negative_ttl_set).then_some(ttl)
    }

    /// Applies `change` to the settings of the group and of its `store`, unless the result is invalid.
    pub(in crate::group) fn update(
        &self,
        change: impl FnOnce(&mut GroupConfig),
        store: &MemoryStore,
    ) -> Result<(), Error> {
        let _guard = self.update_lock.lock();
        let old = self.current.load_full();
        let mut new = GroupConfig::clone(&old);
        change(&mut new);
        new.check()?;
        old.check_change(&new)?;
        if new.capacity_bytes != old.capacity_bytes {
            store.set_capacity(new.store_capacity());
        }
        self.hot_path.set(&new);
        self.current.store(Arc::new(new));
        Ok(())
    }
}
