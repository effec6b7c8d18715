//! [`FollowedQuery`]: a group's part in following the query of its origin. It subscribes while it is told to listen.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::{
    NodeFollower, OwnedTask,
    lease::{Confirmation, QueryLease},
};
use crate::{
    LoadError,
    group::{
        cache::LocalCache,
        feed::{FeedCounters, backoff::FeedBackoff},
        marks::GroupMarks,
        origin_calls::OriginCalls,
        parts::GroupParts,
    },
    placement::Slot,
    ports::{
        change_feed::Changed,
        query_feed::{FeedEvent, FeedProgress, QueryHazard, QueryStream, QuerySubscription},
    },
    store::{Mark, Tag},
};

pub(in crate::group) struct FollowedQuery {
    pub(super) follower: Arc<NodeFollower>,
    /// The hash of the loader's definition.
    pub(in crate::group) id: u64,
    pub(super) database: Arc<str>,
    /// The same for all groups of the database, and different on each node.
    pub(super) rank: u32,
    pub(super) cache: Arc<LocalCache>,
    pub(super) marks: Arc<GroupMarks>,
    pub(super) lease: QueryLease,
    pub(super) should_listen: watch::Sender<bool>,
    pub(super) is_leaving: AtomicBool,
    origin: Arc<OriginCalls>,
    pub(super) counters: Arc<FeedCounters>,
    attempt: Mutex<ListenAttempt>,
    task: Mutex<Option<OwnedTask>>,
}

#[derive(Clone, Default)]
pub(super) struct ListenAttempt {
    /// Why the last attempt has failed.
    error: Option<Arc<str>>,
    /// Whether the present one has passed the feed's check.
    is_subscribing: bool,
    pub(super) subscription: Option<Arc<LiveSubscription>>,
}

pub(super) struct LiveSubscription {
    pub(super) stream: Arc<dyn QueryStream>,
    pub(super) since: Instant,
    pub(super) state: Mutex<SubscriptionState>,
    hazards: Arc<Mutex<Vec<QueryHazard>>>,
}

#[derive(Default)]
pub(super) struct SubscriptionState {
    /// The members that a decoder has last named as up to date, once it has reported all commits before `since`.
    pub(super) vouched_for: Option<Arc<[Arc<str>]>>,
    /// The position up to which those members have all commits.
    pub(super) skipped_to: u64,
    /// Set once this node decodes, and knows that no earlier commit has been missed.
    pub(super) confirms_since: Option<Instant>,
    /// The [server](QueryStream::server) for which it has last confirmed.
    confirmed_server: u64,
    /// The time of the last [`FeedEvent::Current`].
    pub(super) as_of: Option<Instant>,
}

/// How a node stands with the query that its group follows.
#[derive(Clone, Copy, Debug)]
pub struct FollowingReport {
    /// Whether the node serves from its cache.
    pub is_followed: bool,
    /// Whether the node listens, and could do so alone.
    pub is_listener: bool,
    /// Whether it is the listener that reads the changes.
    pub is_decoder: bool,
    /// The node is known to have applied all commits that are older than this.
    pub lag: Option<Duration>,
}

impl ListenAttempt {
    /// Only a node that can reach the database may make others stand back.
    pub(super) const fn has_failed(&self) -> bool {
        self.error.is_some() && !self.is_subscribing
    }
}

impl LiveSubscription {
    /// Returns how far this node is current, if it may confirm that to others.
    pub(super) fn progress(&self) -> Option<FeedProgress> {
        let state = self.state.lock();
        state.confirms_since?;
        Some(FeedProgress { as_of: state.as_of?, position: self.stream.position() })
    }
}

impl FollowedQuery {
    /// Follows the origin's query, if it has a feed, until [`close`](Self::close).
    pub(in crate::group) fn start(
        parts: &GroupParts,
        follower: &Arc<NodeFollower>,
        counters: &Arc<FeedCounters>,
    ) -> Option<Arc<Self>> {
        let database: Arc<str> = parts.origin.query_feed()?.database().into();
        let query = Arc::new(Self {
            follower: follower.clone(),
            id: parts.origin.definition_id().unwrap_or_default(),
            rank: Slot::of(&database, parts.cluster.name().as_bytes()).number().into(),
            database,
            cache: parts.cache.clone(),
            marks: parts.marks.clone(),
            lease: QueryLease::new(parts),
            should_listen: watch::Sender::new(false),
            is_leaving: AtomicBool::default(),
            origin: parts.origin.clone(),
            counters: counters.clone(),
            attempt: Mutex::default(),
            task: Mutex::default(),
        });
        *query.task.lock() = Some(follower.spawn(query.clone().run()));
        follower.add(&query);
        Some(query)
    }

