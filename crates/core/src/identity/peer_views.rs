//! [`PeerViews`] tracks the view digests that peers report, and which of them have triggered a membership refresh.
//!
//! A node that sees an unknown view refreshes its membership before it handles the request (W1). Requests wait only for
//! the first refresh per view; it is repeated in the background while peers keep reporting that view. The task that
//! follows the membership performs the refreshes.

use std::{collections::VecDeque, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout},
};

use crate::types::LOOK_TIME_MAX;

/// The maximum number of remembered views, local and remote. Far more than coexist while a membership settles.
const VIEWS_MAX: usize = 64;

/// The interval between refreshes for an unknown view that peers keep reporting.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Recently seen view digests and the refresh state of each.
#[derive(Debug)]
pub(crate) struct PeerViews {
    /// Ordered from oldest to newest.
    views: Mutex<VecDeque<TrackedView>>,
    refresh_requested: Notify,
    refreshed: watch::Sender<()>,
}

#[derive(Debug)]
struct TrackedView {
    digest: u64,
    refresh: RefreshState,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RefreshState {
    /// This node has or had the view itself.
    NotNeeded,
    /// The first refresh has not finished yet.
    Pending,
    /// A refresh at the given time did not find the view.
    Done(Instant),
    /// Another refresh is due. Requests do not wait for it.
    RetryPending,
}

impl Default for PeerViews {
    fn default() -> Self {
        Self { views: Mutex::default(), refresh_requested: Notify::new(), refreshed: watch::Sender::new(()) }
    }
}

impl PeerViews {
    /// Records that this node has adopted the view with `digest`.
    pub(crate) fn adopt(&self, digest: u64) {
        remember(&mut self.views.lock(), digest, RefreshState::NotNeeded);
        self.refreshed.send_replace(());
    }

    /// Records a peer's view. Returns whether its request can be handled now, because the view is known or a refresh
    /// was already tried.
    pub(crate) fn observe(&self, digest: u64) -> bool {
        let mut views = self.views.lock();
        let view = views.iter_mut().find(|view| view.digest == digest);
        let (needs_refresh, can_proceed) = match view {
            None => {
                remember(&mut views, digest, RefreshState::Pending);
                (true, false)
            }
            Some(view) => match view.refresh {
                RefreshState::Done(at) if at.elapsed() >= REFRESH_INTERVAL => {
                    view.refresh = RefreshState::RetryPending;
                    (true, true)
                }
                refresh => (false, refresh != RefreshState::Pending),
            },
        };
        drop(views);
        if needs_refresh {
            self.refresh_requested.notify_one();
        }
        can_proceed
    }

    /// Waits for the first refresh for `digest`, for at most [`LOOK_TIME_MAX`].
    pub(crate) async fn wait_for_refresh(&self, digest: u64) {
        let mut refreshed = self.refreshed.subscribe();
        if self.observe(digest) {
            return;
        }
        // Only the timeout can fail, because `self` owns the sender.
        if timeout(LOOK_TIME_MAX, refreshed.wait_for(|()| self.is_refreshed(digest))).await.is_err() {
            self.mark_refreshed(&[digest]);
        }
    }

    fn is_refreshed(&self, digest: u64) -> bool {
        // A view that was evicted in the meantime counts as refreshed.
        !self.views.lock().iter().any(|view| view.digest == digest && view.refresh == RefreshState::Pending)
    }

    /// Waits until some views need a refresh, and returns their digests.
    pub(crate) async fn next_views_to_refresh(&self) -> Vec<u64> {
        loop {
            let is_pending =
                |view: &&TrackedView| matches!(view.refresh, RefreshState::Pending | RefreshState::RetryPending);
            let digests: Vec<u64> = self.views.lock().iter().filter(is_pending).map(|view| view.digest).collect();
            if !digests.is_empty() {
                return digests;
            }
            self.refresh_requested.notified().await;
        }
    }

    /// Records a finished refresh for `digests` and wakes the waiting requests.
    pub(crate) fn mark_refreshed(&self, digests: &[u64]) {
        let now = Instant::now();
        for view in self.views.lock().iter_mut() {
            if digests.contains(&view.digest) && view.refresh != RefreshState::NotNeeded {
                view.refresh = RefreshState::Done(now);
            }
        }
        self.refreshed.send_replace(());
    }
}

fn remember(views: &mut VecDeque<TrackedView>, digest: u64, refresh: RefreshState) {
    views.retain(|view| view.digest != digest);
    if views.len() >= VIEWS_MAX {
        views.pop_front();
    }
    views.push_back(TrackedView { digest, refresh });
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn unknown_view_waits_only_for_the_first_refresh() {
        let views = Arc::new(PeerViews::default());
        views.adopt(1);
        assert!(views.observe(1));
        let waiter = tokio::spawn({
            let views = views.clone();
            async move { views.wait_for_refresh(2).await }
        });
        assert_eq!(views.next_views_to_refresh().await, [2]);
        tokio::task::yield_now().await;
        assert!(!waiter.is_finished() && !views.observe(2));
        views.mark_refreshed(&[2]);
        waiter.await.unwrap();
        assert!(views.observe(2));
        let start = Instant::now();
        views.wait_for_refresh(2).await;
        assert_eq!(start.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn wait_times_out_if_no_refresh_happens() {
        let views = PeerViews::default();
        let start = Instant::now();
        views.wait_for_refresh(2).await;
        assert_eq!(start.elapsed(), LOOK_TIME_MAX);
        views.wait_for_refresh(2).await;
        assert_eq!(start.elapsed(), LOOK_TIME_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn adopting_a_view_wakes_its_waiters() {
        let views = Arc::new(PeerViews::default());
        let waiter = tokio::spawn({
            let views = views.clone();
            async move { views.wait_for_refresh(2).await }
        });
        tokio::task::yield_now().await;
        let start = Instant::now();
        views.adopt(2);
        waiter.await.unwrap();
        assert_eq!(start.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn view_that_stays_unknown_is_refreshed_again_without_blocking() {
        let views = PeerViews::default();
        assert!(!views.observe(2));
        assert_eq!(views.next_views_to_refresh().await, [2]);
        views.mark_refreshed(&[2]);
        assert!(views.observe(2));
        assert!(timeout(Duration::ZERO, views.next_views_to_refresh()).await.is_err());
        advance(REFRESH_INTERVAL).await;
        assert!(views.observe(2));
        assert_eq!(views.next_views_to_refresh().await, [2]);
    }

    #[test]
    fn only_the_newest_views_are_remembered() {
        let views = PeerViews::default();
        for digest in 0..1_000 {
            views.adopt(digest);
        }
        assert_eq!(views.views.lock().len(), VIEWS_MAX);
        assert!(views.observe(999) && !views.observe(0));
    }
}
