//! [`PeerViews`]: which views other nodes were heard to have, and which of them this node has looked for.
//!
//! Rule W1: who meets a view that it doesn't know looks at its membership first, then judges. A view is looked for once
//! while somebody waits for it, and again from time to time while it goes on being heard. Here is only who wants what; the
//! looking itself is the affair of whoever follows the membership.

use std::{collections::VecDeque, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout},
};

use crate::membership::LOOK_TIME_MAX;

/// How many views are remembered, this node's own and others': far more than there are at once while a membership settles.
const VIEWS_MAX: usize = 64;

/// How long after a look that did not find it a view is looked for again, if it is still heard.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// The views that this node has had, has looked for, or is to look for.
#[derive(Debug)]
pub(crate) struct PeerViews {
    /// The latest at the end.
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
    /// It is, or was, this node's own.
    NotNeeded,
    /// It has not been looked for.
    Pending,
    /// It was looked for then, and not found.
    Done(Instant),
    /// It was looked for, and is to be once more. Nobody waits for that.
    RetryPending,
}

impl Default for PeerViews {
    fn default() -> Self {
        Self { views: Mutex::default(), refresh_requested: Notify::new(), refreshed: watch::Sender::new(()) }
    }
}

impl PeerViews {
    /// This node has this view now.
    pub(crate) fn adopt(&self, digest: u64) {
        remember(&mut self.views.lock(), digest, RefreshState::NotNeeded);
        self.refreshed.send_replace(());
    }

    /// Another node has this view. Whether this node can judge what it asks: it knows the view, or has looked for it.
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

    /// Waits until this node can judge by this view: [`LOOK_TIME_MAX`] at most, and once.
    pub(crate) async fn wait_for_refresh(&self, digest: u64) {
        let mut refreshed = self.refreshed.subscribe();
        if self.observe(digest) {
            return;
        }
        // The sender is a field of this.
        if timeout(LOOK_TIME_MAX, refreshed.wait_for(|()| self.is_refreshed(digest))).await.is_err() {
            self.mark_refreshed(&[digest]);
        }
    }

    fn is_refreshed(&self, digest: u64) -> bool {
        // One that was forgotten meanwhile has had its time.
        !self.views.lock().iter().any(|view| view.digest == digest && view.refresh == RefreshState::Pending)
    }

    /// Waits until views are to be looked for: these.
    pub(crate) async fn next_pending(&self) -> Vec<u64> {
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

    /// These have been looked for.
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
        assert_eq!(views.next_pending().await, [2]);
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
        assert_eq!(views.next_pending().await, [2]);
        views.mark_refreshed(&[2]);
        assert!(views.observe(2));
        assert!(timeout(Duration::ZERO, views.next_pending()).await.is_err());
        advance(REFRESH_INTERVAL).await;
        assert!(views.observe(2));
        assert_eq!(views.next_pending().await, [2]);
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
