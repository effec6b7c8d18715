//! Keeps the lease with which a group that follows its query may serve from the cache (T8).
//!
//! Every node asks a listener regularly up to which time it is current. It does not rely on being told of a failure,
//! because a listener that has crashed, hangs or has another query tells nobody.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures_util::{
    StreamExt,
    future::{AbortHandle, abortable},
    stream::BoxStream,
};
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use super::{
    Feed, FeedFollower, FeedState, POLL_INTERVAL,
    confirmations::{Confirmations, FOLLOW_LEASE},
    state::{CALL_TIMEOUT, FollowerState},
};
use crate::{
    LoadError, Moment,
    cluster::CallFailure::Unanswered,
    group::{invalidation::InvalidationCourier, marks::GroupMarks, origin_calls::OriginCalls, parts::GroupParts},
    message::{FeedStatus, call},
    ports::{
        change_feed::FeedServer,
        query_feed::{FeedEvent, QuerySubscription},
    },
};

/// The first pause between two polls of a node without a lease. It doubles up to [`POLL_INTERVAL`].
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// A node looks for another listener once the confirmations of its present one are this old.
const AGE_MAX_FOR_LOYALTY: Duration = Duration::from_secs(2);

/// A group's part in following the query of its origin.
pub(super) struct FollowedQuery {
    /// The hash of the loader's definition.
    pub(super) id: u64,
    pub(super) database: Arc<str>,
    /// Empty unless this node listens.
    pub(super) confirmations: Confirmations,
    /// Notified when a listener is known to be current, so that a node without a lease asks at once.
    pub(super) poll_now: Notify,
    origin: Arc<OriginCalls>,
    marks: Arc<GroupMarks>,
    hasten: Mutex<Arc<Notify>>,
    task: Mutex<Option<AbortHandle>>,
}

/// A listener's word that this node is current.
#[derive(Clone)]
struct Confirmation {
    listener: Arc<str>,
    server: u64,
    as_of: Moment,
}

impl FollowedQuery {
    pub(super) fn of(parts: &GroupParts, courier: &Arc<InvalidationCourier>) -> Option<Self> {
        Some(Self {
            database: parts.origin.query_feed()?.database().into(),
            id: parts.origin.definition_id().unwrap_or_default(),
            confirmations: Confirmations::new(courier.clone()),
            poll_now: Notify::new(),
            origin: parts.origin.clone(),
            marks: parts.marks.clone(),
            hasten: Mutex::default(),
            task: Mutex::default(),
        })
    }

    /// This has no timeout, because the database makes a new subscriber wait for the transactions that are open.
    pub(super) async fn subscribe(
        &self,
        follower: &FollowerState,
    ) -> Result<BoxStream<'static, Result<FeedEvent, LoadError>>, LoadError> {
        self.confirmations.clear();
        let feed = self.origin.query_feed().ok_or("the origin is no longer followed")?;
        // Only a node that can reach the database may make others stand back.
        feed.check().await?;
        follower.is_subscribing.store(true, Relaxed);
        let QuerySubscription { events, server, hasten } = feed.subscribe().await?;
        *follower.server.lock() = FeedServer::with_hash(server);
        *self.hasten.lock() = hasten;
        Ok(events)
    }

    pub(super) fn obstacle(&self) -> Option<String> {
        self.origin.query_feed()?.obstacle()
    }

    /// Asks the feed to say without delay up to which time it is current.
    pub(super) fn hasten(&self) {
        self.hasten.lock().notify_one();
    }
}

impl FeedState {
    /// Starts to follow the origin's query, if it has a feed. That goes on until [`close`](Self::close).
    pub(in crate::group) fn start(self: &Arc<Self>) {
        let Some(query) = &self.query else { return };
        let state = Arc::default();
        self.register(&state);
        let this = self.clone();
        let (task, handle) = abortable(async move { this.follow_query(state).await });
        *query.task.lock() = Some(handle);
        self.cluster.runtime().spawn(async move { task.await.unwrap_or_default() });
    }

