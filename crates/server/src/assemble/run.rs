//! Runs an assembled daemon: serves its ports until a [`Drain`] closes them, and then closes its files.

use std::{future::pending, time::Duration};

use futures_util::{FutureExt, future::OptionFuture};
use larder::{
    core::behind::Records,
    lifecycle::{Drain, announce_when_ready, warn_of_dead_letters},
    peer::{
        internal::{UnfinishedWork, serve_node_beside},
        security::Port,
    },
};
use larder_redis::internal::redirect_last_clients;
use tokio::{
    sync::{Notify, watch},
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};

use super::{Daemon, warm_restart::clock_limit_ms};
use crate::http::{self, HttpLimits, Operations};

impl Daemon {
    /// Announces the node as serving and runs until `shutdown` completes or an operator requests a drain.
    ///
    /// It then fails `/readyz` for `shutdown_delay`. After that, within `drain_timeout`, it tells its peers, hands over
    /// its slots, stops accepting clients, finishes in-flight requests and leaves. Returns the number of connections
    /// that were closed forcibly. Unless `drain_timeout` is set, the wait for copies may add five minutes.
    pub async fn run(self, shutdown: impl Future<Output = ()>) -> usize {
        let Self { node, groups, membership, listeners, api, stopping, reload, journal, .. } = self;
        let export = self.exporter.map(|exporter| exporter.spawn());
        let (security, mut tasks) = (api.security().clone(), JoinSet::new());
        tasks.spawn(security.clone().watch_files().boxed());
        tasks.spawn(reload.clone().follow_secrets().boxed());
        let admin = api.admin(Operations { draining: stopping.clone(), reload, journal: journal.clone() });
        tasks.spawn(admin.console().record(self.console).boxed());

        let (close_ports, close_admin, ports_closed) = (CloseSignal::default(), CloseSignal::default(), Notify::new());
        let (port, handler_at) = ((security.clone(), Port::Http), move |remote| admin.at(remote));
        let admin = http::serve_secured(listeners.admin, port, handler_at, HttpLimits::default(), close_admin.wait());
        let redis_server = self.redis.as_ref().map(|(_, server)| server.clone());
        let redis = OptionFuture::from(self.redis.map(|(ports, server)| {
            let measured = server.clone();
            api.set_redis_source(move || measured.stats());
            Box::pin(ports.serve(server, security.clone(), || close_ports.wait()))
        }));
        let proxy = OptionFuture::from(self.proxy.map(|proxy| {
            let ((port, pages), close) = (*proxy, close_ports.wait());
            let counters = port.counters();
            api.set_proxy_source(move || counters.snapshot());
            Box::pin(port.serve(pages, api.clone(), close))
        }));
        let port = (security.clone(), if listeners.peers.is_none() { Port::HttpWithNodes } else { Port::Http });
        let readiness = api.clone();
        let handler_at = move |remote| api.clients_at(remote);
        let clients =
            http::serve_secured(listeners.clients, port, handler_at, HttpLimits::default(), close_ports.wait());
        let work = UnfinishedWork::default();
        if !membership.is_fixed() && !self.may_keep_slots {
            work.stay_member_meanwhile();
        }
        let unfinished = work.hold();
        let clients = async { tokio::join!(clients, redis, proxy) }.inspect(|_| drop(unfinished));
        let peers = async {
            let Some(listener) = listeners.peers else { return };
            let (core, is_ready) = (node.core().clone(), move || readiness.is_ready());
            let stop = close_ports.wait().map(drop);
            tokio::select! {
                () = serve_node_beside(work, listener, core, self.locks, security, is_ready, stop) => {}
                // Peers with requests still pending at the deadline fall back to the stand-in.
                () = close_ports.wait().then(sleep_until) => {}
            }
        };
        let ports = async { tokio::join!(clients, peers).0 }.inspect(|_| ports_closed.notify_one());

        let lifecycle = async {
            tokio::select! {
                () = announce_when_ready(node.core(), &*membership).then(|()| pending()) => {}
                () = wait_for_stop(shutdown, &stopping, self.shutdown_delay) => {}
            }
            self.draining.send_replace(true);
            // Until now, a reload could add the first write-behind group.
            let behind = groups.final_flushers();
            let end = Instant::now() + self.drain_timeout;
            let drain = Drain {
                node: node.core(),
                membership: &*membership,
                records: behind.as_ref().map(|behind| behind as &dyn Records),
                timeout: groups.snapshots.time_before_saving(self.drain_timeout),
                copy_overtime: self.copy_overtime,
                may_keep_slots: self.may_keep_slots,
                keeps_groups_usable: false,
                closes_journal: true,
            };
            let (close_ports, ports_closed) = (&close_ports, &ports_closed);
            let close_ports = |until| async move {
                if let Some(server) = redis_server {
                    redirect_last_clients(&server, until).await;
                }
                close_ports.send(until);
                ports_closed.notified().await;
            };
            let budget = drain.run(close_ports, || ()).await;
            // The admin listener closes last, so that operators can see the node draining.
            close_admin.send(budget.last_step_until(budget.close_journal));
            (behind, budget, end)
        };
        // Boxed to keep the enclosing future small.
        let ((http_cut_off, redis_cut_off, proxy_cut_off), _, (behind, mut budget, end)) =
            tokio::join!(Box::pin(ports), admin, Box::pin(lifecycle));

        if let Some(behind) = behind {
            // Unflushed records are safe in the journal.
            let _in_time = timeout(budget.close_journal / 2, behind.close()).await;
        }
        if let Some(expiry_file) = self.expiry_file {
            let held_for = node.core().kept_locks().iter().map(|lock| lock.ttl_left).max();
            let shortened = expiry_file.shorten(held_for.unwrap_or_default());
            if timeout_at(budget.last_step_until(Duration::ZERO), shortened).await.is_err() {
                tracing::warn!(
                    "the disk is too slow to record the locks, so the next start may delay them for a minute"
                );
            }
        }
        let (snapshots, core) = (groups.snapshots.clone(), node.core().clone());
        drop((groups, node));
        // The open journal keeps another process out of the data directory meanwhile.
        snapshots.save(&core, end - budget.close_journal, clock_limit_ms(&core, journal.as_ref())).await;
        drop(core);
        budget.end = budget.end.max(end);
        if let Some(journal) = journal {
            warn_of_dead_letters(journal.stats().held.dead_letters);
            if timeout_at(budget.last_step_until(Duration::ZERO), journal.close()).await.is_err() {
                tracing::warn!("the journal could not be closed in time: the next start checks it");
            }
        }
        if let Some(export) = export {
            export.finish(budget.end).await;
        }
        http_cut_off + redis_cut_off.unwrap_or(0) + proxy_cut_off.unwrap_or(0)
    }
}

/// Waits until `shutdown` completes or an operator sets `stopping`, and then keeps the node unready for `delay`.
async fn wait_for_stop(shutdown: impl Future<Output = ()>, stopping: &watch::Sender<bool>, delay: Duration) {
    let mut requested = stopping.subscribe();
    tokio::select! {
        () = shutdown => {}
        // This cannot fail while the sender is borrowed.
        () = async { drop(requested.wait_for(|is_stopping| *is_stopping).await) } => {}
    }
    stopping.send_replace(true);
    if !delay.is_zero() {
        sleep(delay).await;
    }
}

/// Tells listeners to close, and gives them the deadline for their pending requests.
#[derive(Default)]
struct CloseSignal(watch::Sender<Option<Instant>>);

impl CloseSignal {
    fn send(&self, deadline: Instant) {
        self.0.send_replace(Some(deadline));
    }

    async fn wait(&self) -> Instant {
        let deadline = self.0.subscribe().wait_for(Option::is_some).await.ok().and_then(|deadline| *deadline);
        // There always is one, because `self` owns the sender.
        deadline.unwrap_or_else(Instant::now)
    }
}
