//! Runs a real Consul agent for tests.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::{Value, json};

use super::process::{DATA_DIR, Process, Server};
use crate::loopback::free_addresses;

/// Where `cargo xtask test` unpacks Consul if it is not installed, relative to this crate.
const UNPACKED_BINARY: &str = "../../target/needs/consul";

/// A Consul process with a temporary data directory: either a single-node server or a client agent that joins one. The
/// minimum session TTL is 1 s.
#[derive(Debug)]
pub struct ConsulServer {
    process: Process,
    http: SocketAddr,
    gossip: SocketAddr,
    is_secured: bool,
}

impl ConsulServer {
    /// Starts a single-node server.
    #[must_use]
    pub fn start() -> Self {
        Self::start_with(json!({}))
    }

    /// Starts a server with deny-by-default ACLs and `token` as its management token.
    #[must_use]
    pub fn start_with_master(token: &str) -> Self {
        let acl = json!({ "enabled": true, "default_policy": "deny", "tokens": { "master": token, "agent": token } });
        Self::start_with(json!({ "acl": acl, "primary_datacenter": "dc1" }))
    }

    /// Starts a server that requires mutual TLS. `files` receives the server's address and returns the PEM files of its
    /// certificate, its key and the client CA.
    #[must_use]
    pub fn start_secured(files: impl FnOnce(SocketAddr) -> [PathBuf; 3]) -> Self {
        let addresses = free_addresses();
        let [cert, key, ca] = files(addresses[0]);
        let files = json!({ "cert_file": cert, "key_file": key, "ca_file": ca, "verify_incoming_https": true });
        let mut settings = json!({ "server": true, "bootstrap_expect": 1 });
        merge(&mut settings, files);
        Self::start_agent_at(addresses, settings)
    }

    fn start_with(overrides: Value) -> Self {
        let mut settings = json!({ "server": true, "bootstrap_expect": 1 });
        merge(&mut settings, overrides);
        Self::start_agent(settings)
    }

    /// Starts a client agent that joins this server as a separate Consul node.
    #[must_use]
    pub fn start_client_agent(&self) -> Self {
        Self::start_agent(json!({ "retry_join": [self.gossip.to_string()], "retry_interval": "100ms" }))
    }

    fn start_agent(overrides: Value) -> Self {
        Self::start_agent_at(free_addresses(), overrides)
    }

    fn start_agent_at([http, server, gossip]: [SocketAddr; 3], overrides: Value) -> Self {
        let is_secured = overrides.get("cert_file").is_some();
        let (plain_port, secured_port) =
            if is_secured { (-1, i32::from(http.port())) } else { (i32::from(http.port()), -1) };
        let host = http.ip().to_string();
        let mut settings = json!({
            "node_name": format!("machine-{}", host.replace('.', "-")),
            "data_dir": DATA_DIR,
            "bind_addr": host,
            "client_addr": host,
            "ports": {
                "dns": -1,
                "grpc": -1,
                "http": plain_port,
                "https": secured_port,
                "serf_lan": gossip.port(),
                "serf_wan": -1,
                "server": server.port(),
            },
            "performance": { "raft_multiplier": 1 },
            "session_ttl_min": "1s",
            "disable_update_check": true,
            "leave_on_terminate": false,
            "log_level": "WARN",
        });
        merge(&mut settings, overrides);
        let mut agent = Self { process: Process::new(), http, gossip, is_secured };
        fs::write(agent.process.directory().join("agent.json"), settings.to_string()).expect("settings can be written");
        agent.restart();
        agent
    }
}

impl Server for ConsulServer {
    fn url(&self) -> String {
        let scheme = if self.is_secured { "https" } else { "http" };
        format!("{scheme}://{}", self.http)
    }

    fn address(&self) -> SocketAddr {
        self.http
    }

    fn restart(&mut self) {
        self.process.start(Command::new(program()).args(["agent", "-config-file", "agent.json"]));
    }

    fn process(&self) -> &Process {
        &self.process
    }

    fn process_mut(&mut self) -> &mut Process {
        &mut self.process
    }
}

fn merge(settings: &mut Value, overrides: Value) {
    if let (Value::Object(settings), Value::Object(overrides)) = (settings, overrides) {
        settings.extend(overrides);
    }
}

fn program() -> PathBuf {
    let unpacked = Path::new(env!("CARGO_MANIFEST_DIR")).join(UNPACKED_BINARY);
    if unpacked.exists() { unpacked } else { "consul".into() }
}
