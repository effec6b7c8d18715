//! [`FeedState`]: this node's status as a listener to a group's change feed, as reported to peers and metrics.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::StreamExt;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::{
    cluster::{
        CallFailure::{Gone, Refused, Unanswered},
        Cluster,
    },
    group::{cache::LocalCache, invalidation::InvalidationPath, parts::GroupParts},
    message::{FeedStatus, call},
    ports::change_feed::{FeedServer, SILENCE_MAX},
};

/// How long a peer has to answer. A silent one counts as not listening.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a listener notes that it is running.
pub(super) const BEAT_INTERVAL: Duration = Duration::from_millis(250);

/// The number of beats that span [`SILENCE_MAX`].
const BEATS: usize = (SILENCE_MAX.as_millis() / BEAT_INTERVAL.as_millis()) as usize + 1;

/// How long a node that was cut off needs to list and reach all members again, once it has reached the first.
pub(super) const REJOIN_TIME: Duration = Duration::from_secs(5);

/// What the peers have said about the feed.
pub(super) struct FeedRound {
    pub(super) statuses: Vec<FeedStatus>,
    /// Whether a member that may be running has not answered, or has left the view.
    pub(super) lacks_members: bool,
    /// Whether any peer has answered.
    pub(super) is_in_touch: bool,
}

#[derive(Default)]
pub(super) struct FollowerState {
    pub(super) phase: Mutex<FeedPhase>,
    /// Why the last subscription failed.
    pub(super) error: Mutex<String>,
    /// The last beats of the present subscription. Counting them leaves out any time for which the process was paused.
    pub(super) beats: Mutex<VecDeque<Instant>>,
    pub(super) server: Mutex<FeedServer>,
    /// The server of an earlier listener, if the origin has moved since and some node may still load from there.
    pub(super) former_server: Mutex<Option<u64>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum FeedPhase {
    #[default]
    Idle,
    /// The last subscription failed.
    Failed,
    /// Subscribed, but earlier changes may not have been invalidated.
    Unvouched,
    Current,
}

impl FollowerState {
    pub(super) fn beat(&self) {
        let mut beats = self.beats.lock();
        if beats.len() == BEATS {
            beats.pop_front();
        }
        beats.push_back(Instant::now());
    }

    fn lag(&self, invalidations: &InvalidationPath) -> Duration {
        let beats = self.beats.lock();
        // A connection that had died by then would have reported it.
        let Some(alive_at) = beats.front().filter(|_| beats.len() == BEATS) else { return Duration::MAX };
        alive_at.elapsed() + invalidations.courier.stats().age
    }
}

/// Refers to the group's follower for as long as that runs.
pub(crate) struct FeedState {
    pub(super) cluster: Arc<Cluster>,
    pub(super) cache: Arc<LocalCache>,
    pub(super) invalidations: Arc<InvalidationPath>,
    follower: Mutex<Weak<FollowerState>>,
    is_leaving: AtomicBool,
}

impl FeedState {
    pub(in crate::group) fn new(parts: &GroupParts, invalidations: &Arc<InvalidationPath>) -> Self {
        Self {
            cluster: parts.cluster.clone(),
            cache: parts.cache.clone(),
            invalidations: invalidations.clone(),
            follower: Mutex::default(),
            is_leaving: AtomicBool::default(),
        }
    }

    fn follower(&self) -> Option<Arc<FollowerState>> {
        self.follower.lock().upgrade()
    }

    pub(crate) fn is_connected(&self) -> Option<bool> {
        Some(matches!(*self.follower()?.phase.lock(), FeedPhase::Unvouched | FeedPhase::Current))
    }

    pub(crate) fn failure(&self) -> Option<String> {
        let follower = self.follower().filter(|follower| *follower.phase.lock() == FeedPhase::Failed)?;
        Some(follower.error.lock().clone())
    }

    pub(crate) fn status(&self) -> FeedStatus {
        let Some(follower) = self.follower() else { return FeedStatus::default() };
        let phase = *follower.phase.lock();
        let server = follower.former_server.lock().or_else(|| follower.server.lock().get());
        FeedStatus {
            is_candidate: phase != FeedPhase::Failed && !self.is_leaving.load(Relaxed),
            lag: (phase == FeedPhase::Current).then(|| follower.lag(&self.invalidations)),
            server: server.filter(|_| phase == FeedPhase::Current),
        }
    }

    /// Makes `follower` the one that peers and metrics see. Returns `false` if another is running.
    pub(super) fn register(&self, follower: &Arc<FollowerState>) -> bool {
        let mut first = self.follower.lock();
        let is_first = first.strong_count() == 0;
        if is_first {
            *first = Arc::downgrade(follower);
        }
        is_first
    }

    pub(in crate::group) async fn hand_over(&self) {
        self.is_leaving.store(true, Relaxed);
        while self.status().lag.is_some() {
            let successors: Vec<_> =
                self.ask_peers().await.statuses.into_iter().filter(|peer| peer.is_candidate).collect();
            if successors.is_empty() || successors.iter().any(|peer| peer.lag.is_some()) {
                return;
            }
            sleep(BEAT_INTERVAL).await;
        }
    }

    pub(super) async fn ask_peers(&self) -> FeedRound {
        let mut round =
            FeedRound { statuses: Vec::new(), lacks_members: self.cluster.misses_member(), is_in_touch: false };
        let call = call::feed(self.cache.name().clone());
        let mut replies = self.cluster.ask_all(self.cluster.view().peer_names(), call, CALL_TIMEOUT);
        while let Some((_, reply)) = replies.next().await {
            match reply {
                Ok(status) => round.statuses.push(status),
                Err(Refused(_)) => {}
                Err(Gone(_)) => continue,
                Err(Unanswered(_)) => {
                    round.lacks_members = true;
                    continue;
                }
            }
            round.is_in_touch = true;
        }
        // A member may have left during the round.
        round.lacks_members |= self.cluster.misses_member();
        round
    }

    pub(super) async fn peer_status(&self, peer: Arc<str>) -> FeedStatus {
        let call = call::feed(self.cache.name().clone());
        self.cluster.ask(&peer, call, CALL_TIMEOUT).await.unwrap_or_default()
    }
}
