//! [`ReleaseNotifier`] passes the releases that Redis publishes on to this node's waiters.

use std::collections::HashMap;

use larder_core::lock::LockName;
use parking_lot::Mutex;
use tokio::sync::watch;

/// Wakes local waiters when a lock is released. Holds one channel per lock that has waiters.
#[derive(Default)]
pub(super) struct ReleaseNotifier {
    channels: Mutex<HashMap<Vec<u8>, ReleaseChannel>>,
    /// Whether there are waiters, or have been any since the last check.
    has_waiters: watch::Sender<bool>,
}

#[derive(Default)]
struct ReleaseChannel {
    waiters: usize,
    sender: watch::Sender<()>,
}

impl ReleaseNotifier {
    pub(super) fn register(&self, name: &LockName) -> ReleaseListener<'_> {
        let name = name.as_bytes().to_vec();
        let mut channels = self.channels.lock();
        let channel = channels.entry(name.clone()).or_default();
        channel.waiters += 1;
        let releases = channel.sender.subscribe();
        self.has_waiters.send_replace(true);
        ReleaseListener { notifier: self, name, releases }
    }

    /// Waits until at least one task is waiting for a lock.
    pub(super) async fn wait_for_waiters(&self) {
        let mut has_waiters = self.has_waiters.subscribe();
        {
            let channels = self.channels.lock();
            self.has_waiters.send_replace(!channels.is_empty());
        }
        // Cannot fail, because `self` owns the sender.
        let _result = has_waiters.wait_for(|has_waiters| *has_waiters).await;
    }

    pub(super) fn notify(&self, name: &[u8]) {
        if let Some(channel) = self.channels.lock().get(name) {
            channel.sender.send_replace(());
        }
    }

    pub(super) fn notify_all(&self) {
        for channel in self.channels.lock().values() {
            channel.sender.send_replace(());
        }
    }
}

/// One waiter's registration for release notifications. Unregisters when dropped.
pub(super) struct ReleaseListener<'a> {
    notifier: &'a ReleaseNotifier,
    name: Vec<u8>,
    releases: watch::Receiver<()>,
}

impl ReleaseListener<'_> {
    /// Waits for a notification. Returns immediately if one arrived since the last call.
    pub(super) async fn notified(&mut self) {
        // Cannot fail: the sender stays in the table while this listener exists.
        let _result = self.releases.changed().await;
    }
}

impl Drop for ReleaseListener<'_> {
    fn drop(&mut self) {
        let mut channels = self.notifier.channels.lock();
        if let Some(channel) = channels.get_mut(&self.name) {
            channel.waiters -= 1;
            if channel.waiters == 0 {
                channels.remove(&self.name);
            }
        }
    }
}
