//! Chooses the nodes that listen to a change feed, so that no change is missed when the listeners change (T3).
//!
//! The members are ranked by a hash of their names, and the first two that are able to listen subscribe. Both
//! invalidate every change, because a duplicate costs at most a load, whereas a missed change leaves a stale value.
//!
//! A node that subscribes knows nothing of earlier changes, so it needs a peer to *vouch* for them. That peer must have
//! missed no change, and have invalidated all changes up to the subscription. If there is no such peer, the node
//! invalidates the whole group. A node that reaches no peer at all is probably cut off from listeners that have missed
//! nothing, so it drops only its own entries and keeps asking.
//!
//! A peer that listens to another server shows that the origin has moved. The new listener then invalidates the group at
//! once, and again when no node loads from the former server any more.
//!
//! A group that follows its [query](crate::ports::query_feed) has stricter guarantees, and its own module, `following/`.

mod backoff;
mod counters;
mod following;
mod state;

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, future::join_all};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

pub(crate) use self::following::NodeFollower;
use self::{
    backoff::FeedBackoff,
    state::{BEAT_INTERVAL, FeedPhase, FollowerState, REJOIN_TIME},
};
pub use self::{
    counters::FeedCounters,
    following::{FollowingReport, previous_release::LOOSE_TAGS_MARKER},
    state::FeedState,
};
use crate::{
    LoadError,
    message::FeedStatus,
    placement::Slot,
    ports::change_feed::{ChangeFeed, Changed, Changes, MOVE_TIME_MAX},
    support::{Rule, is_enabled},
};

/// How many nodes listen. One may fail without a gap.
const LISTENERS: usize = 2;

/// How often a node asks its peers about the feed.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The timeout for subscribing to the feed.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a new listener asks again if only some peers answer. After a cut, the links return one by one.
const RECONNECT_TIME: Duration = Duration::from_secs(1);

struct FeedFollower<'a> {
    shared: &'a FeedState,
    feed: Arc<dyn ChangeFeed>,
    state: Arc<FollowerState>,
    /// Whether the group follows another feed already. Peers report only on that one, so this node always listens.
    is_further: bool,
}

impl FeedState {
    pub(super) async fn follow(&self, feed: Arc<dyn ChangeFeed>) -> ! {
        let state = Arc::default();
        let is_further = !self.register(&state);
        FeedFollower { shared: self, feed, state, is_further }.follow().await
    }
}

