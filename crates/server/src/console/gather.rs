//! Collects the members' reports in rounds, which all viewers share.
//!
//! There is no background task: a round runs only because a viewer's request is waiting for it.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use larder_core::{Excerpt, View, peer::PeerError};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout};

use super::{
    Console,
    changes::MemberChange,
    history::ClusterHistory,
    is_unsupported,
    report::{NodeReport, Question},
    samples::STEP_MS,
};

/// The time between rounds, however many viewers there are.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// How long a round waits for members that answered in time before. A later reply is used by the next round.
const ROUND_WAIT_MAX: Duration = Duration::from_millis(500);

/// How long a member may take to reply before it is asked again.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a slow member's last report still counts.
const REPORT_AGE_MAX: Duration = Duration::from_secs(5);

/// Every event repeats this many of the latest steps, because members finish a step at different times.
pub(super) const STEPS_REPEATED: u64 = 4;

/// How a member responded to the latest question.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) enum Contact {
    #[default]
    Answered,
    Slow,
    /// The member runs an older version, is embedded in a program, or uses the HTTP transport.
    Unsupported,
    Unreachable(String),
}

/// What is known about one member.
#[derive(Clone, Default)]
pub(super) struct MemberStatus {
    pub(super) contact: Contact,
    pub(super) report: Option<Arc<NodeReport>>,
    reported_at: Option<Instant>,
    /// Whether a question is pending. A member has at most one.
    is_asked: bool,
}

/// The result of one round.
pub(super) struct Gathering {
    /// Counts the rounds of this run, from 1.
    pub(super) number: u64,
    /// The last round in which the view changed.
    pub(super) view_changed_in: u64,
    /// The last round in which a step changed that events no longer repeat.
    pub(super) history_changed_in: u64,
    started: Instant,
    pub(super) now_ms: u64,
    pub(super) view: Arc<View>,
    /// In the order of the view's members.
    pub(super) members: Vec<(Arc<str>, MemberStatus)>,
    pub(super) history: Arc<ClusterHistory>,
    pub(super) changes: Vec<MemberChange>,
}

#[derive(Default)]
pub(super) struct Gatherer {
    /// Locked for the duration of a round.
    latest: tokio::sync::Mutex<Option<Arc<Gathering>>>,
    replies: Mutex<GatheredReplies>,
}

#[derive(Default)]
struct GatheredReplies {
    members: HashMap<Arc<str>, MemberStatus>,
    history: Arc<ClusterHistory>,
    has_changed_old_step: bool,
}

impl Console {
    /// Returns a current round other than the round `seen`. Runs one if necessary.
    pub(super) async fn gathering(self: &Arc<Self>, seen: Option<u64>) -> Arc<Gathering> {
        loop {
            let mut latest = self.gatherer.latest.lock().await;
            match latest.clone().filter(|round| round.started.elapsed() < ROUND_INTERVAL) {
                Some(round) if Some(round.number) != seen => return round,
                Some(round) => {
                    drop(latest);
                    sleep_until(round.started + ROUND_INTERVAL).await;
                }
                None => {
                    let round = Arc::new(self.run_round(latest.as_deref()).await);
                    return latest.insert(round).clone();
                }
            }
        }
    }

