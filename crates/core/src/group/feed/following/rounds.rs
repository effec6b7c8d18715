//! Asks the peers about this node's queries, and draws the conclusions: leases, and this node's own role (T8, T9).
//!
//! Most nodes ask only the listeners, so the number of calls grows with the size of the cluster, and not with its square.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::time::{Instant, sleep, sleep_until};

use super::{
    CALL_TIMEOUT, FollowedQuery, NodeFollower,
    answers::DatabaseRoles,
    election::Contender,
    lease::Confirmation,
    peers::{Census, PeerWord},
    query::LiveSubscription,
};
use crate::{
    cluster::CallFailure,
    message::{FollowAnswer, FollowQuestion, ListenerRole, QueryStatus, call},
    ports::query_feed::FeedProgress,
    support::{Rule, is_enabled},
};

/// How often a node asks a peer.
const ASK_INTERVAL: Duration = Duration::from_millis(500);

/// How often the standby asks the decoder. It holds a snapshot of the database until it hears that it needs it no more.
const STANDBY_INTERVAL: Duration = Duration::from_millis(70);

/// The first pause between the questions of a node that lacks a lease. It doubles up to [`ASK_INTERVAL`].
const ASK_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// Whom a node has to ask next.
#[derive(Default)]
struct Curiosity {
    asks_all: bool,
    is_standby: bool,
    lacks_lease: bool,
}

/// What a node knows about one of its queries when it chooses its role.
struct QueryOutlook<'round> {
    query: &'round Arc<FollowedQuery>,
    subscription: Option<Arc<LiveSubscription>>,
    census: Census,
    own: Contender<'round>,
    announced: ListenerRole,
}

impl QueryOutlook<'_> {
    fn is_needed(&self) -> bool {
        if self.subscription.as_ref().is_some_and(|it| it.stream.is_decoding()) {
            return !self.census.replaces_decoder(Contender { role: self.announced, ..self.own });
        }
        // A node that has failed keeps trying, with its backoff, until others have succeeded.
        if self.query.attempt().has_failed() {
            !self.census.has_all_listeners()
        } else {
            self.census.needs_listener(self.own)
        }
    }

    /// Returns the subscription if it does not confirm yet, with whether a decoder has vouched for it.
    fn waiting_subscription(&self) -> Option<(&Arc<LiveSubscription>, bool)> {
        let subscription = self.subscription.as_ref()?;
        let state = subscription.state.lock();
        state.confirms_since.is_none().then(|| (subscription, state.vouched_for.is_some()))
    }
}

impl NodeFollower {
    /// Runs until the node has stopped.
    pub(super) async fn run_rounds(self: Arc<Self>) {
        let mut view_changes = self.cluster.failover.view_changes.subscribe();
        let (mut questions, mut asked) = (FuturesUnordered::new(), BTreeSet::new());
        let mut prompted_at = Instant::now();
        while !self.cluster.contact().has_ended() {
            let (queries, members) = (self.all_queries(), self.cluster.view().peer_names());
            let curiosity = self.choose_roles(&queries, &members);
            let groups: Arc<[_]> = queries.iter().map(|query| query.group().clone()).collect();
            let mut wake_at = Instant::now() + ASK_INTERVAL;
            if curiosity.lacks_lease {
                wake_at = wake_at.min(Instant::now() + prompted_at.elapsed().max(ASK_INTERVAL_MIN));
            }
            for (peer, due_at) in self.schedule(&members, &curiosity, prompted_at) {
                if due_at > Instant::now() {
                    wake_at = wake_at.min(due_at);
                } else if asked.insert(peer.clone()) {
                    questions.push(self.ask(peer, groups.clone()));
                }
            }
            tokio::select! {
                biased;
                Some(peer) = questions.next() => drop(asked.remove(&peer)),
                () = self.ask_now.notified() => prompted_at = Instant::now(),
                Ok(()) = view_changes.changed() => prompted_at = Instant::now(),
                () = sleep_until(wake_at) => {}
            }
        }
        for query in self.all_queries() {
            query.should_listen.send_replace(false);
            query.lease.revoke();
        }
    }