impl FeedFollower<'_> {
    async fn follow(&self) -> ! {
        let mut backoff = FeedBackoff::default();
        loop {
            while self.is_outranked_by(|peer| peer.is_candidate).await {
                *self.state.phase.lock() = FeedPhase::Idle;
                sleep(POLL_INTERVAL).await;
            }
            let started = Instant::now();
            let result = self.listen().await;
            *self.state.phase.lock() = if result.is_ok() { FeedPhase::Idle } else { FeedPhase::Failed };
            if let Err(error) = result {
                let error = error.to_string();
                self.state.error.lock().clone_from(&error);
                let pause = backoff.after_failure(self.shared.cache.name(), started, error);
                sleep(self.shared.cluster.jittered(pause)).await;
            }
        }
    }

    /// Returns whether [`LISTENERS`] of the peers that rank before this node have a status that `counts`.
    async fn is_outranked_by(&self, counts: fn(FeedStatus) -> bool) -> bool {
        let cluster = &self.shared.cluster;
        let rank = |name: &Arc<str>| (Slot::of(self.shared.cache.name(), name.as_bytes()), name.clone());
        let mut ahead: Vec<_> = cluster
            .view()
            .peers()
            .map(|peer| rank(&peer.member().name))
            .filter(|peer| *peer < rank(cluster.name()))
            .collect();
        if self.is_further || ahead.len() < LISTENERS {
            return false;
        }
        ahead.sort_unstable();
        let mut found = 0;
        for peers in ahead.chunks(LISTENERS) {
            let statuses = join_all(peers.iter().map(|(_, peer)| self.shared.peer_status(peer.clone()))).await;
            found += statuses.into_iter().filter(|status| counts(*status)).count();
            if found >= LISTENERS {
                return true;
            }
        }
        false
    }

    async fn subscribe(&self) -> Result<Changes, LoadError> {
        let Ok(listening) = timeout(SUBSCRIBE_TIMEOUT, self.feed.listen_at_server()).await else {
            return Err(format!("the origin did not answer within {SUBSCRIBE_TIMEOUT:?}").into());
        };
        let (changes, server) = listening?;
        *self.state.server.lock() = server;
        Ok(changes)
    }

    /// `count` is the number of notifications that `changed` stands for.
    fn apply(&self, count: u64, changed: Changed) {
        self.shared.counters.count(count, std::slice::from_ref(&changed), None);
        self.shared.invalidations.queue_change(changed);
    }

    fn invalidate_group(&self) {
        self.apply(0, Changed::Everything);
    }

    /// Follows the feed until it fails or other nodes have taken over.
    async fn listen(&self) -> Result<(), LoadError> {
        let mut changes = self.subscribe().await?;
        let since = Instant::now();
        tracing::info!(group = %self.shared.cache.name(), "this node now follows the origin's change feed for the cluster");
        *self.state.phase.lock() = FeedPhase::Unvouched;
        self.state.beats.lock().clear();
        let replaced = async {
            let has_moved = !self.is_further && self.learn_of_move().await;
            if self.is_further || has_moved || !self.is_vouched_for(since).await {
                self.invalidate_group();
            }
            *self.state.phase.lock() = FeedPhase::Current;
            while !self.is_outranked_by(|peer| peer.is_candidate && peer.lag.is_some()).await {
                if since.elapsed() >= MOVE_TIME_MAX && self.state.former_server.lock().take().is_some() {
                    self.invalidate_group();
                }
                *self.state.blind_spot.lock() = self.feed.blind_spot();
                sleep(POLL_INTERVAL).await;
            }
            *self.state.former_server.lock() = None;
        };
        let (mut replaced, mut beats) = (std::pin::pin!(replaced), interval(BEAT_INTERVAL));
        beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                () = &mut replaced => return Ok(()),
                changed = changes.next() => self.apply(1, changed.ok_or("the origin has closed the connection")??),
                // Only once all changes that have arrived are queued.
                _ = beats.tick() => self.state.beat(),
            }
        }
    }

    /// Returns whether a peer listens to another server than this node, or knows of a move that is not complete.
    async fn learn_of_move(&self) -> bool {
        let Some(own) = self.state.server.lock().get() else { return false };
        let round = self.shared.ask_peers().await;
        let other = round.statuses.iter().filter_map(|peer| peer.server).find(|server| *server != own);
        let mut former = self.state.former_server.lock();
        *former = former.or(other);
        former.is_some()
    }

    /// Waits until a peer has invalidated all changes before `since`. Returns `false` if none is going to.
    async fn is_vouched_for(&self, since: Instant) -> bool {
        // A round can miss the moment in which one peer takes over from another.
        let mut may_ask_again = false;
        let mut patience = RECONNECT_TIME;
        let mut has_dropped_entries = false;
        loop {
            let listened = since.elapsed();
            let round = self.shared.ask_peers().await;
            let lag = round.statuses.iter().filter_map(|peer| peer.lag).min();
            let may_lack_listener =
                lag.is_none() && round.lacks_members && self.shared.cache.has_origin() && is_enabled(Rule::T3Alone);
            if may_lack_listener && !has_dropped_entries {
                if !self.shared.cache.drop_all_entries("it can't reach the feed's listeners").await {
                    return false;
                }
                has_dropped_entries = true;
            }
            if !round.is_in_touch {
                patience = since.elapsed() + REJOIN_TIME;
            }
            match lag {
                Some(lag) if lag <= listened => return true,
                None if may_lack_listener && listened < patience => may_ask_again = false,
                None if !may_ask_again => return false,
                lag => may_ask_again = lag.is_some(),
            }
            sleep(BEAT_INTERVAL).await;
        }
    }
}
