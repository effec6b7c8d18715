//! The console: what the whole cluster is doing, for the page at `GET /`, `larder top` and `GET /v1/hotkeys`.
//!
//! Every node samples its own counters (`samples.rs`), looks for `problems/`, and describes itself on request
//! (`local.rs`, `report.rs`). While a viewer is asking, its node collects those reports from all members (`gather.rs`)
//! and adds them up (`overview.rs`, `totals.rs`, `rankings.rs`, `history.rs`). `routes.rs` handles the HTTP requests,
//! and `page/` holds the browser's files.

mod changes;
mod empty_groups;
mod gather;
mod history;
mod largest;
mod local;
mod overview;
mod page;
mod problems;
mod rankings;
mod report;
mod routes;
mod samples;
pub(crate) mod text;
mod totals;
mod variants;

use std::{
    future::pending,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use larder::{
    cluster::{internal::EtcdQuotaWatch, locks::FenceRollback},
    http_api::{NodeApi, ProblemSource},
    origin::journal::Journal,
    peer::security::Caller,
};
use larder_core::{Error, ErrorKind, Locks, Node, Reporter, internal::Refusal, peer::PeerError};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::{
    sync::{Semaphore, watch},
    task::spawn_blocking,
    time::{Instant, MissedTickBehavior, interval},
};

use self::{
    changes::MemberChanges,
    empty_groups::PeersEmptyGroups,
    gather::Gatherer,
    largest::LargestScans,
    overview::Overview,
    problems::NodeChecks,
    report::Question,
    samples::{PortStats, Samples},
};
pub(crate) use self::{page::PageFile, report::query_condition, routes::ConsoleRoute};
use crate::{assemble::DaemonGroups, certificates::OtherCertificates, proxy::ProxyCounters, reload::Reload};

/// How often an unwatched node looks for problems and a new view, and checks whether a sample is due.
const RECORD_INTERVAL: Duration = Duration::from_secs(1);

/// The most responses that are built at once. They share the blocking threads with view changes and the journal, and
/// each takes milliseconds. Further viewers wait, within the listener's limit on connections.
const RENDERS_MAX: usize = 2;

/// The most keys that are inspected at once. Each asks all members.
const INSPECTIONS_MAX: usize = 4;

/// One node's part of the console.
pub(crate) struct Console {
    api: Arc<NodeApi>,
    journal: Option<Journal>,
    daemon: OnceLock<DaemonParts>,
    started: Instant,
    samples: Mutex<Samples>,
    changes: Mutex<MemberChanges>,
    checks: Mutex<NodeChecks>,
    empty_groups: Mutex<PeersEmptyGroups>,
    largest: Arc<tokio::sync::Mutex<LargestScans>>,
    gatherer: Gatherer,
    render_turns: Arc<Semaphore>,
    inspect_turns: Semaphore,
}

/// What only an assembled daemon can tell its console.
pub(crate) struct DaemonParts {
    /// The client of etcd, Consul or Redis, if that service manages the locks.
    pub(crate) external_locks: Option<Locks>,
    /// The latest loss of data in etcd or Consul, if that service manages the locks.
    pub(crate) fence_rollbacks: Option<watch::Receiver<Option<FenceRollback>>>,
    /// Why the last periodic request to the external lock service failed, if it did.
    pub(crate) lock_failure: Option<watch::Receiver<Option<String>>>,
    pub(crate) etcd_quota: Option<Arc<EtcdQuotaWatch>>,
    pub(crate) certificates: Arc<OtherCertificates>,
    pub(crate) masks_keys: bool,
    pub(crate) groups: Weak<DaemonGroups>,
    pub(crate) reload: Reload,
    pub(crate) redis: larder_redis::RedisServer,
    pub(crate) has_redis_port: bool,
    pub(crate) proxy: Option<Arc<ProxyCounters>>,
    /// Why a single node has no data directory.
    pub(crate) data_dir_failure: Option<String>,
}

impl Console {
    /// Creates the console, and makes it reply to the node's peers.
    pub(crate) fn new(api: Arc<NodeApi>, journal: Option<Journal>) -> Arc<Self> {
        let node = api.node().clone();
        let console = Arc::new(Self {
            api,
            journal,
            daemon: OnceLock::new(),
            started: Instant::now(),
            samples: Mutex::new(Samples::new(&node, &PortStats::default())),
            changes: Mutex::new(MemberChanges::new(node.view())),
            checks: Mutex::default(),
            empty_groups: Mutex::default(),
            largest: Arc::default(),
            gatherer: Gatherer::default(),
            render_turns: Arc::new(Semaphore::new(RENDERS_MAX)),
            inspect_turns: Semaphore::new(INSPECTIONS_MAX),
        });
        let reporter: Weak<Self> = Arc::downgrade(&console);
        console.api.set_problem_source(reporter.clone());
        node.set_reporter(reporter);
        console
    }

    /// Returns a future that records this node's history until the console is dropped, and tells the peers which
    /// groups are empty.
    pub(crate) fn record(self: &Arc<Self>, parts: DaemonParts) -> impl Future<Output = !> + use<> {
        self.daemon.get_or_init(|| parts);
        let console = Arc::downgrade(self);
        let telling = empty_groups::tell_peers(console.clone());
        let recording = async move {
            let mut ticks = interval(RECORD_INTERVAL);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                ticks.tick().await;
                let Some(console) = console.upgrade() else { return pending().await };
                let node = console.node();
                console.samples.lock().sample_if_due(node, &console.port_stats());
                if let Some(proxy) = console.proxy() {
                    proxy.traffic.tick();
                }
                console.changes.lock().note_view(node, &node.view(), node.clock().wall_ms());
                if let Some(daemon) = console.daemon.get() {
                    console.checks.lock().repeat(&console, daemon);
                }
            }
        };
        async move {
            tokio::select! {
                never = recording => never,
                never = telling => never,
            }
        }
    }

    fn node(&self) -> &Node {
        self.api.node()
    }

    fn masks_keys(&self) -> bool {
        self.daemon.get().is_some_and(|daemon| daemon.masks_keys)
    }

    fn proxy(&self) -> Option<&ProxyCounters> {
        self.daemon.get()?.proxy.as_deref()
    }

    /// Returns the proxy if it keeps its pages in `group`.
    fn proxy_of(&self, group: &str) -> Option<&ProxyCounters> {
        self.proxy().filter(|proxy| proxy.group == group)
    }

    fn port_stats(&self) -> PortStats {
        let with_redis = self.daemon.get().filter(|daemon| daemon.has_redis_port);
        PortStats {
            proxy: self.proxy().map(ProxyCounters::snapshot),
            redis: with_redis.map(|daemon| daemon.redis.stats()),
        }
    }

    async fn off_workers<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        // The work keeps its turn even if the client leaves.
        let turn = self.render_turns.clone().acquire_owned().await.map_err(overloaded)?;
        spawn_blocking(move || (work(), turn).0).await.map_err(overloaded)
    }

    /// Puts a question to a member, which may be this node.
    async fn ask<T: DeserializeOwned>(
        &self,
        member: &str,
        question: &Question,
        deadline: Instant,
    ) -> Result<T, PeerError> {
        let reply = if member == &**self.node().name() {
            self.reply_to(question).await.map_err(PeerError::Remote)?
        } else {
            let question = report::encode(question).map_err(PeerError::Remote)?;
            self.node().ask_for_report(member, question, deadline).await?
        };
        report::decode(&reply).map_err(PeerError::Remote)
    }
}

impl Reporter for Console {
    fn report(&self, question: Bytes) -> BoxFuture<'_, Result<Bytes, Error>> {
        Box::pin(async move { self.reply_to(&report::decode(&question)?).await })
    }
}

impl ProblemSource for Console {
    fn count_own(&self) -> Vec<(&'static str, u64)> {
        self.checks.lock().counts()
    }

    fn list_all(self: Arc<Self>, caller: &Caller) -> BoxFuture<'_, serde_json::Value> {
        Box::pin(async move {
            let round = self.gathering(None).await;
            Overview { round: &round, caller, node: self.node().name(), is_masked: self.masks_keys() }.problems()
        })
    }
}

/// Returns whether a member's error means that it cannot take part in the console.
fn is_unsupported(error: &PeerError) -> bool {
    matches!(error, PeerError::Remote(error) if Refusal::of(error) == Some(Refusal::Unsupported))
}

fn overloaded(error: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::Overloaded, error.to_string())
}
