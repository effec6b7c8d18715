//! Runs `larder serve` as a child process that tests can signal and kill.

use std::{
    fs,
    net::SocketAddr,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    time::Duration,
};

use http::{Method, Request};
use http_body_util::Full;
use larder_testkit::{
    http::client::{HttpResponse, RequestError, get, request, send_request, within},
    isolation::raise_file_limit,
    poll::poll_until,
};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    net::unix::pipe::Receiver,
};

/// The startup timeout. Generous, to allow for busy machines.
const START_TIME_MAX: Duration = Duration::from_secs(30);

/// The start of a configuration whose listeners pick free ports.
pub(crate) const FREE_PORTS: &str = "[node]\nlisten = '127.0.0.1:0'\npeer = '127.0.0.1:0'\nadmin = '127.0.0.1:0'\n";

const CONFIG_FILE_NAME: &str = "larder.toml";

/// Returns a command that runs the `larder` binary.
pub(crate) fn larder() -> Command {
    command_for(Path::new(env!("CARGO_BIN_EXE_larder")))
}

/// Runs `command` to its end without blocking the test's other tasks.
pub(crate) async fn output_of(mut command: Command) -> Output {
    tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap()
}

/// Runs `larder` with `args` until it exits.
pub(crate) async fn run_larder(args: &[&str]) -> Output {
    let mut command = larder();
    command.args(args);
    output_of(command).await
}

fn command_for(binary: &Path) -> Command {
    raise_file_limit();
    let mut command = Command::new(binary);
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("OTEL_")) {
        command.env_remove(name);
    }
    command.env_remove("LARDER_CA").env_remove("LARDER_TOKEN");
    command.env_remove("LARDER_NODE").env_remove("LARDER_ADMIN").env_remove("LARDER_LOG").stdin(Stdio::null());
    command
}

/// A running daemon, killed on drop. Its stderr is printed if the test fails.
pub(crate) struct Daemon {
    pub(crate) client_address: SocketAddr,
    pub(crate) admin_address: SocketAddr,
    /// The gRPC address, if gRPC is enabled.
    pub(crate) peer_address: Option<SocketAddr>,
    /// The gossip address, if gossip is enabled.
    pub(crate) gossip_address: Option<SocketAddr>,
    pub(crate) redis_address: Option<SocketAddr>,
    child: Child,
    dir: TempDir,
}

impl Daemon {
    /// Starts a daemon and waits until it is ready.
    pub(crate) async fn start(config: &str) -> Self {
        Self::start_with_flags(config, &[]).await
    }

    /// Starts a daemon with extra flags and waits until it is ready.
    pub(crate) async fn start_with_flags(config: &str, flags: &[&str]) -> Self {
        let daemon = Self::start_unready_with_flags(config, flags).await;
        daemon.wait_until_ready().await;
        daemon
    }

    /// Starts a daemon and waits until it is listening, but not until it is ready.
    pub(crate) async fn start_unready(config: &str) -> Self {
        Self::start_unready_with_flags(config, &[]).await
    }

    /// Starts a daemon with extra environment variables and waits until it is ready.
    pub(crate) async fn start_with_env(config: &str, envs: &[(&str, &str)]) -> Self {
        let (dir, path) = write_config(config);
        let daemon =
            Self::start_command(dir, larder().args(["serve", "--config", &path]).envs(envs.iter().copied())).await;
        daemon.wait_until_ready().await;
        daemon
    }

    /// Starts the given build of the daemon and waits until it is ready.
    pub(crate) async fn start_binary(binary: &Path, config: &str, flags: &[&str]) -> Self {
        let (dir, path) = write_config(config);
        let daemon = Self::start_command(dir, command_for(binary).args(["serve", "--config", &path]).args(flags)).await;
        daemon.wait_until_ready().await;
        daemon
    }

    pub(crate) async fn start_unready_with_flags(config: &str, flags: &[&str]) -> Self {
        let (dir, path) = write_config(config);
        Self::start_in(dir, &[&["--config", &path], flags].concat()).await
    }

    /// Kills the daemon and restarts it in the same directory with `config`.
    pub(crate) async fn kill_and_restart(mut self, config: &str) -> Self {
        self.kill();
        self.rewrite_config(config);
        let dir = std::mem::replace(&mut self.dir, tempfile::tempdir().unwrap());
        let path = dir.path().join(CONFIG_FILE_NAME).to_str().unwrap().to_owned();
        Self::start_in(dir, &["--config", &path]).await
    }

    /// Returns the path of a file in the daemon's working directory.
    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Starts a daemon from arguments alone and waits until it is ready.
    pub(crate) async fn start_with_args(args: &[&str]) -> Self {
        let daemon = Self::start_in(tempfile::tempdir().unwrap(), args).await;
        daemon.wait_until_ready().await;
        daemon
    }

    /// Starts a daemon with the default configuration: one group without an origin.
    pub(crate) async fn start_default() -> Self {
        Self::start_with_args(&["--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--peer", "127.0.0.1:0"]).await
    }

    async fn start_in(dir: TempDir, args: &[&str]) -> Self {
        Self::start_command(dir, larder().arg("serve").args(args)).await
    }

    /// Starts a daemon that logs to `stderr` and waits until it is ready.
    pub(crate) async fn start_logging_to(stderr: impl Into<Stdio>, config: &str) -> Self {
        let (dir, path) = write_config(config);
        // `Drop` reads this file if the test fails, so it must exist.
        fs::write(stderr_path(&dir), "").unwrap();
        let mut daemon = Self::spawn(dir, larder().args(["serve", "--config", &path]).stderr(stderr));
        daemon.wait_for_addresses().await;
        daemon.wait_until_ready().await;
        daemon
    }

