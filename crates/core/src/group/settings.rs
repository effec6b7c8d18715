//! [`LiveConfig`]: a group's settings, of which some may change while it serves.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering},
};

use arc_swap::{ArcSwap, Guard};
use parking_lot::Mutex;

use super::GroupConfig;
use crate::Error;

pub(super) struct LiveConfig {
    current: ArcSwap<GroupConfig>,
    hot_path: HotPathSettings,
    update_lock: Mutex<()>,
}

/// What each request has to know of the settings. A look at all of them would cost it more than what it asks for.
#[derive(Default)]
struct HotPathSettings {
    /// Whether anything is loaded anew before it ends.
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
        Self { current: ArcSwap::from_pointee(config), hot_path, update_lock: Mutex::new(()) }
    }

    /// The present settings, for as long as nothing is awaited.
    pub(super) fn get(&self) -> Guard<Arc<GroupConfig>> {
        self.current.load()
    }

    /// The present settings, to keep.
    pub(super) fn to_arc(&self) -> Arc<GroupConfig> {
        self.current.load_full()
    }

    #[inline]
    pub(super) fn refreshes_ahead(&self) -> bool {
        self.hot_path.refreshes_ahead.load(Ordering::Relaxed)
    }

    /// Whether callers are content with a stale value after some time.
    pub(super) fn has_soft_timeout(&self) -> bool {
        self.hot_path.has_soft_timeout.load(Ordering::Relaxed)
    }

    /// The most bytes that a value may have.
    pub(super) fn value_len_max(&self) -> usize {
        self.hot_path.value_len_max.load(Ordering::Relaxed)
    }

    /// Puts `config` in the place of the present settings, where it may be.
    pub(super) fn update(&self, config: GroupConfig) -> Result<(), Error> {
        config.check()?;
        let _guard = self.update_lock.lock();
        self.get().check_change(&config)?;
        self.hot_path.set(&config);
        self.current.store(Arc::new(config));
        Ok(())
    }
}
