//! Runs an assembled daemon, and shuts it down within `drain_timeout`.

use std::{
    convert::Infallible,
    future::{Future, pending},
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::FutureExt;
use larder::{
    Membership,
    core::{MemberState, behind::Records},
    lifecycle::{
        DrainBudget, LAST_STEP_TIME_MIN, announce, end_flushing_before_takeover, hand_over, hand_over_feeds,
        is_listed_as_serving, leave, warn_of_dead_letters, warn_of_unflushed,
    },
    peer::{grpc, security::Port},
};
use tokio::{
    sync::{Notify, watch},
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};

use super::Daemon;
use crate::http::{self, Operations};

impl Daemon {
    /// Announces the node as serving and runs until `shutdown` completes or an operator requests a drain.
    ///
    /// It then fails `/readyz` for `shutdown_delay`. After that, within `drain_timeout`, it tells its peers,
    /// hands over its slots, stops
    /// accepting clients, finishes in-flight requests and leaves. Returns the number of connections that were closed
    /// forcibly.
    pub async fn run(self, shutdown: impl Future<Output = ()>) -> usize {
        let Self {
            node,
            groups,
            membership,
            listeners,
            api,
            locks,
            console,
            expiry_file,
            limits,
            stopping,
            draining,
            reload,
            journal,
            exporter,
            ..
        } = self;
        // Used only once the drain has begun, since a reload may add the first write-behind group until then.
        let budget = || DrainBudget::new(self.drain_timeout, !membership.is_fixed(), groups.final_flushers().is_some());
        let export = exporter.map(|exporter| exporter.spawn());

        let (security, mut watcher) = (api.security().clone(), JoinSet::new());
        watcher.spawn(security.clone().watch_files().boxed());
        watcher.spawn(reload.clone().follow_secrets().boxed());
        let client_port = if listeners.peers.is_none() { Port::HttpWithNodes } else { Port::Http };
        let (drain_start, has_ended_flushing) = (OnceLock::new(), AtomicBool::new(false));
        // The drain deadline, less the time reserved for later steps.
        let until =
            |reserved: Duration| *drain_start.get_or_init(Instant::now) + budget().total.saturating_sub(reserved);
        let last_step_until = |reserved: Duration| until(reserved).max(Instant::now() + LAST_STEP_TIME_MIN);
        // The time for the last flush, if there is one, and for closing the journal.
        let journal_time = || budget().flush / if has_ended_flushing.load(Ordering::Relaxed) { 4 } else { 2 };
        // Each channel tells listeners to close and carries the deadline for their requests. `closing` is for clients
        // and peers, `ending` for the admin listener.
        let (closing, ending) = (watch::Sender::new(None), watch::Sender::new(None));
        let operations = Operations { draining: stopping.clone(), reload, journal: journal.clone() };
        // The admin listener closes last, so that operators can see the node draining.
        let admin = api.admin(operations);
        watcher.spawn(admin.console().record(console).boxed());
        let admin = http::serve_secured(
            listeners.admin,
            (security.clone(), Port::Http),
            move |remote| admin.at(remote),
            limits.clone(),
            wait_for_deadline(ending.subscribe()),
        );
        let drain_started = |mut draining: watch::Receiver<bool>| async move {
            // This cannot fail, because the sender outlives the listeners.
            drop(draining.wait_for(|draining| *draining).await);
        };
        let (closes, ends) = (wait_for_deadline(closing.subscribe()), wait_for_deadline(closing.subscribe()));
        let drain_requested = drain_started(stopping.subscribe());
        let keeps_slots = Notify::new();
        let states = async {
            announce_states(&*membership, drain_started(draining.subscribe())).await;
            if self.may_keep_slots && is_listed_as_serving(&membership.members().borrow(), node.core().name()) {
                keeps_slots.notify_one();
            }
            pending::<Infallible>().await
        };
        let peers = async {
            let Some(listener) = listeners.peers else { return };
            let readiness = api.clone();
            let (core, is_ready) = (node.core().clone(), move || readiness.is_ready());
            let stop = async {
                let _until = closes.await;
            };
            tokio::select! {
                () = grpc::serve_node_with_security(listener, core, locks, security.clone(), is_ready, stop) => {}
                // Peers with requests still pending at the deadline fall back to the stand-in.
                () = async { sleep_until(ends.await).await } => {}
            }
        };
        let clients = async {
            let stop = async {
                tokio::select! {
                    () = shutdown => {}
                    () = drain_requested => {}
                }
                stopping.send_replace(true);
                if !self.shutdown_delay.is_zero() {
                    sleep(self.shutdown_delay).await;
                }
                drain_start.get_or_init(Instant::now);
                draining.send_replace(true);
                let behind = groups.final_flushers();
                let slots = async {
                    if let Some(behind) = &behind {
                        behind.flush_all(budget().flush / 2).await;
                    }
                    tokio::select! {
                        () = hand_over(node.core(), budget().hand_over, Instant::now()) => {}
                        () = keeps_slots.notified() => {}
                    }
                };
                tokio::join!(slots, hand_over_feeds(node.core(), budget().feeds));
                if let Some(behind) = &behind
                    && end_flushing_before_takeover(node.core(), &*membership, behind, budget().flush / 2).await
                {
                    has_ended_flushing.store(true, Ordering::Relaxed);
                }
                node.core().stop_issuing_tickets();
                let until = until(budget().leave + journal_time());
                closing.send_replace(Some(until));
                until
            };
            let api = api.clone();
            let handler_at = move |remote| api.clients_at(remote);
            // Boxed to keep the enclosing future small.
            Box::pin(http::serve_secured(listeners.clients, (security.clone(), client_port), handler_at, limits, stop))
                .await
        };
        let served = async {
            // An announcement blocks while the registry is unreachable, so cancel it when serving ends.
            let served = async { tokio::join!(clients, peers) };
            let (cut_off, ()) = tokio::select! {
                served = served => served,
                never = states => match never {},
            };
            let until = last_step_until(journal_time());
            leave(&*membership, until).await;
            ending.send_replace(Some(until));
            cut_off
        };
        let (cut_off, _) = tokio::join!(served, admin);
        if let Some(behind) = groups.final_flushers() {
            // Flush the writes accepted during the drain. The wait is bounded, since unflushed records are safe in the
            // journal.
            let unflushed = match has_ended_flushing.load(Ordering::Relaxed) {
                true => behind.drain(Instant::now()).await,
                false => behind.flush_all(budget().flush / 4).await,
            };
            warn_of_unflushed(unflushed);
            let _in_time = timeout(budget().flush / 4, behind.close()).await;
        }
        if let Some(expiry_file) = expiry_file.filter(|_| node.core().kept_locks().is_empty()) {
            expiry_file.remove();
        }
        warn_of_dead_letters(journal.as_ref().map_or(0, |journal| journal.stats().held.dead_letters));
        let (close_by, end) = (last_step_until(Duration::ZERO), until(Duration::ZERO));
        drop((groups, node));
        if let Some(journal) = journal
            && timeout_at(close_by, journal.close()).await.is_err()
        {
            tracing::warn!("the journal could not be closed in time: the next start checks it");
        }
        if let Some(export) = export {
            export.finish(end).await;
        }
        cut_off
    }
}

/// Waits until a shutdown deadline is published, and returns it.
async fn wait_for_deadline(mut ending: watch::Receiver<Option<Instant>>) -> Instant {
    match ending.wait_for(Option::is_some).await.map(|at| *at) {
        Ok(Some(at)) => at,
        // Not reached, because the sender outlives this future.
        _ => pending().await,
    }
}

/// Announces the node as serving, and then as draining once the drain starts.
async fn announce_states(membership: &dyn Membership, drain_started: impl Future<Output = ()>) {
    tokio::pin!(drain_started);
    tokio::select! {
        () = async { announce(membership, MemberState::Serving).await; pending().await } => {}
        () = &mut drain_started => {}
    }
    announce(membership, MemberState::Draining).await;
}
