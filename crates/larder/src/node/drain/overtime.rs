//! Keeps a stopping node beyond its drain timeout while its peers still copy values that depend on it (H3).
//!
//! The time for that grows with the data, so no default timeout fits. All other steps keep their deadlines.

use std::time::Duration;

use larder_core::{
    View,
    internal::{CopyDemand, StoppingNode},
};
use tokio::time::{Instant, sleep, timeout_at};

/// How much longer than its timeout a drain may wait for copies, unless the user has set that timeout. A link of
/// 1 Gbit/s moves about 30 GB in this time. The grace periods in `deploy/` allow for it.
pub const COPY_OVERTIME_MAX: Duration = Duration::from_secs(300);

/// How long the node stays while no member is copying. A member that has crashed is replaced sooner.
const COPY_STALL_MAX: Duration = Duration::from_secs(20);

/// How often the members are asked.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Waits until no peer needs this node's values, the copying has stalled, or `until` has come.
pub(super) async fn stay_for_copies(stopping: &StoppingNode<'_>, first_view: &View, until: Instant) {
    let mut progressed_at = Instant::now();
    let mut is_staying = false;
    while Instant::now() < until
        && let Ok(demand) = timeout_at(until, stopping.copy_demand(first_view)).await
    {
        match demand {
            CopyDemand::Unneeded => {
                // A member that misses the notice counts the departure as a failure.
                let _in_time = timeout_at(until, stopping.retire_as_backup()).await;
                return;
            }
            CopyDemand::Copying => progressed_at = Instant::now(),
            CopyDemand::Stalled if progressed_at.elapsed() < COPY_STALL_MAX => {}
            CopyDemand::Stalled => {
                tracing::warn!(
                    "this node leaves although some slots still lack a copy, because no member has been copying for \
                     {COPY_STALL_MAX:?}: check that the others are running, can reach each other and have room"
                );
                return;
            }
        }
        if !is_staying {
            is_staying = true;
            let seconds_max = until.saturating_duration_since(Instant::now()).as_secs();
            tracing::info!(seconds_max, "this node stays until the others have copied its values");
        }
        sleep(POLL_INTERVAL.min(until.saturating_duration_since(Instant::now()))).await;
    }
    if is_staying {
        warn_of_missing_copies();
    }
}

pub(super) fn warn_of_missing_copies() {
    tracing::warn!("this node leaves although some slots still lack a copy: raise the drain timeout");
}
