//! [`JointCommits`] hides the writes of an edit of several keys until all of them are in the store (P9, K8).

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use parking_lot::{RwLock, RwLockReadGuard};

#[derive(Default)]
pub(in crate::group) struct JointCommits {
    /// Locked after the keys in the flight table, and before the store.
    lock: RwLock<()>,
    is_running: AtomicBool,
}

impl JointCommits {
    pub(in crate::group) fn run<R>(&self, commit: impl FnOnce() -> R) -> R {
        let _exclusive = self.lock.write();
        self.is_running.store(true, SeqCst);
        let _running = RunningCommit(&self.is_running);
        commit()
    }

    /// Returns whether an entry that has just been read may belong to a commit that is not complete.
    #[inline]
    pub(in crate::group) fn is_running(&self) -> bool {
        self.is_running.load(SeqCst)
    }

    /// Delays all joint commits while the caller reads several keys. It must not lock a key meanwhile.
    pub(in crate::group) fn pause(&self) -> RwLockReadGuard<'_, ()> {
        self.lock.read()
    }
}

/// Clears the flag even if the commit panics.
struct RunningCommit<'a>(&'a AtomicBool);

impl Drop for RunningCommit<'_> {
    fn drop(&mut self) {
        self.0.store(false, SeqCst);
    }
}