    /// Returns the peers to ask, each with the time of its next question, and forgets what the others have said.
    fn schedule(&self, members: &[Arc<str>], curiosity: &Curiosity, prompted_at: Instant) -> Vec<(Arc<str>, Instant)> {
        let mut peers = self.peers.lock();
        let is_chosen = |peer: &&Arc<str>| curiosity.asks_all || peers.listens(peer) || peers.is_behind(peer);
        let chosen = BTreeSet::from_iter(members.iter().filter(is_chosen));
        peers.retain(|peer| chosen.contains(peer));
        let due_at = |peer: &str| {
            let Some(asked_at) = peers.asked_at(peer) else { return Instant::now() };
            let mut pause = if curiosity.is_standby && peers.confirms(peer) { STANDBY_INTERVAL } else { ASK_INTERVAL };
            if curiosity.lacks_lease || asked_at <= prompted_at {
                pause = pause.min((asked_at - prompted_at).max(ASK_INTERVAL_MIN));
            }
            asked_at + pause
        };
        chosen.into_iter().map(|peer| (peer.clone(), due_at(peer))).collect()
    }

    async fn ask(&self, peer: Arc<str>, groups: Arc<[Arc<str>]>) -> Arc<str> {
        let question = FollowQuestion { groups: groups.to_vec(), syncs: false, unreached: self.peers.lock().silent() };
        let (asked_at, moment) = (Instant::now(), self.cluster.now());
        let answer = self.cluster.ask(&peer, call::following(question), CALL_TIMEOUT).await;
        let silent_since = answer.as_ref().is_err_and(CallFailure::is_silence).then_some(asked_at);
        let FollowAnswer { queries: statuses, up_to_date } = answer.unwrap_or_default();
        let up_to_date = Arc::from(up_to_date);
        for (group, status) in groups.iter().zip(&statuses) {
            let Some((query, age)) = self.query(group).filter(|it| status.query == Some(it.id)).zip(status.confirmed)
            else {
                continue;
            };
            if query.marks.is_synced() {
                let as_of = moment.before(age);
                query.accept(Confirmation { decoder: peer.clone(), server: status.server, as_of });
            }
            query.subscription().inspect(|it| it.hear_decoder(status, asked_at, &up_to_date));
        }
        self.peers.lock().record(peer.clone(), PeerWord { asked_at, groups, statuses, up_to_date, silent_since });
        peer
    }

    fn census(&self, members: &[Arc<str>], query: &FollowedQuery) -> Census {
        self.peers.lock().census(members, query, |member| self.is_down(member))
    }

    /// Returns whether a member's process is known not to run.
    pub(super) fn is_down(&self, member: &str) -> bool {
        self.cluster.peek_view().peer(member).is_some_and(|peer| peer.refuses_connections())
    }

    fn choose_roles(&self, queries: &[Arc<FollowedQuery>], members: &[Arc<str>]) -> Curiosity {
        let is_outnumbered =
            !self.cluster.needs_quorum() && self.peers.lock().is_outnumbered(members, |member| self.is_down(member));
        self.is_outnumbered.store(is_outnumbered, Relaxed);
        let roles = DatabaseRoles::of(queries);
        let mut databases = BTreeMap::<_, Vec<_>>::new();
        for query in queries {
            query.cache.follow_lease().set_outnumbered(is_outnumbered);
            databases.entry(&query.database).or_default().push(QueryOutlook {
                query,
                subscription: query.subscription(),
                census: self.census(members, query),
                own: Contender { role: roles.actual(query), rank: query.rank, name: self.cluster.name() },
                announced: roles.announced(query),
            });
        }
        let mut curiosity = Curiosity::default();
        for outlooks in databases.values() {
            self.choose_subscriptions(outlooks, &mut curiosity);
            take_over_if_needed(outlooks);
        }
        curiosity
    }

