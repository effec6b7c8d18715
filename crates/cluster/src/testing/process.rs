//! Manages background server processes for tests. Each has its own directory and loopback address.

use std::{
    fs::{self, File},
    io::Write,
    net::{SocketAddr, TcpListener},
    path::Path,
    process::{Child, Command, Stdio},
};

use larder_core::testing::loopback::own_address;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use tempfile::TempDir;

/// A RAM-backed directory for server data. Registries sync every write, which on a busy disk can take longer than the
/// tests' leases.
const TMPFS_PATH: &str = "/dev/shm";

/// The name of the data subdirectory in a server's working directory.
pub(super) const DATA_DIR: &str = "data";

/// How many lines of a server's log are printed when a test fails.
const LOG_TAIL_LINES_MAX: usize = 30;

/// A server process with a temporary data directory, which tests can stop, kill and pause.
///
/// ```no_run
/// use larder_cluster::testing::{ConsulServer, EtcdServer, Server};
///
/// fn fails_for_a_moment(server: &mut impl Server) {
///     server.kill();
///     server.restart();
/// }
/// fails_for_a_moment(&mut EtcdServer::start());
/// fails_for_a_moment(&mut ConsulServer::start());
/// ```
pub trait Server: Send + 'static {
    /// Returns the URL that clients connect to.
    fn url(&self) -> String;

    /// Returns the socket address that clients connect to.
    fn address(&self) -> SocketAddr;

    /// Starts the stopped server again with the same address and data.
    fn restart(&mut self);

    /// Returns the underlying process.
    #[doc(hidden)]
    fn process(&self) -> &Process;

    /// Returns the underlying process mutably.
    #[doc(hidden)]
    fn process_mut(&mut self) -> &mut Process;

    /// Stops the server gracefully with SIGTERM.
    fn stop(&mut self) {
        self.process_mut().terminate(Signal::TERM);
    }

    /// Kills the server with SIGKILL.
    fn kill(&mut self) {
        self.process_mut().terminate(Signal::KILL);
    }

    /// Deletes the server's data. The server must be stopped.
    fn wipe_data(&mut self) {
        fs::remove_dir_all(self.process().directory().join(DATA_DIR)).expect("the data can be removed");
    }

    /// Suspends the server with SIGSTOP until [`resume`](Self::resume) is called.
    fn pause(&self) {
        self.process().signal(Signal::STOP);
        self.process().wait_until_stopped();
    }

    /// Resumes a paused server.
    fn resume(&self) {
        self.process().signal(Signal::CONT);
    }
}

/// A child process and its working directory. Dropping it kills the process, deletes the directory, and prints the end
/// of the log if the test is failing.
#[derive(Debug)]
pub struct Process {
    directory: TempDir,
    child: Option<Child>,
}

impl Process {
    /// Creates the working directory without starting a process.
    pub(super) fn new() -> Self {
        let directory = tempfile::tempdir_in(TMPFS_PATH).or_else(|_| tempfile::tempdir());
        Self { directory: directory.expect("the directory can be created"), child: None }
    }

    pub(super) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Spawns `command` with its output redirected to a log file.
    pub(super) fn start(&mut self, command: &mut Command) {
        assert!(self.child.is_none(), "the process is already running");
        let log = File::options().create(true).append(true).open(self.log_path()).expect("a log can be made");
        let stderr = log.try_clone().expect("the log handle can be cloned");
        let child = command.current_dir(self.directory()).stdin(Stdio::null()).stdout(log).stderr(stderr).spawn();
        let name = command.get_program().to_string_lossy();
        self.child = Some(child.unwrap_or_else(|error| panic!("{name} can't be started: {error}")));
    }

    /// Sends `signal` and waits for the process to exit.
    pub(super) fn terminate(&mut self, signal: Signal) {
        self.signal(signal);
        let mut child = self.child.take().expect("the process is running");
        child.wait().expect("a child can be waited for");
    }

    pub(super) fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).expect("a child can be signalled");
    }

    /// Waits until the whole process has stopped, because SIGSTOP suspends its threads one by one.
    fn wait_until_stopped(&self) {
        waitpid(Some(self.pid()), WaitOptions::UNTRACED).expect("a child can be waited for");
    }

    fn pid(&self) -> Pid {
        let child = self.child.as_ref().expect("the process is running");
        Pid::from_raw(child.id().cast_signed()).expect("a child has a valid PID")
    }

    fn log_path(&self) -> std::path::PathBuf {
        self.directory().join("log")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.child.is_some() {
            self.terminate(Signal::KILL);
        }
        if std::thread::panicking() {
            let log = std::fs::read_to_string(self.log_path()).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let tail = lines[lines.len().saturating_sub(LOG_TAIL_LINES_MAX)..].join("\n");
            // Ignore errors: there is nowhere else to report them.
            let _shown = writeln!(std::io::stderr(), "── server log ──\n{tail}");
        }
    }
}

/// Returns free ports on a loopback IP derived from the process ID and a call counter. That keeps other tests from
/// taking the ports, even while a server restarts.
pub(super) fn free_addresses<const N: usize>() -> [SocketAddr; N] {
    let address = own_address();
    let listeners = [(); N].map(|()| TcpListener::bind(address).expect("there are free ports"));
    listeners.map(|listener| listener.local_addr().expect("a listener has an address"))
}