    /// Starts a daemon with a soft limit of `files` open files and waits until it is ready.
    pub(crate) async fn start_with_file_limit(files: usize, config: &str) -> Self {
        let (dir, path) = write_config(config);
        let script = format!("ulimit -Sn {files} && exec \"$@\"");
        let args = ["-c", &script, "sh", env!("CARGO_BIN_EXE_larder"), "serve", "--config", &path];
        let daemon = Self::start_command(dir, command_for(Path::new("sh")).args(args)).await;
        daemon.wait_until_ready().await;
        daemon
    }

    /// Spawns a daemon without waiting for it to start listening.
    pub(crate) fn start_without_waiting(config: &str) -> Self {
        let (dir, path) = write_config(config);
        let stderr = fs::File::create(stderr_path(&dir)).unwrap();
        Self::spawn(dir, larder().args(["serve", "--config", &path]).stderr(stderr))
    }

    /// Runs `command` in `dir`, and waits until the daemon is listening.
    pub(crate) async fn start_command(dir: TempDir, command: &mut Command) -> Self {
        let stderr = fs::File::create(stderr_path(&dir)).unwrap();
        let mut daemon = Self::spawn(dir, command.stderr(stderr));
        daemon.wait_for_addresses().await;
        daemon
    }

    /// Spawns the process and wraps it immediately, so that any later panic kills it.
    fn spawn(dir: TempDir, command: &mut Command) -> Self {
        let child = command.current_dir(dir.path()).stdout(Stdio::piped()).spawn().unwrap();
        let unspecified = SocketAddr::from(([0, 0, 0, 0], 0));
        Self {
            client_address: unspecified,
            admin_address: unspecified,
            peer_address: None,
            gossip_address: None,
            redis_address: None,
            child,
            dir,
        }
    }

    /// Waits until the daemon prints its listener addresses, and stores them.
    pub(crate) async fn wait_for_addresses(&mut self) {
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
    pub(crate) async fn wait_until_ready(&self) {
        poll_until(START_TIME_MAX, "becoming ready", async || self.readiness_status().await == 200).await;
    }

    /// Returns the status of `/readyz`.
    pub(crate) async fn readiness_status(&self) -> u16 {
        self.get_admin("/readyz").await.status
    }

    /// Sends a GET to the admin listener.
    pub(crate) async fn get_admin(&self, path: &str) -> HttpResponse {
        send_request(self.admin_address, get(path)).await.unwrap()
    }

    /// Sends a POST to the admin listener.
    pub(crate) async fn post_admin(&self, path: &str) -> HttpResponse {
        send_request(self.admin_address, request(Method::POST, path, &[], "")).await.unwrap()
    }

    /// Overwrites the configuration file. The change takes effect on the next reload.
    pub(crate) fn rewrite_config(&self, config: &str) {
        fs::write(self.dir.path().join(CONFIG_FILE_NAME), config).unwrap();
    }

    /// Sends a request to the client listener.
    pub(crate) async fn send(&self, request: Request<Full<bytes::Bytes>>) -> HttpResponse {
        self.try_send(request).await.unwrap()
    }

    /// Sends a request to the client listener. Returns an error if the connection fails.
    pub(crate) async fn try_send(&self, request: Request<Full<bytes::Bytes>>) -> Result<HttpResponse, RequestError> {
        send_request(self.client_address, request).await
    }

    /// The sum of a metric over all its labels.
    pub(crate) async fn metric(&self, name: &str) -> u64 {
        let metrics = self.get_admin("/metrics").await;
        let matches_name = |line: &&str| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' ']));
        let values = metrics.text().lines().filter(matches_name).map(|line| line.rsplit(' ').next().unwrap());
        values.map(|value| value.parse::<f64>().unwrap() as u64).sum()
    }

    /// Returns the anonymous resident memory in bytes. This excludes the executable's pages, which are numerous in a
    /// test build.
    pub(crate) fn resident_bytes(&self) -> usize {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
        line.trim().strip_suffix(" kB").unwrap().parse::<usize>().unwrap() * 1024
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).unwrap();
    }

    /// Kills the daemon with SIGKILL.
    pub(crate) fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Waits for the daemon to exit. Returns its exit code, or `None` if a signal killed it.
    pub(crate) async fn exit_code(&self) -> Option<i32> {
        let pid = self.pid();
        // Leave the process a zombie until drop, so that its PID cannot be reused.
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        let status = tokio::task::spawn_blocking(move || waitid(WaitId::Pid(pid), options)).await.unwrap();
        status.unwrap().unwrap().exit_status()
    }

    /// Returns the daemon's stderr output so far.
    pub(crate) fn stderr(&self) -> String {
        fs::read_to_string(stderr_path(&self.dir)).unwrap()
    }

    pub(crate) fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // Neither can fail in a way that leaves a process behind.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("── the daemon at {} said ──\n{}", self.client_address, self.stderr());
        }
    }
}

/// Writes `config` to a new temporary directory. Returns the directory and the file's path.
pub(crate) fn write_config(config: &str) -> (TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(CONFIG_FILE_NAME);
    fs::write(&path, config).unwrap();
    let path = path.to_str().unwrap().to_owned();
    (dir, path)
}

/// Returns the configuration of a single node with its data under `dir`. `rest` continues the `[node]` section.
pub(crate) fn config_with_data(dir: &Path, rest: &str) -> String {
    format!("{FREE_PORTS}name = 'a'\ndata_dir = {:?}\n{rest}", dir.join("data"))
}

fn stderr_path(dir: &TempDir) -> impl AsRef<Path> + use<> {
    dir.path().join("stderr")
}
