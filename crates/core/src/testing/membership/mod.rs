//! Contract tests for [`Membership`](crate::Membership): one suite for [externally supplied](configured) member lists,
//! and one for backends where nodes [register](registered) themselves.

use std::time::Duration;

use tokio::{sync::watch, time::timeout};

use crate::{Member, Members};

pub mod configured;
pub mod registered;

/// Timeout for a member list to propagate. Generous, so that tests pass on a busy machine.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Waits until `receiver` holds the `expected` members.
async fn wait_for_members(receiver: &mut watch::Receiver<Members>, expected: &[Member]) {
    let expected = sorted(expected);
    let arrived = timeout(PROPAGATION_TIMEOUT, receiver.wait_for(|members| *members == expected)).await;
    let arrived = arrived.map(|result| result.expect("the membership has not ended").clone());
    assert!(arrived.is_ok(), "timed out waiting for {expected:?}, current list is {:?}", *receiver.borrow());
}

fn sorted(members: &[Member]) -> Members {
    Members::new(members.iter().cloned()).expect("valid member list")
}
