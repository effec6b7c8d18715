//! [`Daemon`]: runs `larder serve` as a child process that tests, benchmarks and comparisons can signal and kill.

use std::{
    env, fs,
    io::{self, Write},
    net::SocketAddr,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    time::Duration,
};

use http::{Method, Request};
use http_body_util::Full;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    net::unix::pipe::Receiver,
};

use crate::{
    http::client::{HttpResponse, RequestError, get, request, send_request, within},
    isolation::raise_file_limit,
    poll::poll_until,
};

/// The startup timeout. Generous, to allow for busy machines.
const START_TIME_MAX: Duration = Duration::from_secs(30);

/// The start of a configuration whose listeners pick free ports.
pub const FREE_PORTS: &str = "[node]\nlisten = '127.0.0.1:0'\npeer = '127.0.0.1:0'\nadmin = '127.0.0.1:0'\n";

const CONFIG_FILE_NAME: &str = "larder.toml";
const LOG_FILE_NAME: &str = "stderr";

/// Names the place of the default data directories, which a test must keep out of the user's home.
pub const STATE_ENV: &str = "XDG_STATE_HOME";

/// Names a `larder` binary to use instead of the one that cargo has built with the test.
const BINARY_ENV: &str = "LARDER_TEST_BINARY";

/// Returns the path of the `larder` binary. Only the daemon's own tests and benchmarks make cargo build it.
pub fn binary() -> PathBuf {
    let named = [BINARY_ENV, "CARGO_BIN_EXE_larder"].into_iter().find_map(env::var_os).map(PathBuf::from);
    // A benchmark may run without cargo.
    named.or_else(|| built_program("larder")).expect("the daemon is not built")
}

/// Finds a program by its path in the directory of the running test's profile, such as `target/debug`.
pub fn built_program(path: &str) -> Option<PathBuf> {
    env::current_exe().unwrap().ancestors().map(|dir| dir.join(path)).find(|program| program.is_file())
}

/// Returns a command that runs the `larder` binary.
pub fn larder() -> Command {
    command_for(&binary())
}

/// Runs `command` to its end without blocking the test's other tasks.
pub async fn output_of(mut command: Command) -> Output {
    tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap()
}

/// Runs `larder` with `args` until it exits.
pub async fn run_larder(args: &[&str]) -> Output {
    let mut command = larder();
    command.args(args);
    output_of(command).await
}

/// Returns a command for `binary`, without the variables that would configure a daemon or its clients.
pub fn command_for(binary: &Path) -> Command {
    raise_file_limit();
    let mut command = Command::new(binary);
    let is_read = |name: &str| name.starts_with("LARDER_") || name.starts_with("OTEL_");
    for (name, _) in env::vars_os().filter(|(name, _)| is_read(&name.to_string_lossy())) {
        command.env_remove(name);
    }
    command.stdin(Stdio::null()).env(STATE_ENV, shared_state_home());
    command
}

/// Returns the place for state of the commands that are no [`Daemon`]. It is among the build's files.
fn shared_state_home() -> PathBuf {
    env::current_exe().unwrap().with_file_name("larder-state")
}

/// A running daemon, killed on drop. Its stderr is printed if the test fails.
pub struct Daemon {
    pub client_address: SocketAddr,
    pub admin_address: SocketAddr,
    /// The gRPC address, if gRPC is enabled.
    pub peer_address: Option<SocketAddr>,
    /// The gossip address, if gossip is enabled.
    pub gossip_address: Option<SocketAddr>,
    pub redis_address: Option<SocketAddr>,
    /// The port for Redis Cluster clients, if it has one.
    pub redis_cluster_address: Option<SocketAddr>,
    pub proxy_address: Option<SocketAddr>,
    child: Child,
    dir: TempDir,
}

impl Daemon {
    /// Starts a daemon and waits until it is ready.
    pub async fn start(config: &str) -> Self {
        Self::start_with_flags(config, &[]).await
    }

    /// Starts a daemon with extra flags and waits until it is ready.
    pub async fn start_with_flags(config: &str, flags: &[&str]) -> Self {
        Self::serve(&mut larder(), config, flags).ready().await
    }

    /// Starts a daemon and waits until it is listening, but not until it is ready.
    pub async fn start_unready(config: &str) -> Self {
        Self::start_without_waiting(config).listening().await
    }

    /// Spawns a daemon without waiting for it to start listening.
    pub fn start_without_waiting(config: &str) -> Self {
        Self::serve(&mut larder(), config, &[])
    }

