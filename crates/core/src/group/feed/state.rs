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

use super::{
    FeedCounters, FollowingReport, NodeFollower,
    following::{FollowedQuery, previous_release},
};
use crate::{
    Error, ErrorKind,
    cluster::{
        CallFailure::{Gone, Refused, Unanswered},
        Cluster,
    },
    group::{cache::LocalCache, invalidation::InvalidationPath, parts::GroupParts},
    message::{FeedStatus, call},
    ports::{
        change_feed::{FeedServer, SILENCE_MAX},
        query_feed::QueryHazard,
    },
};

/// How long a peer has to answer. A silent one counts as not listening.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(1);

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
    /// The feed's latest [blind spot](crate::changes::ChangeFeed::blind_spot).
    pub(super) blind_spot: Mutex<Option<String>>,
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
pub struct FeedState {
    pub(super) cluster: Arc<Cluster>,
    pub(super) cache: Arc<LocalCache>,
    pub(super) invalidations: Arc<InvalidationPath>,
    pub(super) counters: Arc<FeedCounters>,
    /// Set if the group follows its origin's query.
    query: Option<Arc<FollowedQuery>>,
    follower: Mutex<Weak<FollowerState>>,
    is_leaving: AtomicBool,
}

impl FeedState {
    pub(in crate::group) fn new(
        parts: &GroupParts,
        invalidations: &Arc<InvalidationPath>,
        follower: &Arc<NodeFollower>,
    ) -> Self {
        let counters = Arc::default();
        Self {
            cluster: parts.cluster.clone(),
            cache: parts.cache.clone(),
            invalidations: invalidations.clone(),
            query: FollowedQuery::start(parts, follower, &counters),
            counters,
            follower: Mutex::default(),
            is_leaving: AtomicBool::default(),
        }
    }

    pub(in crate::group) fn close(&self) {
        self.query.iter().for_each(FollowedQuery::close);
    }

    fn follower(&self) -> Option<Arc<FollowerState>> {
        self.follower.lock().upgrade()
    }

    /// Returns whether this node is subscribed to the origin's changes, or `None` unless the group follows its query or
    /// [a feed](crate::Group::follow_feed). Two nodes of a healthy cluster are subscribed.
    pub fn is_connected(&self) -> Option<bool> {
        let of_feed = || Some(matches!(*self.follower()?.phase.lock(), FeedPhase::Unvouched | FeedPhase::Current));
        self.query.as_ref().map(|query| query.is_connected()).or_else(of_feed)
    }

    /// Returns why this node can't follow the origin's changes although it should.
    pub fn failure(&self) -> Option<String> {
        let failed = self.follower().filter(|follower| *follower.phase.lock() == FeedPhase::Failed);
        self.query.as_ref().and_then(|query| query.failure()).or_else(|| Some(failed?.error.lock().clone()))
    }

    /// Returns why the feed that this node listens to seems to miss changes.
    pub fn blind_spot(&self) -> Option<String> {
        self.follower().filter(|follower| *follower.phase.lock() == FeedPhase::Current)?.blind_spot.lock().clone()
    }

    /// Returns what is wrong with the tables of the query that this node listens to.
    pub fn hazards(&self) -> Vec<QueryHazard> {
        self.query.as_ref().map(|query| query.hazards()).unwrap_or_default()
    }

    /// Returns `None` unless the group follows its origin's query.
    pub fn following(&self) -> Option<FollowingReport> {
        self.query.as_ref().map(|query| query.report())
    }

    /// Returns `None` unless the group has a feed.
    #[must_use]
    pub fn counters(&self) -> Option<&FeedCounters> {
        self.is_connected().map(|_| &*self.counters)
    }

    pub(in crate::group) async fn sync(&self, timeout: Duration) -> Result<(), Error> {
        let message = "the group does not follow its origin: set follow = true on a PostgreSQL origin";
        self.query.as_ref().ok_or_else(|| Error::new(ErrorKind::Invalid, message))?.sync(timeout).await
    }

    /// Only a node of the previous release names a `query`.
    pub(crate) fn answer(&self, query: Option<u64>) -> FeedStatus {
        if query.is_some() { previous_release::feed_status(self.query.as_ref().map(|it| it.id)) } else { self.status() }
    }

    fn status(&self) -> FeedStatus {
        let Some(follower) = self.follower() else { return FeedStatus::default() };
        let phase = *follower.phase.lock();
        let server = follower.former_server.lock().or_else(|| follower.server.lock().get());
        let is_current = phase == FeedPhase::Current;
        FeedStatus {
            is_candidate: phase != FeedPhase::Failed && !self.is_leaving.load(Relaxed),
            lag: is_current.then(|| follower.lag(&self.invalidations)),
            server: server.filter(|_| is_current),
            ..FeedStatus::default()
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

    /// Makes another node listen in place of this one, and waits until the group no longer depends on this one to
    /// vouch.
    pub async fn hand_over(&self) {
        self.is_leaving.store(true, Relaxed);
        if let Some(query) = &self.query {
            query.hand_over().await;
        }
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
        self.cluster.ask(&peer, call::feed(self.cache.name().clone()), CALL_TIMEOUT).await.unwrap_or_default()
    }
}
