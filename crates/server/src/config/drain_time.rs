//! [`DrainTime`]: how long a stopping node may take, which depends on whether the user has set `drain_timeout`.

use std::time::Duration;

use larder::lifecycle::COPY_OVERTIME_MAX;

use super::{NodeConfig, Settings, section::defaults};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct DrainTime {
    pub(crate) timeout: Duration,
    /// How much longer the node may wait for copies.
    pub(crate) copy_overtime: Duration,
}

impl Settings {
    pub(crate) fn drain_time(&self) -> DrainTime {
        // A program sets the field without writing the key.
        let is_changed = self.node.drain_timeout != defaults::<NodeConfig>().drain_timeout;
        if self.is_given("node.drain_timeout") || is_changed {
            DrainTime { timeout: self.node.drain_timeout, copy_overtime: Duration::ZERO }
        } else {
            DrainTime { timeout: self.node.soft_drain_timeout, copy_overtime: COPY_OVERTIME_MAX }
        }
    }
}