    /// Starts a daemon with extra environment variables and waits until it is ready.
    pub async fn start_with_env(config: &str, envs: &[(&str, &str)]) -> Self {
        Self::serve(larder().envs(envs.iter().copied()), config, &[]).ready().await
    }

    /// Starts a daemon from arguments alone and waits until it is ready.
    pub async fn start_with_args(args: &[&str]) -> Self {
        Self::spawn(larder().arg("serve").args(args), None).ready().await
    }

    /// Starts a daemon with the default configuration: one group without an origin.
    pub async fn start_default() -> Self {
        Self::start_with_args(&["--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--peer", "127.0.0.1:0"]).await
    }

    /// Spawns `larder`, which may be another build or a wrapper, with the arguments that serve `config`.
    pub fn serve(larder: &mut Command, config: &str, flags: &[&str]) -> Self {
        let (dir, path) = write_config(config);
        Self::spawn_in(dir, larder.args(["serve", "--config", &path]).args(flags), None)
    }

    /// Spawns a complete command in a new directory. The log goes to `stderr`, or else to [`Self::stderr`]. Unless the
    /// command sets [`STATE_ENV`], the default data directory is under `state` there.
    pub fn spawn(command: &mut Command, stderr: Option<Stdio>) -> Self {
        Self::spawn_in(tempfile::tempdir().unwrap(), command, stderr)
    }

    /// Wraps the process immediately, so that any later panic kills it.
    fn spawn_in(dir: TempDir, command: &mut Command, stderr: Option<Stdio>) -> Self {
        // `Drop` reads this file if the test fails, so it must exist in any case.
        let log = fs::File::create(dir.path().join(LOG_FILE_NAME)).unwrap();
        let state_home = command.get_envs().find_map(|(name, value)| value.filter(|_| name == STATE_ENV));
        if state_home.is_none_or(|home| home == shared_state_home()) {
            command.env(STATE_ENV, dir.path().join("state"));
        }
        let child = command.current_dir(dir.path()).stdout(Stdio::piped()).stderr(stderr.unwrap_or(log.into())).spawn();
        let unspecified = SocketAddr::from(([0, 0, 0, 0], 0));
        Self {
            client_address: unspecified,
            admin_address: unspecified,
            peer_address: None,
            gossip_address: None,
            redis_address: None,
            redis_cluster_address: None,
            proxy_address: None,
            child: child.unwrap_or_else(|error| panic!("{command:?}: {error}")),
            dir,
        }
    }

    /// Waits until a daemon that was just spawned is listening.
    pub async fn listening(mut self) -> Self {
        self.wait_for_addresses().await;
        self
    }

    /// Waits until a daemon that was just spawned is ready.
    pub async fn ready(self) -> Self {
        let daemon = self.listening().await;
        daemon.wait_until_ready().await;
        daemon
    }

    /// Kills the daemon and restarts it in the same directory with `config`.
    pub async fn kill_and_restart(mut self, config: &str) -> Self {
        self.kill();
        self.rewrite_config(config);
        let path = self.file(CONFIG_FILE_NAME);
        let dir = std::mem::replace(&mut self.dir, tempfile::tempdir().unwrap());
        Self::spawn_in(dir, larder().args(["serve", "--config"]).arg(path), None).listening().await
    }

    /// Returns the path of a file in the daemon's working directory.
    pub fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Waits until the daemon prints its listener addresses, and stores them.
    pub async fn wait_for_addresses(&mut self) {
        within(START_TIME_MAX, "startup", self.read_addresses()).await;
    }

    async fn read_addresses(&mut self) {
        let stdout = OwnedFd::from(self.child.stdout.take().unwrap());
        let mut lines = BufReader::new(Receiver::from_owned_fd(stdout).unwrap()).lines();
        loop {
            let line = lines.next_line().await.unwrap().expect("the daemon exited during startup");
            let Some((listener, address)) = line.trim().split_once(' ') else { continue };
            let address = address.trim().rsplit("://").next().unwrap().parse();
            match listener {
                "clients" => self.client_address = address.unwrap(),
                "redis" => self.redis_address = address.ok(),
                "cluster" => self.redis_cluster_address = address.ok(),
                "proxy" => self.proxy_address = address.ok(),
                "peers" => self.peer_address = address.ok(),
                "gossip" => self.gossip_address = address.ok(),
                // The admin address is printed last.
                "admin" => {
                    self.admin_address = address.unwrap();
                    return;
                }
                _ => {}
            }
        }
    }

