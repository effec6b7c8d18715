//! Loopback addresses that belong to one test.
//!
//! Tests run in parallel processes, so another test can take a port that was released on 127.0.0.1. On an IP of its
//! own, a test can bind such a port again or expect it to refuse connections. This module opens no sockets.

use std::{
    net::SocketAddr,
    sync::atomic::{AtomicU8, Ordering},
};

/// Returns an address to bind: port 0 on a loopback IP derived from the process ID and a call counter.
///
/// Only Linux has more than one loopback address by default, so elsewhere the IP is 127.0.0.1.
#[must_use]
pub fn own_address() -> SocketAddr {
    static CALLS: AtomicU8 = AtomicU8::new(1);
    let [_, _, high, low] = std::process::id().to_be_bytes();
    let own = [127, 64 | (high & 63), low, CALLS.fetch_add(1, Ordering::Relaxed)];
    SocketAddr::from((if cfg!(target_os = "linux") { own } else { [127, 0, 0, 1] }, 0))
}