    async fn run_round(self: &Arc<Self>, last: Option<&Gathering>) -> Gathering {
        let (node, started) = (self.node(), Instant::now());
        let view = node.view();
        let mut names: Vec<Arc<str>> = view.members().iter().map(|member| member.name.clone()).collect();
        if !names.contains(node.name()) {
            names.push(node.name().clone());
        }
        let mut awaited = Vec::new();
        {
            let members = &mut self.gatherer.replies.lock().members;
            members.retain(|name, _| name == node.name() || view.members().position(name).is_some());
            for name in &names {
                let status = members.entry(name.clone()).or_default();
                if !std::mem::replace(&mut status.is_asked, true) {
                    let task = tokio::spawn(self.clone().collect_report(name.clone()));
                    // After a time without viewers, what was known about a member no longer holds.
                    let is_resumed = last.is_none_or(|last| last.started.elapsed() > REPORT_AGE_MAX);
                    awaited.extend((is_resumed || status.contact == Contact::Answered).then_some(task));
                }
            }
        }
        // Members that take longer are marked below.
        let _in_time = timeout(ROUND_WAIT_MAX, join_all(awaited)).await;

        let now_ms = node.clock().wall_ms();
        let changes = {
            let mut changes = self.changes.lock();
            changes.note_view(node, &view, now_ms);
            changes.recent(now_ms)
        };
        let mut replies = self.gatherer.replies.lock();
        let members = names.into_iter().map(|name| {
            let status = replies.members.entry(name.clone()).or_default();
            if status.is_asked && status.contact == Contact::Answered {
                status.contact = Contact::Slow;
            }
            if status.reported_at.is_some_and(|at| at.elapsed() > REPORT_AGE_MAX) {
                status.report = None;
            }
            (name, status.clone())
        });
        let members = members.collect();
        Arc::make_mut(&mut replies.history).expire(now_ms / STEP_MS);
        let number = last.map_or(1, |last| last.number + 1);
        let same_view = last.filter(|last| last.view.number() == view.number());
        let has_changed_old_step = std::mem::take(&mut replies.has_changed_old_step);
        Gathering {
            number,
            view_changed_in: same_view.map_or(number, |last| last.view_changed_in),
            history_changed_in: last.filter(|_| !has_changed_old_step).map_or(number, |last| last.history_changed_in),
            started,
            now_ms,
            view,
            members,
            history: replies.history.clone(),
            changes,
        }
    }

    /// Asks one member for its report, and stores the outcome.
    async fn collect_report(self: Arc<Self>, name: Arc<str>) {
        let question = Question::State { history_after: self.gatherer.replies.lock().history.cursor(&name) };
        let reply = self.ask::<NodeReport>(&name, &question, Instant::now() + REPLY_TIMEOUT).await;
        let reply = reply.and_then(|report| report.checked().map_err(PeerError::Remote));
        let doubted =
            self.node().view().peer(&name).filter(|it| reply.is_err() || it.unreached_for().is_some()).cloned();
        self.store_reply(&name, reply);
        // The list of problems would otherwise wait for a request that happens to go to this member.
        if let Some(peer) = doubted {
            peer.check_health().await;
        }
    }

    fn store_reply(&self, name: &str, reply: Result<NodeReport, PeerError>) {
        let now_ms = self.node().clock().wall_ms();
        let mut replies = self.gatherer.replies.lock();
        let GatheredReplies { members, history, has_changed_old_step } = &mut *replies;
        let Some(status) = members.get_mut(name) else { return };
        let was_unreachable = matches!(status.contact, Contact::Unreachable(_));
        (status.contact, status.report) = match reply {
            Ok(mut report) => {
                let step = now_ms / STEP_MS;
                let earliest = Arc::make_mut(history).add(name, &mut report, step);
                // One step less than is repeated, because the next round may fall into the next step.
                *has_changed_old_step |= earliest.is_some_and(|earliest| earliest + STEPS_REPEATED - 1 < step);
                status.reported_at = Some(Instant::now());
                (Contact::Answered, Some(Arc::new(report)))
            }
            Err(error) if is_unsupported(&error) => (Contact::Unsupported, None),
            Err(PeerError::TimedOut | PeerError::Remote(_)) => (Contact::Slow, status.report.take()),
            Err(error) => (Contact::Unreachable(Excerpt(error).to_string()), None),
        };
        status.is_asked = false;
        match (was_unreachable, matches!(status.contact, Contact::Unreachable(_))) {
            (false, true) => self.changes.lock().note(name, "is unreachable", now_ms),
            (true, false) => self.changes.lock().note(name, "is reachable again", now_ms),
            _ => {}
        }
    }
}