    /// Polls `/readyz` until it returns 200.
    pub async fn wait_until_ready(&self) {
        poll_until(START_TIME_MAX, "becoming ready", async || self.readiness_status().await == 200).await;
    }

    /// Returns the status of `/readyz`.
    pub async fn readiness_status(&self) -> u16 {
        self.get_admin("/readyz").await.status
    }

    /// Sends a GET to the admin listener.
    pub async fn get_admin(&self, path: &str) -> HttpResponse {
        send_request(self.admin_address, get(path)).await.unwrap()
    }

    /// Sends a POST to the admin listener.
    pub async fn post_admin(&self, path: &str) -> HttpResponse {
        send_request(self.admin_address, request(Method::POST, path, &[], "")).await.unwrap()
    }

    /// Returns the contents of the configuration file.
    pub fn config(&self) -> String {
        fs::read_to_string(self.file(CONFIG_FILE_NAME)).unwrap()
    }

    /// Overwrites the configuration file. The change takes effect on the next reload.
    pub fn rewrite_config(&self, config: &str) {
        fs::write(self.file(CONFIG_FILE_NAME), config).unwrap();
    }

    /// Sends a request to the client listener.
    pub async fn send(&self, request: Request<Full<bytes::Bytes>>) -> HttpResponse {
        self.try_send(request).await.unwrap()
    }

    /// Sends a request to the client listener. Returns an error if the connection fails.
    pub async fn try_send(&self, request: Request<Full<bytes::Bytes>>) -> Result<HttpResponse, RequestError> {
        send_request(self.client_address, request).await
    }

    /// The sum of a metric over all its labels.
    pub async fn metric(&self, name: &str) -> u64 {
        let metrics = self.get_admin("/metrics").await;
        let matches_name = |line: &&str| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' ']));
        let values = metrics.text().lines().filter(matches_name).map(|line| line.rsplit(' ').next().unwrap());
        values.map(|value| value.parse::<f64>().unwrap() as u64).sum()
    }

    /// Returns the anonymous resident memory in bytes. This excludes the executable's pages, which are numerous in a
    /// test build.
    pub fn resident_bytes(&self) -> usize {
        self.memory_size("RssAnon:")
    }

    /// Returns the most memory that the process has had, including the pages of its executable.
    pub fn peak_resident_bytes(&self) -> usize {
        self.memory_size("VmHWM:")
    }

    fn memory_size(&self, label: &str) -> usize {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix(label)).unwrap();
        line.trim().strip_suffix(" kB").unwrap().parse::<usize>().unwrap() * 1024
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).unwrap();
    }

    /// Kills the daemon with SIGKILL.
    pub fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Waits for the daemon to exit. Returns its exit code, or `None` if a signal killed it.
    pub async fn exit_code(&self) -> Option<i32> {
        let pid = self.pid();
        // Leave the process a zombie until drop, so that its PID cannot be reused.
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        let status = tokio::task::spawn_blocking(move || waitid(WaitId::Pid(pid), options)).await.unwrap();
        status.unwrap().unwrap().exit_status()
    }

    /// Stops the daemon with SIGTERM, and asserts that it exits successfully within `time`.
    pub async fn stop_within(&self, time: Duration) {
        self.signal(Signal::TERM);
        assert_eq!(within(time, "shutdown", self.exit_code()).await, Some(0));
    }

    /// Returns the daemon's stderr output so far.
    pub fn stderr(&self) -> String {
        fs::read_to_string(self.file(LOG_FILE_NAME)).unwrap()
    }

    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // Neither can fail in a way that leaves a process behind.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            // Ignore errors: there is nowhere else to report them.
            let _shown = writeln!(io::stderr(), "── the daemon at {} said ──\n{}", self.client_address, self.stderr());
        }
    }
}

/// Writes `config` to a new temporary directory. Returns the directory and the file's path.
pub fn write_config(config: &str) -> (TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(CONFIG_FILE_NAME);
    fs::write(&path, config).unwrap();
    let path = path.to_str().unwrap().to_owned();
    (dir, path)
}

/// Returns the configuration of a single node with its data under `dir`. `rest` continues the `[node]` section.
pub fn config_with_data(dir: &Path, rest: &str) -> String {
    format!("{FREE_PORTS}name = 'a'\ndata_dir = {:?}\n{rest}", dir.join("data"))
}
