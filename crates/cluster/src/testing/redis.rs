//! Runs a real Redis server for tests.

use std::{net::SocketAddr, path::Path, process::Command};

use super::process::{DATA_DIR, Process, Server, free_addresses};

/// The maximum number of `redis-cli` attempts while Redis is not responding.
const TRIES_MAX: usize = 100;

/// A Redis process with a temporary data directory. It syncs every write, so a crash loses no data.
///
/// ```no_run
/// use larder_cluster::{locks::RedisConfig, testing::{RedisServer, Server}};
///
/// let mut server = RedisServer::start();
/// let config = RedisConfig::new(server.url());
/// server.kill();
/// server.restart();
/// ```
#[derive(Debug)]
pub struct RedisServer {
    process: Process,
    address: SocketAddr,
}

impl RedisServer {
    /// Starts an empty server.
    #[must_use]
    pub fn start() -> Self {
        let [address] = free_addresses();
        let mut server = Self { process: Process::new(), address };
        server.restart();
        server
    }

    /// Opens a TLS port until the next restart and returns its URL. Clients must present a certificate signed by `ca`.
    #[must_use]
    pub fn serve_tls(&self, ca: &Path, cert: &Path, key: &Path) -> String {
        let free = std::net::TcpListener::bind((self.address.ip(), 0)).and_then(|listener| listener.local_addr());
        let address = free.expect("there are free ports");
        let [ca, cert, key] = [ca, cert, key].map(|file| file.display().to_string());
        let port = address.port().to_string();
        for (name, value) in
            [("tls-ca-cert-file", ca), ("tls-cert-file", cert), ("tls-key-file", key), ("tls-port", port)]
        {
            assert_eq!(self.cli(&["CONFIG", "SET", name, &value]).trim(), "OK");
        }
        format!("rediss://{address}")
    }

    /// Runs `redis-cli` with the given arguments, retrying on failure. Returns its output.
    #[must_use]
    pub fn cli(&self, args: &[&str]) -> String {
        let mut stdout = String::new();
        for _ in 0..TRIES_MAX {
            let (host, port) = (self.address.ip().to_string(), self.address.port().to_string());
            let mut command = Command::new("redis-cli");
            command.args(["-h", &host, "-p", &port, "-e"]).args(args);
            let output = command.output().expect("redis-cli runs");
            stdout = String::from_utf8_lossy(&output.stdout).into_owned();
            if output.status.success() {
                return stdout;
            }
        }
        panic!("redis-cli {args:?} fails: {stdout}");
    }
}

impl Server for RedisServer {
    fn url(&self) -> String {
        format!("redis://{}", self.address)
    }

    fn address(&self) -> SocketAddr {
        self.address
    }

    fn restart(&mut self) {
        std::fs::create_dir_all(self.process.directory().join(DATA_DIR)).expect("the directory can be created");
        let (host, port) = (self.address.ip().to_string(), self.address.port().to_string());
        let mut command = Command::new("redis-server");
        command.args(["--bind", &host, "--port", &port, "--dir", DATA_DIR]);
        command.args(["--save", "", "--appendonly", "yes", "--appendfsync", "always"]);
        self.process.start(&mut command);
    }

    fn process(&self) -> &Process {
        &self.process
    }

    fn process_mut(&mut self) -> &mut Process {
        &mut self.process
    }
}
