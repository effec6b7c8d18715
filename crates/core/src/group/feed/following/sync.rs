//! Waits until every earlier commit has been applied on all nodes, so that a client can read its own writes (T8).

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt, stream};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::{CALL_TIMEOUT, FOLLOW_LEASE, FollowedQuery, NodeFollower};
use crate::{
    Error, ErrorKind,
    message::{FollowQuestion, ListenerRole, QueryStatus, TIMEOUT_MAX, call},
    support::{Rule, is_enabled},
};

/// How long a decoder tries. That outlasts the lease of a member that it can't reach.
const SYNC_TIME_MAX: Duration = Duration::from_secs(30);

/// How long the other members may take to answer once the commits have been applied. They may have another query.
const STRAGGLER_WAIT: Duration = Duration::from_millis(50);

/// The pause before the members are asked again while no node decodes. A standby takes over within about this time.
const TAKEOVER_WAIT: Duration = Duration::from_millis(50);

/// How often a node looks whether the members that it waits for still count.
const LAPSE_INTERVAL: Duration = Duration::from_millis(250);

const RETRY_AFTER: Duration = Duration::from_secs(1);

/// What the members have answered about one group.
#[derive(Default)]
struct SyncTally {
    /// The queries for which some member may serve from its cache.
    served: BTreeSet<u64>,
    /// Those whose earlier commits have been applied on all members.
    synced: BTreeSet<u64>,
    has_other_query: bool,
    has_listener: bool,
}

/// The answers to one question.
struct SyncRound {
    tallies: Vec<SyncTally>,
    /// Whether a member that may be running has not answered.
    lacks_members: bool,
}

impl SyncTally {
    fn add(&mut self, own: u64, status: &QueryStatus) {
        let Some(query) = status.query else { return };
        self.has_other_query |= query != own;
        self.has_listener |= status.role >= ListenerRole::Standby || status.confirmed.is_some();
        self.served.extend(status.may_serve.then_some(query));
        self.synced.extend(status.is_synced.then_some(query));
    }

    /// A member that has not answered is assumed to serve the same query as this node.
    fn is_done(&self, own: u64, lacks_members: bool) -> bool {
        self.served.is_subset(&self.synced) && (!lacks_members || self.synced.contains(&own))
    }
}

impl FollowedQuery {
    /// Fails unless the group is followed, with the same query on all nodes.
    pub(in crate::group) async fn sync(self: &Arc<Self>, timeout: Duration) -> Result<(), Error> {
        let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
        loop {
            let round = self.follower.ask_for_sync(std::slice::from_ref(self), deadline).await?;
            let tally = &round.tallies[0];
            if tally.has_other_query {
                return Err(unsynced_error("the nodes have different queries for the group: finish the deploy"));
            }
            if tally.synced.contains(&self.id) {
                return Ok(());
            }
            let may_be_followed = tally.has_listener || round.lacks_members && tally.served.contains(&self.id);
            if !may_be_followed || Instant::now() + TAKEOVER_WAIT >= deadline {
                return Err(unsynced_error("the group is not followed, or its feed is behind: see `larder status`"));
            }
            sleep_until(Instant::now() + TAKEOVER_WAIT).await;
        }
    }
}

impl NodeFollower {
    /// Syncs all followed groups that are `chosen`. One that no member serves from its cache counts as synced.
    pub(crate) async fn sync(&self, is_chosen: impl Fn(&str) -> bool, timeout: Duration) -> Result<(), Error> {
        let mut queries = self.all_queries();
        queries.retain(|query| is_chosen(query.group()));
        // Any lease that holds by then is from a confirmation that covers the earlier commits.
        let leases_end_at = Instant::now() + FOLLOW_LEASE;
        let deadline = leases_end_at.min(Instant::now() + timeout.min(TIMEOUT_MAX));
        while !queries.is_empty() && Instant::now() < leases_end_at {
            if Instant::now() >= deadline {
                return Err(unsynced_error("a feed is behind, or has just failed: see `larder status`"));
            }
            let SyncRound { tallies, lacks_members } = self.ask_for_sync(&queries, deadline).await?;
            let pending = queries.into_iter().zip(tallies).filter(|(query, it)| !it.is_done(query.id, lacks_members));
            queries = pending.map(|(query, _)| query).collect();
            if !queries.is_empty() {
                sleep_until(deadline.min(Instant::now() + TAKEOVER_WAIT)).await;
            }
        }
        Ok(())
    }

