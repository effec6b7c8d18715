//! Runs a real etcd server for tests.

use std::{
    net::SocketAddr,
    path::PathBuf,
    process::{Command, Output},
};

use super::process::{DATA_DIR, Process, Server};
use crate::loopback::{free_address, free_addresses};

/// The maximum number of `etcdctl` attempts while etcd is not responding.
const TRIES_MAX: usize = 20;

/// An etcd process with a temporary data directory. The minimum lease TTL is 1 s.
#[derive(Debug)]
pub struct EtcdServer {
    process: Process,
    /// The PEM files of the server's certificate, its key and the client CA.
    tls: Option<[PathBuf; 3]>,
    name: String,
    client_address: SocketAddr,
    peer_address: SocketAddr,
    /// The value of `--initial-cluster`: each member's name and peer URL.
    cluster: String,
    /// The storage quota in bytes, or `None` for etcd's default.
    quota: Option<u32>,
}

impl EtcdServer {
    /// Starts a single-node cluster.
    #[must_use]
    pub fn start() -> Self {
        let [server] = Self::start_cluster();
        server
    }

    /// Starts a cluster of `N` servers.
    #[must_use]
    pub fn start_cluster<const N: usize>() -> [Self; N] {
        let mut servers = Self::prepare();
        servers.iter_mut().for_each(Self::restart);
        servers
    }

    /// Starts a server that requires mutual TLS. `files` receives the server's address and returns the PEM files of its
    /// certificate, its key and the client CA.
    #[must_use]
    pub fn start_secured(files: impl FnOnce(SocketAddr) -> [PathBuf; 3]) -> Self {
        let [mut server] = Self::prepare();
        server.tls = Some(files(server.client_address));
        server.restart();
        server
    }

    /// Starts a server that rejects writes once it stores more than `bytes`.
    #[must_use]
    pub fn start_with_quota(bytes: u32) -> Self {
        let [mut server] = Self::prepare();
        server.quota = Some(bytes);
        server.restart();
        server
    }

    fn prepare<const N: usize>() -> [Self; N] {
        let mut number = 0;
        let mut servers = [(); N].map(|()| {
            number += 1;
            let [client_address, peer_address] = free_addresses();
            let name = format!("etcd-{number}");
            Self {
                process: Process::new(),
                tls: None,
                name,
                client_address,
                peer_address,
                cluster: String::new(),
                quota: None,
            }
        });
        let members: Vec<String> = servers.iter().map(|it| format!("{}=http://{}", it.name, it.peer_address)).collect();
        servers.iter_mut().for_each(|server| server.cluster = members.join(","));
        servers
    }

    /// Runs `etcdctl` with the given arguments, retrying on failure. Returns its output.
    #[must_use]
    pub fn ctl(&self, args: &[&str]) -> String {
        let mut stderr = String::new();
        for _ in 0..TRIES_MAX {
            let output = self.try_ctl(args);
            if output.status.success() {
                return String::from_utf8_lossy(&output.stdout).into_owned();
            }
            stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        }
        panic!("etcdctl {args:?} fails: {stderr}");
    }

    fn try_ctl(&self, args: &[&str]) -> Output {
        let mut command = Command::new("etcdctl");
        command.env("ETCDCTL_API", "3").args(["--endpoints", &self.url(), "--dial-timeout", "1s"]);
        command.args(["--command-timeout", "3s"]).args(args).output().expect("etcdctl runs")
    }

    /// Rewrites one key until the server has reached its quota.
    pub fn fill_with_history(&self) {
        let value = "x".repeat(100_000);
        let is_refused = |_| {
            let output = self.try_ctl(&["put", "filler", &value]);
            String::from_utf8_lossy(&output.stderr).contains("database space exceeded")
        };
        assert!((0..1_000).any(is_refused), "the quota is too large to fill");
        // The first refusal raises the alarm, which then refuses small writes too.
        assert!(self.ctl(&["alarm", "list"]).contains("NOSPACE"));
    }

    /// Starts etcd's gRPC proxy in front of this server. Returns its URL, and the process, which ends when dropped.
    #[must_use]
    pub fn start_grpc_proxy(&self) -> (String, Process) {
        let (address, mut process) = (free_address().to_string(), Process::new());
        let mut command = Command::new("etcd");
        command.args(["grpc-proxy", "start", "--endpoints", &self.url(), "--listen-addr", &address]);
        process.start(&mut command);
        (format!("http://{address}"), process)
    }

    /// Returns whether this server is the Raft leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        // ENDPOINT, ID, VERSION, DB SIZE, IS LEADER, ...
        self.ctl(&["endpoint", "status"]).split(", ").nth(4) == Some("true")
    }
}

impl Server for EtcdServer {
    fn url(&self) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://{}", self.client_address)
    }

    fn address(&self) -> SocketAddr {
        self.client_address
    }

    fn restart(&mut self) {
        let mut command = Command::new("etcd");
        let peers = format!("http://{}", self.peer_address);
        command
            .args(["--name", &self.name, "--data-dir", DATA_DIR, "--log-level", "warn"])
            .args(["--logger", "zap", "--log-outputs", "stderr"])
            .args(["--listen-client-urls", &self.url(), "--advertise-client-urls", &self.url()])
            .args(["--listen-peer-urls", &peers, "--initial-advertise-peer-urls", &peers])
            .args(["--initial-cluster", &self.cluster, "--initial-cluster-state", "new"])
            // The shortest lease is one and a half election timeouts.
            .args(["--heartbeat-interval", "60", "--election-timeout", "600"]);
        if let Some([cert, key, ca]) = &self.tls {
            command.arg("--cert-file").arg(cert).arg("--key-file").arg(key);
            command.arg("--client-cert-auth").arg("--trusted-ca-file").arg(ca);
        }
        if let Some(quota) = self.quota {
            command.args(["--quota-backend-bytes", &quota.to_string()]);
        }
        self.process.start(&mut command);
    }

    fn process(&self) -> &Process {
        &self.process
    }

    fn process_mut(&mut self) -> &mut Process {
        &mut self.process
    }
}
