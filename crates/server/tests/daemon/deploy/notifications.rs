//! What a node tells systemd.

use std::{io::ErrorKind, os::unix::net::UnixDatagram, path::PathBuf};

use larder_testkit::{
    daemon::{Daemon, FREE_PORTS, larder},
    loopback::free_addresses,
    poll::poll_until,
};
use rustix::process::Signal;
use tempfile::TempDir;

use super::PATIENCE;
use crate::rollouts::dns::NameServer;

const RELOADED: &str = "the configuration was reloaded";

/// systemd's end of `NOTIFY_SOCKET`.
pub(crate) struct NotifySocket {
    socket: UnixDatagram,
    dir: TempDir,
}

impl NotifySocket {
    pub(crate) fn bind() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let socket = UnixDatagram::bind(dir.path().join("notify")).unwrap();
        socket.set_nonblocking(true).unwrap();
        Self { socket, dir }
    }

    pub(super) fn path(&self) -> PathBuf {
        self.dir.path().join("notify")
    }

    /// Waits for the next message, which must be `expected`.
    pub(crate) async fn receive(&self, expected: &str) {
        poll_until(PATIENCE, expected, async || self.take().inspect(|it| assert_eq!(it, expected)).is_some()).await;
    }

    fn take(&self) -> Option<String> {
        let mut message = [0; 256];
        match self.socket.recv(&mut message) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => None,
            len => Some(str::from_utf8(&message[..len.unwrap()]).unwrap().trim_end().to_owned()),
        }
    }

    pub(crate) async fn start_node(&self, config: &str) -> Daemon {
        Daemon::serve(larder().env("NOTIFY_SOCKET", self.path()), config, &[]).listening().await
    }
}

#[tokio::test]
async fn systemd_hears_of_readiness_reloads_and_the_time_that_a_drain_needs() {
    let systemd = NotifySocket::bind();
    let config = format!("{FREE_PORTS}shutdown_delay = '1h'\ndrain_timeout = '1h'");
    let node = systemd.start_node(&config).await;
    systemd.receive("READY=1").await;
    for config in ["invalid", &config] {
        node.rewrite_config(config);
        node.signal(Signal::HUP);
        systemd.receive("RELOADING=1").await;
        systemd.receive("READY=1").await;
    }
    assert_eq!(node.post_admin("/v1/drain").await.status, 202);
    systemd.receive("STOPPING=1\nEXTEND_TIMEOUT_USEC=7205000000").await;
    node.signal(Signal::HUP);
    poll_until(PATIENCE, RELOADED, async || node.stderr().matches(RELOADED).count() == 2).await;
    assert_eq!(systemd.take(), None);
}

#[tokio::test]
async fn drain_gets_extra_time_for_copies_unless_its_timeout_is_set() {
    for (keys, seconds) in [("", 315), ("soft_drain_timeout = '30s'", 335), ("drain_timeout = '10s'", 15)] {
        let systemd = NotifySocket::bind();
        let node = systemd.start_node(&format!("{FREE_PORTS}{keys}")).await;
        systemd.receive("READY=1").await;
        node.signal(Signal::TERM);
        systemd.receive(&format!("STOPPING=1\nEXTEND_TIMEOUT_USEC={seconds}000000")).await;
    }
}

#[tokio::test]
async fn systemd_hears_nothing_until_the_node_is_a_member() {
    let (systemd, dns, [first, second]) = (NotifySocket::bind(), NameServer::start().await, free_addresses());
    let cluster = format!("[cluster]\n{}\nmin_members = 1\ndns_interval = '100ms'", dns.add(first));
    let config = |peer| FREE_PORTS.replace("peer = '127.0.0.1:0'", &format!("peer = '{peer}'")) + &cluster;
    let _member = Daemon::start(&config(first)).await;
    let node = systemd.start_node(&config(second)).await;
    assert_eq!(node.readiness_status().await, 503);
    node.signal(Signal::HUP);
    poll_until(PATIENCE, RELOADED, async || node.stderr().matches(RELOADED).count() == 1).await;
    assert_eq!(systemd.take(), None);
    dns.add(second);
    systemd.receive("READY=1").await;
}