    pub(in crate::group) fn close(&self) {
        if let Some(task) = self.query.as_ref().and_then(|query| query.task.lock().take()) {
            task.abort();
        }
    }

    async fn follow_query(&self, state: Arc<FollowerState>) {
        let Some(query) = &self.query else { return };
        let listening = async {
            // A node that does not know the members yet would find nobody to vouch for it, and empty the group.
            while !self.is_member(query) {
                sleep(POLL_INTERVAL_MIN).await;
            }
            FeedFollower { shared: self, feed: Feed::Query(query), state, is_further: false }.follow().await
        };
        tokio::select! {
            biased;
            () = self.keep_lease(query) => self.cache.follow_lease().revoke(),
            never = listening => match never {},
        }
    }

    fn is_member(&self, query: &FollowedQuery) -> bool {
        query.marks.is_synced() && self.cluster.view().me().is_some() && self.cluster.has_quorum()
    }

    /// Runs until the node has stopped.
    async fn keep_lease(&self, query: &FollowedQuery) {
        let mut last: Option<Confirmation> = None;
        let mut pause = POLL_INTERVAL_MIN;
        while !self.cluster.contact().has_ended() {
            if query.marks.is_synced()
                && let Some(confirmation) = self.find_confirmation(last.as_ref()).await
                && self.accept(query, &confirmation, last.as_ref()).await
            {
                last = Some(confirmation);
            }
            pause = if self.cache.is_bypassed() { (pause * 2).min(POLL_INTERVAL) } else { POLL_INTERVAL };
            let _is_asked = timeout(pause, query.poll_now.notified()).await;
        }
    }

    /// Returns whether the confirmation has extended the lease.
    async fn accept(&self, query: &FollowedQuery, confirmation: &Confirmation, last: Option<&Confirmation>) -> bool {
        if let Some(feed) = query.origin.query_feed() {
            feed.cache_only_from(confirmation.server);
        }
        // This node may have cached rows of the former server since the new listener has invalidated the group.
        if last.is_some_and(|last| last.server != confirmation.server) {
            self.cache.follow_lease().revoke();
            if !self.drop_own_entries("the origin has another server, or has restarted").await {
                return false;
            }
        }
        self.cache.follow_lease().extend_to(confirmation.as_of + FOLLOW_LEASE);
        true
    }

    /// Asks the last listener, and all members unless that has a recent confirmation. Ends the lease at once if they
    /// all say that nobody listens.
    async fn find_confirmation(&self, last: Option<&Confirmation>) -> Option<Confirmation> {
        let own_name = self.cluster.name();
        let asked_at = self.cache.now();
        let confirmation_of = |listener: &Arc<str>, status: FeedStatus| {
            let as_of = asked_at.before(status.confirmed?);
            Some(Confirmation { listener: listener.clone(), server: status.server?, as_of })
        };
        let is_recent = |it: &Confirmation| asked_at.since(it.as_of) < AGE_MAX_FOR_LOYALTY;
        if let Some(Confirmation { listener, .. }) = last {
            let status =
                if listener == own_name { self.status_for(own_name) } else { self.peer_status(listener.clone()).await };
            if let Some(confirmation) = confirmation_of(listener, status).filter(is_recent) {
                return Some(confirmation);
            }
        }
        let own_status = self.status_for(own_name);
        let mut best = confirmation_of(own_name, own_status);
        let mut may_have_listener = own_status.lag.is_some();
        let call = call::feed(self.cache.name().clone(), self.query_id());
        let mut replies = self.cluster.ask_all(self.cluster.view().peer_names(), call, CALL_TIMEOUT);
        while !best.as_ref().is_some_and(is_recent)
            && let Some((peer, reply)) = replies.next().await
        {
            may_have_listener |= matches!(reply, Err(Unanswered(_)));
            if let Some(status) = reply.ok().filter(|status| status.query == self.query_id()) {
                may_have_listener |= status.lag.is_some();
                best = best.into_iter().chain(confirmation_of(&peer, status)).max_by_key(|it| it.as_of);
            }
        }
        if !may_have_listener {
            self.cache.follow_lease().revoke();
        }
        best
    }
}
