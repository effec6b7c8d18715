//! Keeps an etcd lease or Consul session alive while its owner waits for a lock.

use std::{future::Future, time::Duration};

use tokio::time::sleep;

const RENEWALS_PER_TTL: u32 = 3;

/// Calls `renew` periodically and returns once the lease or session has expired, so that the caller can start over.
///
/// `renew` returns whether the lease still exists, or `None` if the call failed.
pub(super) async fn renew_until_expired<F: Future<Output = Option<bool>>>(ttl: Duration, renew: impl Fn() -> F) {
    loop {
        sleep(ttl / RENEWALS_PER_TTL).await;
        if renew().await == Some(false) {
            return;
        }
    }
}