    /// Asks all members once, including this node.
    async fn ask_for_sync(&self, queries: &[Arc<FollowedQuery>], deadline: Instant) -> Result<SyncRound, Error> {
        self.cluster.check_running()?;
        let groups = queries.iter().map(|query| query.group().clone()).collect();
        let question = FollowQuestion { groups, syncs: true, unreached: Vec::new() };
        let (began, own_name) = (Instant::now(), self.cluster.name());
        let members = self.cluster.view().peer_names();
        let mut awaited = BTreeSet::from_iter(members.iter().chain([own_name]).cloned());
        let peers =
            self.cluster.ask_all(members, call::following(question.clone()), SYNC_TIME_MAX.min(deadline - began));
        let own =
            stream::once(async { (own_name.clone(), self.answer(own_name, &question).await.map_err(Into::into)) });
        let mut answers = pin!(stream::select(own, peers));

        let mut tallies = Vec::from_iter(queries.iter().map(|_| SyncTally::default()));
        let (mut until, mut lacks_members) = (deadline, false);
        while !awaited.is_empty() && Instant::now() < until {
            let Ok(Some((member, answer))) =
                timeout_at(until.min(Instant::now() + LAPSE_INTERVAL), answers.next()).await
            else {
                // Only a decoder takes long to answer. If that hangs, its successor has to be asked.
                let may_be_decoding = |member: &Arc<str>| member == own_name || self.peers.lock().listens(member);
                if began.elapsed() >= CALL_TIMEOUT && !awaited.iter().any(may_be_decoding) {
                    break;
                }
                continue;
            };
            awaited.remove(&member);
            lacks_members |= answer.is_err() && !self.is_down(&member);
            for ((tally, query), status) in tallies.iter_mut().zip(queries).zip(answer.unwrap_or_default().queries) {
                tally.add(query.id, &status);
            }
            if tallies.iter().zip(queries).all(|(tally, query)| tally.is_done(query.id, true)) {
                until = until.min(Instant::now() + STRAGGLER_WAIT);
            }
        }
        if tallies.iter().zip(queries).any(|(tally, query)| !tally.synced.is_empty() && query.cache.is_bypassed()) {
            self.ask_now.notify_one();
        }
        Ok(SyncRound { tallies, lacks_members: lacks_members || !awaited.is_empty() })
    }

    /// Returns for each query whether this node decodes it, and no member serves a value any more that a commit from
    /// before this call has changed.
    pub(super) async fn apply_earlier_commits(
        &self,
        queries: &[Option<Arc<FollowedQuery>>],
    ) -> Result<Vec<bool>, Error> {
        let began = Instant::now();
        let subscriptions = queries.iter().flatten().filter_map(|query| Some((query.group(), query.subscription()?)));
        let mut decoded = BTreeMap::from_iter(subscriptions);
        let mut is_hastened = false;
        loop {
            let progress = self.progress.notified();
            decoded.retain(|_, subscription| subscription.state.lock().confirms_since.is_some());
            if decoded.is_empty() {
                break;
            }
            if !std::mem::replace(&mut is_hastened, true) {
                decoded.values().for_each(|subscription| subscription.stream.hasten());
            }
            let is_current = decoded.values().all(|it| it.progress().is_some_and(|it| it.as_of >= began));
            if is_current && self.have_members_applied(began, |group| decoded.contains_key(group)) {
                self.cluster.check_quorum()?;
                break;
            }
            if began.elapsed() >= SYNC_TIME_MAX {
                return Err(unsynced_error("the feed is behind: try again"));
            }
            let _has_progressed = timeout(LAPSE_INTERVAL, progress).await;
        }
        Ok(queries.iter().map(|query| query.as_ref().is_some_and(|it| decoded.contains_key(it.group()))).collect())
    }

    /// Returns whether each member has the reports of the commits before `time`, or has no lease that is older.
    fn have_members_applied(&self, time: Instant, is_chosen: impl Fn(&Arc<str>) -> bool) -> bool {
        if time.elapsed() >= FOLLOW_LEASE || !is_enabled(Rule::T8Sync) {
            return true;
        }
        let log = self.log.lock();
        let members = self.cluster.view().peer_names();
        // A member that is cut off may decode for itself, unless it has lost most members and so takes no lease.
        let has_lapsed = |member: &Arc<str>| {
            log.behind_since(member).is_some_and(|since| since.elapsed() >= FOLLOW_LEASE)
                && (self.is_down(member) || self.peers.lock().is_cut_off(member, &members))
        };
        let members = Vec::from_iter(members.iter().filter(|member| !has_lapsed(member)).cloned());
        members.iter().all(|member| log.has_member(member))
            && !log
                .missing_at(&members)
                .any(|(group, before)| is_chosen(group) && before.is_none_or(|it| it.as_of < time))
    }
}

fn unsynced_error(cause: &str) -> Error {
    let message = format!("earlier commits can't be confirmed, because {cause}");
    Error::new(ErrorKind::NoAuthority, message).with_retry_after(RETRY_AFTER)
}
