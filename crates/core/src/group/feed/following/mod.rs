//! [`NodeFollower`]: keeps the groups of a node current that follow their [queries](crate::ports::query_feed) (T8, T9).
//!
//! For each database, one member is the *decoder*. It reads the changes, and sends each member one *report* for all
//! groups. Another member is the *standby*, which only keeps a place in the database's log to go on from. Every node asks
//! the decoder regularly up to which time it is current, and serves from its cache under a *lease* from that time. It does
//! not rely on being told of a failure, because a decoder that has crashed, hangs or has another query tells nobody.
//!
//! | File | Job |
//! |---|---|
//! | `query.rs` | the state of one group's query, and its subscription |
//! | `lease.rs` | whether the group may serve, and how it catches up after a gap |
//! | `log.rs`, `delivery.rs` | the decoder's reports |
//! | `answers.rs` | what a node says about its queries |
//! | `peers.rs`, `rounds.rs` | what it has heard from the others, and what it does about that |
//! | `election.rs` | who listens, and who decodes |
//! | `sync.rs` | the wait for earlier commits |

mod answers;
mod delivery;
mod election;
mod lease;
mod log;
mod peers;
pub(super) mod previous_release;
mod query;
mod rounds;
mod sync;

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use futures_util::future::{AbortHandle, abortable};
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

pub(super) use self::query::FollowedQuery;
pub use self::query::FollowingReport;
use self::{log::ReportLog, peers::PeerTable};
use crate::{cluster::Cluster, group::cache::FOLLOW_LEASE};

/// How long a peer has to answer. A silent one counts as not listening.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// A decoder is replaced once its latest confirmation is this old. The standby can read old rows for a little longer.
const STALL_TIME: Duration = Duration::from_millis(2_500);

pub(crate) struct NodeFollower {
    cluster: Arc<Cluster>,
    /// By the names of their groups.
    queries: RwLock<BTreeMap<Arc<str>, Arc<FollowedQuery>>>,
    /// Empty unless this node decodes.
    log: Mutex<ReportLog>,
    peers: Mutex<PeerTable>,
    /// Whether most members don't answer. Their `sync` does not wait for this node, which therefore takes no lease.
    is_outnumbered: AtomicBool,
    /// Notified when the log has something new to send.
    has_reports: Notify,
    /// Notified when a query is current up to a later time, here or on another member.
    progress: Notify,
    /// Notified when the next round of questions should not wait.
    ask_now: Notify,
    /// These run while there are queries.
    tasks: Mutex<Vec<OwnedTask>>,
}

/// A task that ends when this is dropped.
struct OwnedTask(AbortHandle);

impl Drop for OwnedTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl NodeFollower {
    pub(crate) fn new(cluster: Arc<Cluster>) -> Self {
        Self {
            cluster,
            queries: RwLock::default(),
            log: Mutex::default(),
            peers: Mutex::default(),
            is_outnumbered: AtomicBool::default(),
            has_reports: Notify::new(),
            progress: Notify::new(),
            ask_now: Notify::new(),
            tasks: Mutex::default(),
        }
    }

    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) -> OwnedTask {
        let (task, handle) = abortable(work);
        self.cluster.runtime().spawn(async move { task.await.unwrap_or_default() });
        OwnedTask(handle)
    }

    fn add(self: &Arc<Self>, query: &Arc<FollowedQuery>) {
        let mut tasks = self.tasks.lock();
        self.queries.write().insert(query.group().clone(), query.clone());
        if tasks.is_empty() {
            *tasks = vec![self.spawn(self.clone().run_rounds()), self.spawn(self.clone().deliver_reports())];
        }
        self.ask_now.notify_one();
    }

    fn remove(&self, query: &Arc<FollowedQuery>) {
        let mut tasks = self.tasks.lock();
        let mut queries = self.queries.write();
        // The name may already belong to another group.
        queries.retain(|_, other| !Arc::ptr_eq(other, query));
        let is_last = queries.is_empty();
        drop(queries);
        if is_last {
            tasks.clear();
            *self.log.lock() = ReportLog::default();
            *self.peers.lock() = PeerTable::default();
        }
    }

    fn query(&self, group: &str) -> Option<Arc<FollowedQuery>> {
        self.queries.read().get(group).cloned()
    }

    fn all_queries(&self) -> Vec<Arc<FollowedQuery>> {
        self.queries.read().values().cloned().collect()
    }
}
