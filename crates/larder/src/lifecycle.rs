//! The steps of joining and leaving a cluster that [`Node`](crate::Node) shares with the daemon, which has listeners and
//! a journal of its own to stop in between.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use larder_core::{
    Error, ErrorKind, Member, MemberState, Members, Membership, NodeIdentity, behind::Records, placement::Slot,
    roll_call::RollCall,
};
use larder_peer::{
    grpc::{GrpcTransport, MemberRefusal},
    security::Security,
};
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// How often a starting node asks again a member that does not know its host. A DNS answer or an operator's new list
/// takes seconds to arrive.
const ACCEPTANCE_INTERVAL: Duration = Duration::from_millis(500);

/// How long a node waits while it disagrees with the members about certificates. It then leaves, because every
/// invalidation and recovery waits for each listed member. This is enough for the other nodes of a cluster to start,
/// and less than the default join timeout, whose error could not name the reason.
const DISAGREEMENT_TIME_MAX: Duration = Duration::from_secs(25);

/// How often a node repeats why it has not started.
const WAITING_WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// The minimum time allowed for leaving the cluster and for closing the journal, even if the drain timeout has passed.
/// Both normally take milliseconds, while skipping them costs peers seconds.
pub const LAST_STEP_TIME_MIN: Duration = Duration::from_millis(100);

/// How the drain timeout is divided among the shutdown steps. Unused time carries over to later steps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct DrainBudget {
    /// The drain timeout. Time not allotted below goes to in-flight requests.
    pub total: Duration,
    /// Time for flushing write-behind records: half at the start of the drain and half at the end.
    pub flush: Duration,
    /// Time for handing slots over to their new owners.
    pub hand_over: Duration,
    /// Time for handing change feeds over, alongside the slots. The default covers the six seconds that it takes at
    /// most.
    pub feeds: Duration,
    /// Time for leaving the cluster and finishing admin requests.
    pub leave: Duration,
}

impl DrainBudget {
    /// Divides `total` among the steps that apply to this node.
    #[must_use]
    pub fn new(total: Duration, is_registered: bool, writes_behind: bool) -> Self {
        let part = |applies: bool, divisor: u32| if applies { total / divisor } else { Duration::ZERO };
        // A node that does not register itself cannot announce that it is draining, so it skips these steps.
        let (hand_over, leave) = (part(is_registered, 2), part(is_registered, 10));
        Self { total, flush: part(writes_behind, 4), hand_over, feeds: total / 20 * 13, leave }
    }
}

/// Lets the nodes that `dns` lists announce themselves over the link.
pub fn announced_over_link(
    dns: Arc<dyn Membership>,
    identity: NodeIdentity,
    security: &Security,
) -> Arc<dyn Membership> {
    // A node's certificate must be accepted before it can announce itself.
    security.follow(&dns);
    Arc::new(RollCall::new(dns, identity, GrpcTransport::with_security(security.clone())))
}

/// Returns whether the member `name` takes keys.
#[must_use]
pub fn is_listed_as_serving(members: &Members, name: &str) -> bool {
    members.position(name).is_some_and(|index| members[index].takes_keys())
}

/// Announces that this node is joining, then starts it. On failure, or if `stop` completes first, the node leaves
/// within `leave_time_max`. Otherwise peers would wait until its lease expired or they detected its failure.
///
/// # Errors
///
/// The error of the announcement or of `start`.
pub async fn join<T>(
    membership: &dyn Membership,
    leave_time_max: Duration,
    start: impl Future<Output = Result<T, Error>>,
    stop: impl Future<Output = ()>,
) -> Result<Option<T>, Error> {
    let joined = async {
        membership.announce(MemberState::Joining).await?;
        start.await.map(Some)
    };
    let joined = tokio::select! {
        joined = joined => joined,
        () = stop => Ok(None),
    };
    if !matches!(joined, Ok(Some(_))) && timeout(leave_time_max, membership.leave()).await.is_err() {
        tracing::warn!("timed out notifying peers that this node will not join");
    }
    joined
}

/// Waits while a member's list lacks this node's host, or while the members disagree with it about certificates.
/// Otherwise this node would consider those members unreachable, and serve keys that they still serve (C4).
///
/// `address` is the node's own, unless the member list has another. Run [`GrpcTransport::answer_while_waiting`]
/// meanwhile.
///
/// # Errors
///
/// Fails if no peer would ever accept the certificate, or if a disagreement about certificates lasts for 25 seconds.
pub async fn wait_until_accepted(
    security: &Security,
    (identity, address): (&NodeIdentity, &str),
    membership: &dyn Membership,
) -> Result<(), Error> {
    let (transport, lists) = (GrpcTransport::with_security(security.clone()), membership.members());
    let members = lists.borrow().clone();
    let address = members.position(identity.name()).map_or(address, |me| &members[me].address);
    security.check_own_certificate(address)?;
    let (mut refusing, mut warned_at, mut disagreeing_since) = (Vec::new(), None::<Instant>, None);
    loop {
        let members = lists.borrow().clone();
        refusing = transport.find_refusing_members((identity, address), &members, &refusing).await;
        let Some(MemberRefusal { member, reason, .. }) = refusing.first() else { return Ok(()) };
        if warned_at.is_none_or(|at| at.elapsed() >= WAITING_WARNING_INTERVAL) {
            warned_at = Some(Instant::now());
            tracing::warn!(%member, members = refusing.len(), "waiting to start until the members accept this node: {reason}");
        }
        match refusing.iter().find(|refusal| refusal.is_about_certificates()) {
            Some(MemberRefusal { member, reason, .. })
                if disagreeing_since.get_or_insert_with(Instant::now).elapsed() >= DISAGREEMENT_TIME_MAX =>
            {
                let message = format!("this node and member {member:?} disagree about certificates: {reason}");
                return Err(Error::new(ErrorKind::Forbidden, message));
            }
            Some(_) => {}
            None => disagreeing_since = None,
        }
        sleep(ACCEPTANCE_INTERVAL).await;
    }
}

