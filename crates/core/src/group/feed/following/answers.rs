//! What a node says about its queries: its role, and up to which time it can confirm that the asker is current (T8).

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, atomic::Ordering::Relaxed},
};

use tokio::time::Instant;

use super::{FollowedQuery, NodeFollower, STALL_TIME, log::ReportLog};
use crate::{
    Error,
    message::{FollowAnswer, FollowQuestion, ListenerRole, QueryStatus},
    ports::query_feed::FeedProgress,
};

/// This node's role for each database, which all queries of that database share.
pub(super) struct DatabaseRoles(BTreeMap<Arc<str>, ListenerRole>);

/// For the groups in which some members lack something, how far those members are current.
struct Shortfalls<'log>(HashMap<&'log str, Option<FeedProgress>>);

impl DatabaseRoles {
    pub(super) fn of(queries: &[Arc<FollowedQuery>]) -> Self {
        let mut roles = BTreeMap::new();
        for query in queries {
            let role = roles.entry(query.database.clone()).or_insert(ListenerRole::Candidate);
            *role = contribution_of(query).max(*role);
        }
        Self(roles)
    }

    /// Returns the role that the node has for the query, even if it is about to stop.
    pub(super) fn actual(&self, query: &FollowedQuery) -> ListenerRole {
        self.0.get(&query.database).copied().unwrap_or_default()
    }

    /// Returns the role on which the other nodes may rely.
    pub(super) fn announced(&self, query: &FollowedQuery) -> ListenerRole {
        if query.is_leaving() || query.attempt().has_failed() { ListenerRole::Unable } else { self.actual(query) }
    }
}

fn contribution_of(query: &FollowedQuery) -> ListenerRole {
    let attempt = query.attempt();
    let Some(subscription) = &attempt.subscription else {
        let is_subscribing = *query.should_listen.borrow() && !attempt.has_failed();
        return if is_subscribing { ListenerRole::Subscribing } else { ListenerRole::Candidate };
    };
    let state = subscription.state.lock();
    let is_stalled =
        state.confirms_since.is_some_and(|since| since.max(state.as_of.unwrap_or(since)).elapsed() > STALL_TIME);
    match (subscription.stream.is_decoding(), is_stalled) {
        (false, _) => ListenerRole::Standby,
        (true, true) => ListenerRole::Stalled,
        (true, false) => ListenerRole::Decoder,
    }
}

impl<'log> Shortfalls<'log> {
    fn of(log: &'log ReportLog, members: &[Arc<str>]) -> Self {
        let mut earliest = HashMap::new();
        for (group, before) in log.missing_at(members) {
            earliest.entry(&**group).and_modify(|known| *known = earlier(*known, before)).or_insert(before);
        }
        Self(earliest)
    }

    /// Returns how far the members are current in a group in which this node has made this progress.
    fn limit(&self, group: &str, own: Option<FeedProgress>) -> Option<FeedProgress> {
        self.0.get(group).map_or(own, |before| earlier(own, *before))
    }
}

fn earlier(first: Option<FeedProgress>, second: Option<FeedProgress>) -> Option<FeedProgress> {
    let (first, second) = first.zip(second)?;
    Some(FeedProgress { as_of: first.as_of.min(second.as_of), position: first.position.min(second.position) })
}

impl NodeFollower {
    pub(crate) async fn answer(&self, asker: &Arc<str>, question: &FollowQuestion) -> Result<FollowAnswer, Error> {
        let queries = Vec::from_iter(question.groups.iter().map(|group| self.query(group)));
        if !question.syncs {
            self.peers.lock().note_unreached(asker, &question.unreached);
            return Ok(self.describe(asker, &queries));
        }
        // No invalidation may close the loads of a group that is not followed, and a later get must not share them.
        let unfollowed = queries.iter().flatten().filter(|query| query.cache.is_bypassed());
        unfollowed.for_each(|query| query.cache.loads().seal_all());
        let synced = self.apply_earlier_commits(&queries).await?;
        let mut answer = self.describe(asker, &queries);
        answer.queries.iter_mut().zip(synced).for_each(|(status, is_synced)| status.is_synced = is_synced);
        Ok(answer)
    }

    fn describe(&self, asker: &Arc<str>, queries: &[Option<Arc<FollowedQuery>>]) -> FollowAnswer {
        let roles = DatabaseRoles::of(&self.all_queries());
        // Nothing is added to the log under its lock, so it has all that a subscription has reported.
        let log = self.log.lock();
        // Reports go only to the members. One that asks only the listeners would not notice that it is outnumbered with them.
        let confirms = (asker == self.cluster.name() || log.has_member(asker)) && !self.is_outnumbered.load(Relaxed);
        let mut up_to_date = log.up_to_date();
        let of_asker = Shortfalls::of(&log, std::slice::from_ref(asker));
        let of_others = Shortfalls::of(&log, &up_to_date);
        up_to_date.push(self.cluster.name().clone());
        // A member that lacks the changes of one group loses its leases in all, so that `sync` need not wait for each.
        let (now, behind_since) = (Instant::now(), log.behind_since(asker));

        let describe = |query: &Arc<FollowedQuery>| {
            let subscription = query.subscription();
            let own = subscription.as_ref().filter(|_| confirms).and_then(|it| it.progress());
            let confirmed = of_asker.limit(query.group(), own);
            let settled = of_others.limit(query.group(), confirmed);
            QueryStatus {
                query: Some(query.id),
                role: roles.announced(query),
                rank: query.rank,
                server: subscription.map_or(0, |it| it.stream.server()),
                confirmed: confirmed.map(|it| now - behind_since.map_or(it.as_of, |since| since.min(it.as_of))),
                settled: settled.map(|it| now - it.as_of),
                position: settled.map_or(0, |it| it.position),
                may_serve: query.lease.may_serve(),
                is_synced: false,
            }
        };
        let queries = queries.iter().map(|query| query.as_ref().map(describe).unwrap_or_default()).collect();
        FollowAnswer { queries, up_to_date }
    }
}
