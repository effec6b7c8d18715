//! Loopback addresses that belong to one test.
//!
//! Tests run in parallel, so another test can take a port that was released on 127.0.0.1. On an IP of its
//! own, a test can bind such a port again or expect it to refuse connections.

use std::{
    net::{SocketAddr, TcpListener},
    sync::atomic::{AtomicU8, Ordering},
};

use tokio::net::TcpSocket;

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

/// Returns free ports on a loopback IP derived from the process ID and a call counter. That keeps other tests from
/// taking the ports, even while a server restarts.
pub fn free_addresses<const N: usize>() -> [SocketAddr; N] {
    let address = own_address();
    let listeners = [(); N].map(|()| TcpListener::bind(address).expect("there are free ports"));
    listeners.map(|listener| listener.local_addr().expect("a listener has an address"))
}

/// Like [`free_addresses`], for one port.
pub fn free_address() -> SocketAddr {
    free_addresses::<1>()[0]
}

/// Reserves a port until dropped. The socket is bound but not listening, so the OS won't assign the port elsewhere, yet
/// a server can listen on it.
#[derive(Debug)]
pub struct ReservedPort(TcpSocket);

impl ReservedPort {
    pub fn reserve() -> Self {
        Self::reserve_at([127, 0, 0, 1])
    }

    pub fn reserve_at(ip: [u8; 4]) -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        // The server sets `SO_REUSEADDR` too, which lets both sockets bind.
        socket.set_reuseaddr(true).unwrap();
        socket.bind(SocketAddr::from((ip, 0))).unwrap();
        Self(socket)
    }

    pub fn address(&self) -> SocketAddr {
        self.0.local_addr().unwrap()
    }
}
