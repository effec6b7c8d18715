//! [`Traffic`]: what the HTTP clients and the Redis clients of a row share.

use std::{
    cell::{Cell, RefCell},
    sync::Arc,
    time::Duration,
};

use larder_testkit::{
    http::client::{get, send_request},
    poll::POLL_INTERVAL,
    pool::ClientControl,
};
use tokio::time::{Instant, sleep};

use super::platform::ADDED_GROUP;
use crate::support::{
    balancer::{BalancedNode, Balancer},
    checker::Checker,
};

/// Chooses the node for each request, and collects what went wrong, so that the row can count it.
#[derive(Default)]
pub(super) struct Traffic {
    balancer: Balancer,
    turn: Cell<usize>,
    /// Counts a Redis pipeline as one request. A latency excludes the wait for a ready node.
    pub(super) control: ClientControl,
    pub(super) checker: Checker,
    pub(super) failed: RefCell<Vec<String>>,
    /// The reads that showed a wrong value or expiry.
    pub(super) lost: RefCell<Vec<String>>,
}

impl Traffic {
    pub(super) fn new(balancer: Balancer) -> Self {
        Self { balancer, ..Self::default() }
    }

    /// Returns a ready node that has `group`. Keep it until the request has ended.
    pub(super) async fn next_node(&self, group: &str) -> Arc<BalancedNode> {
        loop {
            let turn = self.turn.get();
            self.turn.set(turn + 1);
            if let Some(node) = self.balancer.pick(turn)
                && has_group(&node, group)
                && is_ready(&node).await
            {
                return node;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) fn check(&self, key: &str, found: Option<&str>, ttl_left: Option<Duration>, sent: Instant) {
        if let Err(fault) = self.checker.check_with_ttl(key, found, ttl_left, sent) {
            self.lost.borrow_mut().push(fault);
        }
    }
}

/// Returns a value of `len` bytes that differs for each `number`.
pub(super) fn value(number: usize, len: usize) -> String {
    let number = number.to_string();
    number.clone() + &".".repeat(len - number.len())
}

fn has_group(node: &BalancedNode, group: &str) -> bool {
    group != ADDED_GROUP || node.config.contains(&format!("[groups.{ADDED_GROUP}]"))
}

async fn is_ready(node: &BalancedNode) -> bool {
    send_request(node.admin_address, get("/readyz")).await.is_ok_and(|response| response.status == 200)
}
