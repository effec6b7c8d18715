//! What a daemon does once it is assembled: it serves, and stops within `drain_timeout`.

use std::{
    convert::Infallible,
    future::{Future, pending},
    sync::OnceLock,
    time::Duration,
};

use larder::{Membership, core::MemberState, peer::grpc};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep_until, timeout, timeout_at},
};

use super::Daemon;
use crate::http::{self, Operations};

/// How long the last steps, telling the others and closing the journal, may take where all of the time has been used, or there is none: both
/// take milliseconds where nothing is wrong, and cost the others seconds if they are left out.
const LAST_STEP_TIME_MIN: Duration = Duration::from_millis(100);

/// How the time that a node has to stop is shared out. What a step leaves goes to the next ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct DrainBudget {
    /// All of it: `node.drain_timeout`. What is not said below is for the requests under way.
    total: Duration,
    /// For its writes that are not at their origins yet: half of it first of all, half in the end.
    flush: Duration,
    /// For handing its slots over.
    hand_over: Duration,
    /// For telling the others that it has left, and for the last requests of operators.
    leave: Duration,
}

impl DrainBudget {
    /// For a node that registers itself with the others or doesn't, and may have writes that are not at their origins.
    pub(super) fn new(total: Duration, is_registered: bool, writes_behind: bool) -> Self {
        let part = |applies: bool, divisor: u32| if applies { total / divisor } else { Duration::ZERO };
        // Where nodes don't register themselves, nobody hears that this one is about to leave.
        let (hand_over, leave) = (part(is_registered, 2), part(is_registered, 10));
        Self { total, flush: part(writes_behind, 4), hand_over, leave }
    }
}

impl Daemon {
    /// Tells the others that it serves, and serves until `shutdown`, or until an operator has it leave. Then it says so to the
    /// others and on `/readyz`, hands its slots over, takes no more connections of clients, finishes what runs, and leaves, all
    /// within `drain_timeout`. Answers with how many connections it had to cut off.
    pub async fn run(self, shutdown: impl Future<Output = ()>) -> usize {
        let Self {
            node,
            feeds,
            membership,
            listeners,
            api,
            locks,
            expiry_file,
            limits,
            draining,
            reload,
            journal,
            behind,
            ..
        } = self;
        let budget = self.drain_budget;
        let mut feed_tasks = JoinSet::new();
        for (group, changes) in feeds {
            let locks = node.locks().clone();
            feed_tasks.spawn(async move { match group.follow_changes(changes, locks).await {} });
        }
        let drain_start = OnceLock::new();
        // When all of the time has passed but for this much.
        let until = |reserved: Duration| *drain_start.get_or_init(Instant::now) + budget.total.saturating_sub(reserved);
        let last_step_until = |reserved: Duration| until(reserved).max(Instant::now() + LAST_STEP_TIME_MIN);
        // Each is told, once the listeners are to close, until when requests may take: those of clients and nodes, and those of operators.
        let (closing, ending) = (watch::Sender::new(None), watch::Sender::new(None));
        let operations = Operations { draining: draining.clone(), reload, journal: journal.clone() };
        // Operators are answered to the end: that is how they learn that this node is leaving.
        let admin = http::serve_until(
            listeners.admin,
            api.admin(operations),
            limits.clone(),
            wait_for_deadline(ending.subscribe()),
        );
        let drain_started = |mut draining: watch::Receiver<bool>| async move {
            // The sender is there until all is served.
            drop(draining.wait_for(|draining| *draining).await);
        };
        let (closes, ends) = (wait_for_deadline(closing.subscribe()), wait_for_deadline(closing.subscribe()));
        let drain_requested = drain_started(draining.subscribe());
        let states = announce_states(&*membership, drain_started(draining.subscribe()));
        let peers = async {
            let Some(listener) = listeners.peers else { return };
            let readiness = api.clone();
            let stop = async {
                let _until = closes.await;
            };
            tokio::select! {
                () = grpc::serve_node(listener, node.core().clone(), locks, move || readiness.is_ready(), stop) => {}
                // Whoever was not answered by then asks the stand-in.
                () = async { sleep_until(ends.await).await } => {}
            }
        };
        let clients = async {
            let stop = async {
                tokio::select! {
                    () = shutdown => {}
                    () = drain_requested => {}
                }
                drain_start.get_or_init(Instant::now);
                draining.send_replace(true);
                // Another node takes over what changes at the origins while this one still has all that it heard.
                feed_tasks.abort_all();
                if let Some(behind) = &behind {
                    behind.flush_all(budget.flush / 2).await;
                }
                let handed_over = async {
                    node.core().handed_over().await;
                    // Whoever takes a slot over has what was not flushed of it, too, a moment later.
                    let now = Instant::now();
                    node.core().drain_records(now, now + budget.hand_over).await;
                };
                if timeout(budget.hand_over, handed_over).await.is_err() && !budget.hand_over.is_zero() {
                    tracing::warn!("the other nodes did not take over all slots in time: they load them anew");
                }
                let until = until(budget.leave + budget.flush / 2);
                closing.send_replace(Some(until));
                until
            };
            // In a box, or the whole would be a large future.
            Box::pin(http::serve_until(listeners.clients, api.clients(), limits, stop)).await
        };
        let served = async {
            // Telling may take as long as whom to tell is away; it ends with what it would be told for.
            let served = async { tokio::join!(clients, peers) };
            let (cut_off, ()) = tokio::select! {
                served = served => served,
                never = states => match never {},
            };
            let until = last_step_until(budget.flush / 2);
            if timeout_at(until, membership.leave()).await.is_err() {
                tracing::warn!(
                    "the other nodes could not be told in time that this one leaves: they find out by its silence"
                );
            }
            ending.send_replace(Some(until));
            cut_off
        };
        let (cut_off, _) = tokio::join!(served, admin);
        if let Some(behind) = behind {
            // What was taken meanwhile. What is under way then may be waited for, but no longer: it is in the journal.
            let unflushed = behind.flush_all(budget.flush / 4).await;
            if unflushed > 0 {
                tracing::warn!(
                    keys = unflushed,
                    "not all writes reached their origins in time: the journal keeps them"
                );
            }
            let _in_time = timeout(budget.flush / 4, behind.close()).await;
        }
        if let Some(expiry_file) = expiry_file.filter(|_| node.core().kept_locks().is_empty()) {
            expiry_file.remove();
        }
        drop(node);
        if let Some(journal) = journal
            && timeout_at(last_step_until(Duration::ZERO), journal.close()).await.is_err()
        {
            tracing::warn!("the journal could not be closed in time: the next start checks it");
        }
        cut_off
    }
}

/// Waits until it is known when all has to end.
async fn wait_for_deadline(mut ending: watch::Receiver<Option<Instant>>) -> Instant {
    match ending.wait_for(Option::is_some).await.map(|at| *at) {
        Ok(Some(at)) => at,
        // The sender lives as long as who waits here.
        _ => pending().await,
    }
}

/// Tells the others what the node does: that it serves, and once it drains, that.
async fn announce_states(membership: &dyn Membership, drain_started: impl Future<Output = ()>) -> Infallible {
    let announce = async |state| {
        if let Err(error) = membership.announce(state).await {
            tracing::error!(%state, %error, "the other nodes can't be told what this one does");
        }
    };
    tokio::pin!(drain_started);
    tokio::select! {
        () = async { announce(MemberState::Serving).await; pending().await } => {}
        () = &mut drain_started => {}
    }
    announce(MemberState::Draining).await;
    pending().await
}
