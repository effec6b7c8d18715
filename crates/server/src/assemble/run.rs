//! Runs an assembled daemon: serves its ports until the node's shutdown closes them, and then closes its files.

use std::{future::pending, time::Duration};

use futures_util::{FutureExt, future::OptionFuture};
use larder::{Node, internal::DrainBudget, origin::behind::Behind, peer::security::Port};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout, timeout_at},
};

use super::{ClientSockets, Daemon, NodeFiles, ports::CloseSignal};
use crate::descriptors::ClientListener;
use crate::http::{self, HttpLimits, Operations};

impl Daemon {
    /// Announces the node as serving and runs until `shutdown` completes or an operator requests a drain.
    ///
    /// It then fails `/readyz` for `shutdown_delay`. After that, within `drain_timeout`, it tells its peers, hands over
    /// its slots, stops accepting clients, finishes in-flight requests and leaves. Returns the number of connections
    /// that were closed forcibly. Unless `drain_timeout` is set, the wait for copies may add five minutes.
    pub async fn run(self, shutdown: impl Future<Output = ()>) -> usize {
        let Self { node, groups, sockets, ports, api, stopping, reload, files, .. } = self;
        let ClientSockets { http: listener, admin: admin_listener, redis, proxy } = sockets;
        let export = self.exporter.map(|exporter| exporter.spawn());
        let security = api.security().clone();
        let mut tasks = JoinSet::new();
        tasks.spawn(reload.clone().follow_secrets().boxed());
        let admin = api.admin(Operations { draining: stopping.clone(), reload, journal: files.journal.clone() });
        tasks.spawn(admin.console().record(self.console).boxed());

        let limits = HttpLimits::default;
        let close_admin = CloseSignal::default();
        let port = (security.clone(), Port::Http);
        let admin = http::serve_secured(admin_listener, port, move |at| admin.at(at), limits(), close_admin.wait());
        let redis = OptionFuture::from(redis.map(|redis| {
            let measured = ports.redis.get_or_init(|| self.redis.clone()).clone();
            api.set_redis_source(move || measured.stats());
            Box::pin(redis.serve(self.redis, security.clone(), || ports.close.wait()))
        }));
        let proxy = OptionFuture::from(proxy.zip(self.pages).map(|(proxy, pages)| {
            let counters = proxy.counters();
            api.set_proxy_source(move || counters.snapshot());
            Box::pin(proxy.serve(pages, api.clone(), ports.close.wait()))
        }));
        api.follow_start_of(&node);
        let readiness = api.clone();
        node.peer_service().serve_clients(node.core().clone(), self.locks, move || readiness.is_ready());
        let port = (security.clone(), if self.addresses.peers.is_none() { Port::HttpWithNodes } else { Port::Http });
        let clients = http::serve_secured(
            ClientListener::http(listener),
            port,
            move |at| api.clients_at(at),
            limits(),
            ports.close.wait(),
        );
        let clients = async { tokio::join!(clients, redis, proxy) }.inspect(|_| ports.idle.notify_one());

        let lifecycle = async {
            tokio::select! {
                // A node that was never told to serve would skip its drain, and with it the snapshot.
                biased;
                never = serve(&node) => match never {},
                () = wait_for_stop(shutdown, &stopping, self.shutdown_delay) => {}
            }
            // Until now, a reload could add the first write-behind group.
            let behind = groups.final_flushers();
            node.shutdown().await;
            #[expect(clippy::expect_used, reason = "only a panic ends the shutdown of a serving node early")]
            let budget = *ports.budget.get().expect("the shutdown has passed on its budget");
            // The admin listener closes last, so that operators can see the node draining.
            close_admin.send(budget.last_step_until(budget.close_journal));
            (behind, budget)
        };
        // Boxed to keep the enclosing future small.
        let ((http_cut_off, redis_cut_off, proxy_cut_off), _, (behind, budget)) =
            tokio::join!(Box::pin(clients), admin, Box::pin(lifecycle));

        let locks_held_for = node.core().kept_locks().iter().map(|lock| lock.ttl_left).max();
        drop((groups, node));
        close_files(files, behind, locks_held_for.unwrap_or_default(), budget).await;
        if let Some(export) = export {
            export.finish(budget.end).await;
        }
        http_cut_off + redis_cut_off.unwrap_or(0) + proxy_cut_off.unwrap_or(0)
    }
}

/// Lets the node answer its peers and take keys.
async fn serve(node: &Node) -> ! {
    if let Err(error) = node.ready().await {
        tracing::warn!(%error, "the node has not become ready");
    }
    pending().await
}

/// Records when the locks of this run expire, and closes the journal.
async fn close_files(files: NodeFiles, behind: Option<Behind>, locks_held_for: Duration, budget: DrainBudget) {
    if let Some(behind) = behind {
        // Unflushed records are safe in the journal.
        let _in_time = timeout(budget.close_journal / 2, behind.close()).await;
    }
    if let Some(file) = files.lock_expiry
        && timeout_at(budget.last_step_until(Duration::ZERO), file.shorten(locks_held_for)).await.is_err()
    {
        tracing::warn!("the disk is too slow to record the locks, so the next start may delay them for a minute");
    }
    if let Some(journal) = files.journal
        && timeout_at(budget.last_step_until(Duration::ZERO), journal.close()).await.is_err()
    {
        tracing::warn!("the journal could not be closed in time: the next start checks it");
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