    /// A stream costs the database a slot, and a further query next to nothing. So a node that is needed as a listener to
    /// one query of a database subscribes to all of them.
    fn choose_subscriptions(&self, outlooks: &[QueryOutlook<'_>], curiosity: &mut Curiosity) {
        let is_listener = outlooks.iter().any(|it| it.subscription.is_some() && it.is_needed());
        // A node that does not know the members yet would find nobody to vouch for it, and empty the group.
        let is_member = self.cluster.view().me().is_some() && self.cluster.has_quorum();
        for outlook @ QueryOutlook { query, subscription, census, .. } in outlooks {
            let is_needed = is_listener || outlook.is_needed();
            let may_start = is_member && query.marks.is_synced() && census.taken_at.is_some() && !query.is_leaving();
            query.should_listen.send_if_modified(|listens| {
                let should = is_needed && (*listens || may_start);
                std::mem::replace(listens, should) != should
            });
            if subscription.is_none() && census.has_no_listener() || self.is_outnumbered.load(Relaxed) {
                query.lease.revoke();
            }
            let lacks_lease = query.cache.is_bypassed();
            curiosity.lacks_lease |= lacks_lease;
            curiosity.asks_all |= is_needed || lacks_lease || !census.has_all_listeners();
            curiosity.is_standby |= outlook.waiting_subscription().is_some();
        }
    }
}

/// Lets a standby decode if no other node does, and a decoder confirm once it knows what became of the earlier commits.
fn take_over_if_needed(outlooks: &[QueryOutlook<'_>]) {
    let listening = outlooks.iter().filter(|outlook| *outlook.query.should_listen.borrow());
    let waiting = Vec::from_iter(listening.filter_map(|outlook| Some((outlook, outlook.waiting_subscription()?))));
    // A decoder that is leaving goes on until this node has been vouched for, so that this one can find all old rows.
    let awaits_voucher = waiting
        .iter()
        .any(|(it, (subscription, is_vouched))| !is_vouched && it.census.has_voucher(subscription.stream.server()));
    for (QueryOutlook { query, census, own, .. }, (subscription, is_vouched)) in waiting {
        let knows_the_past = is_vouched || census.lacks_voucher(subscription.stream.server(), subscription.since);
        if knows_the_past && !awaits_voucher && census.needs_decoder(*own, is_vouched) {
            subscription.stream.decode();
        }
        if knows_the_past && subscription.stream.is_decoding() {
            query.begin_confirming(subscription);
        }
    }
}

impl LiveSubscription {
    /// Lets the stream skip what a decoder has reported. The decoder has *vouched* once that includes all commits
    /// from before the subscription.
    fn hear_decoder(&self, status: &QueryStatus, asked_at: Instant, up_to_date: &Arc<[Arc<str>]>) {
        let as_of =
            status.settled.filter(|_| status.server == self.stream.server()).and_then(|age| asked_at.checked_sub(age));
        let Some(as_of) = as_of else { return };
        let mut state = self.state.lock();
        // A member that has only just caught up may lack commits that have been skipped already.
        if status.position < state.skipped_to {
            return;
        }
        state.skipped_to = status.position;
        self.stream.skip_to(FeedProgress { as_of, position: status.position });
        if as_of >= self.since || state.vouched_for.is_some() || !is_enabled(Rule::T9Vouch) {
            state.vouched_for = Some(up_to_date.clone());
        }
    }
}

impl FollowedQuery {
    /// Makes another node listen in place of this one, and waits until the group no longer depends on this one.
    pub(in crate::group) async fn hand_over(&self) {
        self.is_leaving.store(true, Relaxed);
        let follower = &self.follower;
        follower.ask_now.notify_one();
        while self.report().is_decoder && follower.census(&follower.cluster.view().peer_names(), self).has_successor() {
            sleep(STANDBY_INTERVAL).await;
        }
    }
}
