//! Reserves timestamps in the journal before they are used, so that a restarted node issues only versions above all its
//! earlier ones (V2).

use std::time::Duration;

use futures_util::FutureExt;
use larder_core::{Error, Node, lock::LOCK_TTL_MAX, version::HybridTime};
use larder_origin::journal::{Journal, JournalError, RESERVATION_LEAD_MAX};
use tokio::{
    task::{AbortHandle, JoinSet},
    time::sleep,
};

/// How far past the hybrid clock to reserve when that clock is ahead of the cluster clock. This covers millions of
/// versions. A larger margin would push the clock further ahead on each quick restart.
const HYBRID_CLOCK_MARGIN: Duration = Duration::from_millis(100);

/// How often the reservation is renewed. The remaining margin covers many commits on a busy disk, so writes rarely wait
/// for a renewal.
const RENEW_AFTER: Duration = Duration::from_secs(5);

/// The backoff after the disk was full or overloaded.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The journal in which a node reserves its timestamps, and the task that does so.
pub(crate) struct ClockReservation {
    pub(crate) journal: Journal,
    renewals: AbortHandle,
}

impl ClockReservation {
    /// Advances the node's clock past every timestamp in the journal. The node then issues only the versions that a new
    /// task in `tasks` reserves. `is_fixed` means that the membership is static.
    pub(crate) fn start(node: &Node, journal: Journal, is_fixed: bool, tasks: &mut JoinSet<()>) -> Self {
        let identity = node.identity();
        identity.start_above(journal.clock_floor());
        identity.reserve().begin();
        let renewals = tasks.spawn(renew_reservation(node.clone(), journal.clone(), is_fixed).boxed());
        Self { journal, renewals }
    }
}

/// Stops renewing the `reservation`. Returns a time that no reservation of this run exceeds, even one that is still
/// being written, and that the first one of any later run does.
pub(crate) fn end_reservation(node: &Node, reservation: Option<ClockReservation>) -> u64 {
    let identity = node.identity();
    let mut reserved = identity.reading();
    if let Some(ClockReservation { journal, renewals }) = reservation {
        renewals.abort();
        reserved = reserved.max(journal.clock_floor());
    }
    reserved.wall_ms().max(identity.cluster_clock().wall_ms() + RESERVATION_LEAD_MAX.as_millis() as u64)
}

/// Lets a node with a static membership grant locks as soon as those of the journal's earlier runs have expired.
pub(crate) fn limit_earlier_locks(node: &Node, journal: &Journal) {
    node.limit_earlier_locks(earlier_locks_remaining(journal.clock_floor(), node.identity().wall_ms()));
}

/// Returns how much longer a lock from an earlier run may be held. That run granted no lock after `floor`, the end of
/// its reservation, because fencing tokens must be reserved too.
fn earlier_locks_remaining(floor: HybridTime, now_ms: u64) -> Duration {
    if floor == HybridTime::default() {
        return Duration::ZERO;
    }
    let end_ms = floor.wall_ms().saturating_add(LOCK_TTL_MAX.as_millis() as u64);
    Duration::from_millis(end_ms.saturating_sub(now_ms)).min(LOCK_TTL_MAX)
}

/// Renews the reservation until the journal is closed or fails permanently.
///
/// After a failure, the node goes on like one that has no disk, unless its membership `is_fixed`. Its next run would
/// then conclude from the old reservation that no lock is held.
async fn renew_reservation(node: Node, journal: Journal, is_fixed: bool) {
    let identity = node.identity();
    let reserve = identity.reserve();
    loop {
        let ahead_of = |ms: u64, ahead: Duration| ms.saturating_add(ahead.as_millis() as u64);
        let until_ms = ahead_of(identity.cluster_clock().wall_ms(), RESERVATION_LEAD_MAX)
            .max(ahead_of(identity.reading().wall_ms(), HYBRID_CLOCK_MARGIN));
        let until = HybridTime::from_bits(until_ms << 16);
        let delay = match journal.reserve_clock(until).await {
            Ok(()) => {
                reserve.extend(until);
                RENEW_AFTER
            }
            Err(error) if error.is_retryable() => {
                reserve.delay(Error::from(error));
                RETRY_AFTER
            }
            Err(error @ JournalError::Closed) => return reserve.end(Error::from(error)),
            Err(error) if is_fixed => {
                tracing::error!(%error, "this node no longer grants locks or writes to origins");
                // The error of the failed commit would tell callers that their write may have been applied.
                return reserve.end(Error::from(journal.failure().unwrap_or(error)));
            }
            Err(error) => {
                tracing::error!(%error, "this node can't reserve its clock on disk, and goes on without that");
                return reserve.extend(HybridTime::from_bits(u64::MAX));
            }
        };
        tokio::select! {
            () = sleep(delay) => {}
            () = reserve.wanted(), if delay == RENEW_AFTER => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locks_of_earlier_run_expire_a_minute_after_last_reservation() {
        let remaining = |floor_ms: u64, now_ms| earlier_locks_remaining(HybridTime::from_bits(floor_ms << 16), now_ms);
        assert_eq!(remaining(0, 5), Duration::ZERO, "no earlier run");
        assert_eq!(remaining(100_000, 130_000), Duration::from_secs(30));
        assert_eq!(remaining(100_000, 160_000), Duration::ZERO);
        assert_eq!(remaining(100_000, 50_000), LOCK_TTL_MAX, "the clock was set back");
    }
}
