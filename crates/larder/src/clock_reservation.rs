//! Keeps a node's clock reserved in its journal, so that a restart goes on above every version that it gave (rule V2).

use std::time::Duration;

use larder_core::{Error, Node, lock::LOCK_TTL_MAX, version::HybridTime};
use larder_origin::journal::{Journal, JournalError};
use tokio::time::sleep;

/// How far ahead of the wall clock the node's is reserved. By so much it may run ahead after a restart, which has to stay well below the
/// minute that other nodes bear.
const WALL_CLOCK_MARGIN: Duration = Duration::from_secs(10);

/// How far ahead of the node's clock, where that runs ahead of the wall already and only counts: room for millions of versions. No more, or a
/// node that is started again and again would run further ahead each time.
const HYBRID_CLOCK_MARGIN: Duration = Duration::from_millis(100);

/// When it is reserved anew: while there is as much left as a busy disk takes for many a commit. So hardly a write waits for it.
const RENEW_AFTER: Duration = Duration::from_secs(5);

/// The pause after a disk had no room, or too much to do.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Has the node go on above all that is in the journal. From here on no version goes out that is not reserved: that is what [`renew_reservation`] is
/// for. `is_fixed`: its members never change.
pub(crate) fn restore_clock(node: &Node, journal: &Journal, is_fixed: bool) {
    let (standing, floor) = (node.identity(), journal.clock_floor());
    if is_fixed {
        node.limit_earlier_locks(earlier_locks_remaining(floor, standing.wall_ms()));
    }
    let ahead = Duration::from_millis(floor.wall_ms().saturating_sub(standing.wall_ms()));
    if ahead > WALL_CLOCK_MARGIN {
        let ahead = ahead.as_secs();
        tracing::warn!(
            "the node's clock goes on {ahead} s ahead of the wall clock, which was turned back or was wrong before: from 60 s \
             on the other nodes do not listen"
        );
    }
    standing.start_above(floor);
    standing.reserve().begin();
}

/// For how long a lock may be held yet that an earlier run granted, which reserved the clock up to `floor`. No fence is given that is not
/// reserved.
fn earlier_locks_remaining(floor: HybridTime, now_ms: u64) -> Duration {
    if floor == HybridTime::default() {
        return Duration::ZERO;
    }
    let end_ms = floor.wall_ms().saturating_add(LOCK_TTL_MAX.as_millis() as u64);
    Duration::from_millis(end_ms.saturating_sub(now_ms)).min(LOCK_TTL_MAX)
}

/// Reserves the clock ahead, until the journal takes nothing any more.
pub(crate) async fn renew_reservation(node: Node, journal: Journal) {
    let standing = node.identity();
    let reserve = standing.reserve();
    loop {
        let ahead_of = |ms: u64, ahead: Duration| ms.saturating_add(ahead.as_millis() as u64);
        let until_ms = ahead_of(standing.wall_ms(), WALL_CLOCK_MARGIN)
            .max(ahead_of(standing.reading().wall_ms(), HYBRID_CLOCK_MARGIN));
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
            Err(error) => {
                // Nothing will be written there any more, and so nothing anywhere (rule B7).
                if !matches!(error, JournalError::Closed) {
                    tracing::error!(%error, "this node takes no writes any more");
                }
                return reserve.end(Error::from(error));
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
        assert_eq!(remaining(0, 5), Duration::ZERO, "there was none");
        assert_eq!(remaining(100_000, 130_000), Duration::from_secs(30));
        assert_eq!(remaining(100_000, 160_000), Duration::ZERO);
        assert_eq!(remaining(100_000, 50_000), LOCK_TTL_MAX, "the clock was set back");
    }
}
