//! [`DrainTime`]: how long a stopping node may take, which depends on whether the user has set `drain_timeout`.

use std::time::Duration;

use larder::internal::COPY_OVERTIME_MAX;

use super::Settings;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct DrainTime {
    pub(crate) timeout: Duration,
    /// How much longer the node may wait for copies.
    pub(crate) copy_overtime: Duration,
}

impl Settings {
    pub(crate) fn drain_time(&self) -> DrainTime {
        if self.node.drain_timeout.is_stated {
            DrainTime { timeout: self.node.drain_timeout.value, copy_overtime: Duration::ZERO }
        } else {
            DrainTime { timeout: self.node.soft_drain_timeout, copy_overtime: COPY_OVERTIME_MAX }
        }
    }
}
