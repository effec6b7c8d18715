//! Runs a real Redis server or Sentinel for tests.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
};

use larder_core::testing::loader::SECRET;

use super::process::{DATA_DIR, Process, Server};
use crate::loopback::ReservedPort;

const PROGRAM: &str = "redis-server";

const SENTINEL_ARGS: [&str; 2] = ["sentinel.conf", "--sentinel"];

/// A Redis process that listens on a Unix socket and on 127.0.0.1, the IP that it announces to other servers.
#[derive(Debug)]
pub struct RedisServer {
    program: &'static str,
    process: Process,
    /// Keeps other tests off the server's ports, also while it is stopped. Clients connect to the first.
    ports: Vec<ReservedPort>,
    /// Empty if the server requires none.
    password: &'static str,
    args: Vec<String>,
}

impl RedisServer {
    /// Starts a server without a password. It syncs every write, so a crash loses no data.
    pub fn start() -> Self {
        Self::start_in(PROGRAM, Process::new(), "", &["--save", "", "--appendonly", "yes", "--appendfsync", "always"])
    }

    /// Starts a server that requires [`SECRET`] and saves nothing, with further command-line arguments.
    pub fn with_password(args: &[&str]) -> Self {
        Self::start_in(PROGRAM, Process::new(), SECRET, &[&["--save", "", "--masterauth", SECRET], args].concat())
    }

    /// Starts `program`, such as `valkey-server`, without a password and with further arguments. It saves nothing.
    pub fn without_persistence(program: &'static str, args: &[&str]) -> Self {
        Self::start_in(program, Process::new(), "", &[&["--save", ""], args].concat())
    }

    /// Starts a Sentinel that requires [`SECRET`].
    pub fn sentinel(config: &str) -> Self {
        let process = Process::new();
        fs::write(process.directory().join(SENTINEL_ARGS[0]), config).unwrap();
        Self::start_in(PROGRAM, process, SECRET, &SENTINEL_ARGS)
    }

    fn start_in(program: &'static str, process: Process, password: &'static str, args: &[&str]) -> Self {
        let args = args.iter().map(ToString::to_string).collect();
        let mut server = Self { program, process, ports: vec![ReservedPort::reserve()], password, args };
        server.restart();
        server
    }

    /// Keeps another of the server's ports reserved for as long as the server exists.
    pub fn keep_port(&mut self, port: ReservedPort) {
        self.ports.push(port);
    }

    pub fn socket(&self) -> PathBuf {
        self.process.directory().join("socket")
    }

    pub fn socket_url(&self, password: &str) -> String {
        let query = if password.is_empty() { "" } else { "?pass=" };
        format!("redis+unix://{}{query}{password}", self.socket().display())
    }

    /// Opens a TLS port until the next restart and returns its URL. Clients must present a certificate signed by `ca`.
    pub fn serve_tls(&self, ca: &Path, cert: &Path, key: &Path) -> String {
        let port = ReservedPort::reserve();
        for (name, file) in [("tls-ca-cert-file", ca), ("tls-cert-file", cert), ("tls-key-file", key)] {
            self.run::<()>(&[b"CONFIG", b"SET", name.as_bytes(), file.as_os_str().as_encoded_bytes()]);
        }
        self.exec(&format!("CONFIG SET tls-port {}", port.address().port()));
        format!("rediss://{}", port.address())
    }

    /// Runs `redis-cli` with the given arguments, and returns its output.
    pub fn cli(&self, args: &[&str]) -> String {
        let output = Command::new("redis-cli").args(["-e", "-s"]).arg(self.socket()).args(args).output().unwrap();
        assert!(output.status.success(), "redis-cli {args:?} fails: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    fn try_admin(&self) -> redis::RedisResult<redis::Connection> {
        redis::Client::open(self.socket_url(self.password))?.get_connection()
    }

    pub fn admin(&self) -> redis::Connection {
        self.try_admin().unwrap()
    }

    pub fn try_run<T: redis::FromRedisValue>(&self, args: &[&[u8]]) -> redis::RedisResult<T> {
        let mut command = redis::Cmd::new();
        for arg in args {
            command.arg(*arg);
        }
        command.query(&mut self.try_admin()?)
    }

    pub fn run<T: redis::FromRedisValue>(&self, args: &[&[u8]]) -> T {
        self.try_run(args).unwrap()
    }

    /// Runs a command with space-separated arguments.
    pub fn exec(&self, line: &str) {
        self.run::<()>(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
    }

    /// Returns true if the command succeeds and its reply contains `part`.
    pub fn reply_contains(&self, line: &str, part: &str) -> bool {
        self.try_run::<String>(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>())
            .is_ok_and(|result| result.contains(part))
    }
}

impl Server for RedisServer {
    fn url(&self) -> String {
        format!("redis://{}", self.address())
    }

    fn address(&self) -> SocketAddr {
        self.ports[0].address()
    }

    fn restart(&mut self) {
        fs::create_dir_all(self.process.directory().join(DATA_DIR)).expect("the directory can be created");
        let mut command = Command::new(self.program);
        command.args(&self.args).args(["--bind", "127.0.0.1", "--port", &self.address().port().to_string()]);
        command.args(["--dir", DATA_DIR, "--requirepass", self.password, "--unixsocket"]).arg(self.socket());
        let ready = if self.args == SENTINEL_ARGS { "Sentinel ID is" } else { "eady to accept connections" };
        self.process.start_and_wait(&mut command, ready);
    }

    fn process(&self) -> &Process {
        &self.process
    }

    fn process_mut(&mut self) -> &mut Process {
        &mut self.process
    }
}