/// Announces this node's state and logs a failure. Waits for as long as the registry is unreachable.
pub async fn announce(membership: &dyn Membership, state: MemberState) {
    if let Err(error) = membership.announce(state).await {
        tracing::error!(%state, %error, "failed to announce this node's state to its peers");
    }
}

/// Waits for at most `within` until peers have taken over the slots, entries and records of a draining node (H3). The
/// node starts no flush after `flushed_by`.
pub async fn hand_over(node: &larder_core::Node, within: Duration, flushed_by: Instant) {
    let handed_over = async {
        node.handed_over().await;
        // Unflushed records reach a slot's new owner shortly after the slot itself.
        let now = Instant::now();
        node.drain_records(flushed_by.max(now), now + within).await;
    };
    if timeout(within, handed_over).await.is_err() && !within.is_zero() {
        tracing::warn!("the other nodes did not take over all slots in time: they will reload those keys");
    }
}

/// Waits until other nodes follow the change feeds that only this one has followed without a gap (T3).
pub async fn hand_over_feeds(node: &larder_core::Node, within: Duration) {
    let groups = node.groups();
    if timeout(within, join_all(groups.iter().map(larder_core::Group::hand_over_feed))).await.is_err() {
        tracing::warn!(
            "no other node took over a change feed in time, so its group may be reloaded: raise the drain timeout"
        );
    }
}

/// Flushes for at most `within` and then starts no more flushes, if a peer may take this node's slots over. Returns
/// whether that is so.
///
/// Call this before the peer port closes. From then on the node hears no claim, so a flush could overwrite what a
/// slot's new owner has flushed. That owner recovers the remaining records from their replicas (B4).
pub async fn end_flushing_before_takeover(
    node: &larder_core::Node,
    membership: &dyn Membership,
    records: &dyn Records,
    within: Duration,
) -> bool {
    // A joining member holds replicas too, and may start to serve at any moment.
    let is_successor =
        |member: &Member| member.weight > 0 && member.state != MemberState::Draining && member.name != *node.name();
    if membership.is_fixed() || !node.view().members().iter().any(is_successor) {
        return false;
    }
    // The second half of the time is for the flushes that have started.
    let start = Instant::now();
    records.drain(start + within / 2).await;
    warn_of_unflushed(records.drain(Instant::now()).await);
    records.release(Arc::new(Slot::all().collect()), start + within).await;
    true
}

/// Logs that a stopping node has not flushed the writes to this many keys, unless there are none.
pub fn warn_of_unflushed(keys: usize) {
    if keys > 0 {
        tracing::warn!(keys, "not all writes reached their origins in time: the journal keeps them");
    }
}

/// Logs that a stopping node has this many dead letters, unless there are none.
pub fn warn_of_dead_letters(count: u64) {
    if count > 0 {
        tracing::error!(
            count,
            "this node stops with dead letters, which no other node has: keep its data directory, start it again, and \
             retry or drop them"
        );
    }
}

/// Removes this node from the member list, and gives up at `until`.
pub async fn leave(membership: &dyn Membership, until: Instant) {
    if timeout_at(until, membership.leave()).await.is_err() {
        tracing::warn!("timed out notifying peers that this node is leaving: they will detect it as failed");
    }
}

#[cfg(test)]
mod tests {
    use std::{
        future::{pending, ready},
        sync::Mutex,
    };

    use futures_util::future::BoxFuture;
    use larder_core::Members;
    use tokio::sync::watch;

    use super::*;

    /// A membership that records this node's announcements.
    #[derive(Default)]
    struct FakeMembership {
        events: Mutex<Vec<&'static str>>,
        is_unreachable: bool,
    }

    impl Membership for FakeMembership {
        fn members(&self) -> watch::Receiver<Members> {
            watch::channel(Members::default()).1
        }

        fn announce(&self, _: MemberState) -> BoxFuture<'_, Result<(), Error>> {
            self.events.lock().unwrap().push("joins");
            if self.is_unreachable { Box::pin(pending()) } else { Box::pin(ready(Ok(()))) }
        }

        fn leave(&self) -> BoxFuture<'_, ()> {
            self.events.lock().unwrap().push("leaves");
            if self.is_unreachable { Box::pin(pending()) } else { Box::pin(ready(())) }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn node_leaves_if_startup_fails_or_is_cancelled() {
        let second = Duration::from_secs(1);
        let registry = FakeMembership::default();
        let failed = async { Err::<(), _>(Error::new(ErrorKind::Invalid, "no such thing")) };
        assert!(join(&registry, second, failed, pending()).await.is_err());
        assert_eq!(registry.events.lock().unwrap().split_off(0), ["joins", "leaves"]);
        assert_eq!(join(&registry, second, async { Ok(()) }, pending()).await.unwrap(), Some(()));
        assert_eq!(registry.events.lock().unwrap().split_off(0), ["joins"]);

        let registry = FakeMembership { is_unreachable: true, ..FakeMembership::default() };
        let stop = tokio::time::sleep(second);
        let started = tokio::time::Instant::now();
        assert_eq!(join(&registry, second, async { Ok(()) }, stop).await.unwrap(), None);
        assert_eq!(registry.events.lock().unwrap().split_off(0), ["joins", "leaves"]);
        assert_eq!(started.elapsed(), 2 * second, "leaving should time out when the registry is unreachable");
    }
}