    pub(in crate::group) fn close(self: &Arc<Self>) {
        if self.task.lock().take().is_some() {
            self.end_attempt(None);
            self.follower.remove(self);
            self.lease.revoke();
        }
    }

    pub(super) fn group(&self) -> &Arc<str> {
        self.cache.name()
    }

    pub(super) fn attempt(&self) -> ListenAttempt {
        self.attempt.lock().clone()
    }

    pub(super) fn subscription(&self) -> Option<Arc<LiveSubscription>> {
        self.attempt.lock().subscription.clone()
    }

    async fn run(self: Arc<Self>) {
        let catching_up = async {
            loop {
                if self.lease.catch_up().await {
                    self.follower.ask_now.notify_one();
                }
            }
        };
        let listening = async {
            let mut should_listen = self.should_listen.subscribe();
            while should_listen.wait_for(|should| *should).await.is_ok() {
                tokio::select! {
                    biased;
                    _ = should_listen.wait_for(|should| !should) => {}
                    never = self.keep_listening() => match never {},
                }
                self.end_attempt(None);
            }
        };
        tokio::join!(catching_up, listening);
    }

    async fn keep_listening(self: &Arc<Self>) -> ! {
        let mut backoff = FeedBackoff::default();
        loop {
            let started = Instant::now();
            let Err(error) = self.listen().await;
            let error = error.to_string();
            self.end_attempt(Some(&error));
            sleep(self.follower.cluster.jittered(backoff.after_failure(self.group(), started, error))).await;
        }
    }

    /// This has no timeout, because the database makes its first subscriber wait for the transactions that are open.
    async fn listen(self: &Arc<Self>) -> Result<!, LoadError> {
        let feed = self.origin.query_feed().ok_or("the origin is no longer followed")?;
        feed.check().await?;
        self.attempt.lock().is_subscribing = true;
        // The stream may still call the sink after the subscription has ended, and must not confirm for a later one.
        let (live, hazards) = (Arc::new(OnceLock::new()), Arc::<Mutex<_>>::default());
        let sink = {
            let (query, live, hazards) = (Arc::downgrade(self), live.clone(), hazards.clone());
            move |event| match (event, query.upgrade()) {
                (FeedEvent::Hazards(found), _) => *hazards.lock() = found,
                (event, Some(query)) => query.take_in(event, live.get().and_then(std::sync::Weak::upgrade)),
                (_, None) => {}
            }
        };
        let QuerySubscription { stream, end } = feed.subscribe(Arc::new(sink)).await?;
        let subscription =
            Arc::new(LiveSubscription { stream, since: Instant::now(), state: Mutex::default(), hazards });
        live.get_or_init(|| Arc::downgrade(&subscription));
        *self.attempt.lock() = ListenAttempt { subscription: Some(subscription), ..ListenAttempt::default() };
        self.follower.ask_now.notify_one();
        Err(end.await)
    }

    fn end_attempt(&self, error: Option<&str>) {
        let ended = ListenAttempt { error: error.map(Arc::from), ..ListenAttempt::default() };
        let mut log = self.follower.log.lock();
        let Some(subscription) = std::mem::replace(&mut *self.attempt.lock(), ended).subscription else { return };
        subscription.state.lock().confirms_since = None;
        log.end_confirming(self.group());
        self.follower.ask_now.notify_one();
        self.follower.progress.notify_waiters();
    }

    pub(super) fn accept(&self, confirmation: Confirmation) {
        if !self.follower.is_outnumbered.load(Relaxed) {
            self.lease.accept(confirmation);
        }
    }

