//! Waits until every earlier commit has been applied on all nodes, so that a client can read its own writes (T8).

use std::{pin::pin, time::Duration};

use futures_util::{StreamExt, stream};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::{FeedState, LISTENERS, confirmations::FOLLOW_LEASE, state::BEAT_INTERVAL};
use crate::{
    Error, ErrorKind,
    message::{FeedStatus, TIMEOUT_MAX, call},
};

/// How long a listener tries. That outlasts the lease of a member that it can't reach.
const SYNC_TIME_MAX: Duration = Duration::from_secs(30);

/// How long the other members may take to answer once one listener has applied the commits. One is enough, but the
/// other's late invalidations would remove what the caller loads next.
const STRAGGLER_WAIT: Duration = Duration::from_millis(50);

const RETRY_AFTER: Duration = Duration::from_secs(1);

impl FeedState {
    pub(in crate::group) async fn sync(&self, timeout: Duration) -> Result<(), Error> {
        let Some(query) = &self.query else {
            let message = "the group does not follow its origin: set follow = true on a PostgreSQL origin";
            return Err(Error::new(ErrorKind::Invalid, message));
        };
        self.cluster.check_running()?;
        let began = Instant::now();
        let mut deadline = began + timeout.min(TIMEOUT_MAX);
        let call = call::sync_feed(self.cache.name().clone(), query.id);
        let peers = self.cluster.ask_all(self.cluster.view().peer_names(), call, timeout.min(SYNC_TIME_MAX));
        let own = stream::once(async { self.apply_earlier_commits(self.cluster.name()).await.ok() });
        let mut statuses = pin!(stream::select(own, peers.map(|(_, reply)| reply.ok())));
        let (mut listeners, mut is_applied) = (0, false);
        let is_applied = loop {
            // A member that one listener can't reach may have its lease from the other, but not for longer than this.
            let until = if listeners > 0 { deadline.min(began + FOLLOW_LEASE) } else { deadline };
            let status = match timeout_at(until, statuses.next()).await {
                Ok(Some(status)) => status,
                Ok(None) if is_applied || listeners == 0 => break is_applied,
                Ok(None) | Err(_) => {
                    sleep_until(until).await;
                    break is_applied || listeners > 0 && began.elapsed() >= FOLLOW_LEASE;
                }
            };
            let Some(status) = status else { continue };
            if status.query != Some(query.id) {
                return Err(unsynced_error("the nodes have different queries for the group: finish the deploy"));
            }
            let Some(lag) = status.lag else { continue };
            listeners += 1;
            if lag < FOLLOW_LEASE || listeners >= LISTENERS {
                is_applied = true;
                deadline = deadline.min(Instant::now() + STRAGGLER_WAIT);
            }
        };
        if !is_applied {
            return Err(unsynced_error("the group is not followed, or its feed is behind: see `larder status`"));
        }
        if self.cache.is_bypassed() {
            query.poll_now.notify_one();
        }
        Ok(())
    }

    /// Returns this node's status. If that shows a listener, all commits from before the call have been applied on each
    /// member, or the member has lost its lease.
    pub(super) async fn apply_earlier_commits(&self, asker: &str) -> Result<FeedStatus, Error> {
        let began = Instant::now();
        let Some(query) = &self.query else { return Ok(self.status_for(asker)) };
        query.hasten();
        while began.elapsed() < SYNC_TIME_MAX {
            let progress = self.invalidations.courier.progress.notified();
            let status = self.status_for(asker);
            let is_settled =
                |peer: &str| query.confirmations.has_applied(peer, began) || query.confirmations.has_lapsed(peer);
            let is_applied = query.confirmations.has_applied(self.cluster.name(), began)
                && self.cluster.view().peer_names().iter().all(|peer| is_settled(peer));
            if status.lag.is_none() || is_applied {
                return self.cluster.check_quorum().map(|()| status);
            }
            // Nothing announces that a lease has ended, or that the feed has failed.
            let _has_progressed = timeout(BEAT_INTERVAL, progress).await;
        }
        Err(unsynced_error("the feed is behind: try again"))
    }
}

fn unsynced_error(cause: &str) -> Error {
    let message = format!("earlier commits can't be confirmed, because {cause}");
    Error::new(ErrorKind::NoAuthority, message).with_retry_after(RETRY_AFTER)
}
