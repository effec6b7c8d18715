//! [`CutOff`] decides when a node without a quorum turns its clients away.
//!
//! A load balancer steers only new connections, and Redis clients keep theirs after an error reply. They reach a healthy
//! node only if this one closes their connections.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use larder_core::{Error, Node};
use tokio::time::sleep;

/// The time between two checks of the quorum.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How many checks in a row must fail. That takes three seconds, so a short lapse costs no connection, and a load
/// balancer has noticed before the clients reconnect. A pause of the process counts as one check.
const FAILED_CHECKS_MAX: u32 = 12;

/// The reply to a new client. It names no node, because the client has not authenticated.
pub(crate) const CUT_OFF_REPLY: &str = "ERR no-authority: this node is in touch with fewer than min_members members: \
                                        use another node, or restore the others or the network";

/// Whether a node has lacked its quorum for a while.
pub(crate) struct CutOff<'n> {
    node: &'n Node,
    has_begun: AtomicBool,
}

impl<'n> CutOff<'n> {
    pub(crate) fn new(node: &'n Node) -> Self {
        Self { node, has_begun: AtomicBool::new(false) }
    }

    /// Returns whether new clients are refused, and ends the cut-off if the quorum is back.
    pub(crate) fn is_in_effect(&self) -> bool {
        if self.node.check_quorum().is_ok() && self.has_begun.swap(false, Relaxed) {
            tracing::info!("accepting Redis connections again");
        }
        self.has_begun.load(Relaxed)
    }

    /// Waits until any current cut-off has ended and the next one begins. Returns its cause.
    pub(crate) async fn wait_for_next(&self) -> Error {
        while self.is_in_effect() {
            sleep(CHECK_INTERVAL).await;
        }
        let mut failed_checks = 0;
        loop {
            sleep(CHECK_INTERVAL).await;
            let Err(cause) = self.node.check_quorum() else {
                failed_checks = 0;
                continue;
            };
            failed_checks += 1;
            if failed_checks == FAILED_CHECKS_MAX {
                self.has_begun.store(true, Relaxed);
                return cause;
            }
        }
    }
}