    fn take_in(&self, event: FeedEvent, subscription: Option<Arc<LiveSubscription>>) {
        match (event, subscription) {
            (FeedEvent::Changes { count, scopes, table }, subscription) => {
                self.counters.count(count, &scopes, table.clone());
                let marks = Vec::from_iter(scopes.iter().map(to_mark));
                self.follower.publish(self, &marks, table, subscription.and_then(|it| it.progress()));
            }
            (FeedEvent::Current(as_of), Some(subscription)) => {
                self.announce_new_server(&subscription);
                subscription.state.lock().as_of = Some(as_of);
                if subscription.progress().is_some() {
                    let (decoder, server) = (self.follower.cluster.name().clone(), subscription.stream.server());
                    self.accept(Confirmation { decoder, server, as_of: self.cache.now().before(as_of.elapsed()) });
                    self.follower.progress.notify_waiters();
                }
            }
            (FeedEvent::Current(_) | FeedEvent::Hazards(_), _) => {}
        }
    }

    /// Gives every member a gap if the server's ID has changed, so that none caches under the former after a `sync`.
    fn announce_new_server(&self, subscription: &LiveSubscription) {
        let (mut log, server) = (self.follower.log.lock(), subscription.stream.server());
        let mut state = subscription.state.lock();
        if state.confirms_since.is_some() && std::mem::replace(&mut state.confirmed_server, server) != server {
            log.begin_confirming(self.group(), |_| false);
            self.follower.has_reports.notify_one();
        }
    }

    /// Makes this node confirm the query to the members. Unless a decoder has vouched for the commits before the
    /// subscription, the group is invalidated first.
    pub(super) fn begin_confirming(&self, subscription: &Arc<LiveSubscription>) {
        let vouched_for = subscription.state.lock().vouched_for.clone();
        self.follower.update_members();
        if vouched_for.is_none() {
            self.take_in(FeedEvent::Changes { count: 0, scopes: vec![Changed::Everything], table: None }, None);
        }
        let mut log = self.follower.log.lock();
        if self.subscription().is_some_and(|present| Arc::ptr_eq(&present, subscription)) {
            log.begin_confirming(self.group(), |member| vouched_for.as_ref().is_none_or(|it| it.contains(member)));
            let mut state = subscription.state.lock();
            (state.confirms_since, state.confirmed_server) = (Some(Instant::now()), subscription.stream.server());
            tracing::info!(group = %self.group(), "this node now follows the origin's changes for the cluster");
        }
        self.follower.has_reports.notify_one();
        subscription.stream.hasten();
    }
}

/// What the metrics and the console show.
impl FollowedQuery {
    pub(in crate::group) fn report(&self) -> FollowingReport {
        let (is_decoder, is_vouched_for) = self.subscription().map_or((false, false), |subscription| {
            let state = subscription.state.lock();
            (state.confirms_since.is_some(), state.vouched_for.is_some())
        });
        let is_listener = is_decoder || is_vouched_for;
        FollowingReport { is_followed: !self.cache.is_bypassed(), is_listener, is_decoder, lag: self.lease.lag() }
    }

    pub(in crate::group) fn is_connected(&self) -> bool {
        self.subscription().is_some()
    }

    pub(in crate::group) fn failure(&self) -> Option<String> {
        if self.follower.is_outnumbered.load(Relaxed) {
            return Some("this node can't reach most members: repair the network, or remove them from the list".into());
        }
        let ListenAttempt { error, is_subscribing, .. } = self.attempt();
        let obstacle = self.origin.query_feed().filter(|_| is_subscribing).and_then(|feed| feed.obstacle());
        obstacle.or_else(|| error.as_deref().map(str::to_owned))
    }

    pub(in crate::group) fn hazards(&self) -> Vec<QueryHazard> {
        self.subscription().map(|subscription| subscription.hazards.lock().clone()).unwrap_or_default()
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.is_leaving.load(Relaxed)
    }
}

/// The keys of a followed group are tags too. Unlike keys, tags share messages.
fn to_mark(changed: &Changed) -> Mark {
    match changed {
        Changed::Key(key) => Mark::Tag(Tag::of(key.as_bytes())),
        Changed::Tag(name) => Mark::Tag(Tag::of(name)),
        Changed::Everything => Mark::All,
    }
}
