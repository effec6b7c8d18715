//! Manages background server processes for tests. Each has its own directory and loopback address.

use std::{
    fs,
    io::{self, BufRead, BufReader, Write},
    net::SocketAddr,
    path::Path,
    process::{Child, Command, Stdio},
    sync::Arc,
    thread,
};

use parking_lot::Mutex;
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

    fn pid(&self) -> Pid {
        self.process().pid()
    }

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
    log: Arc<Mutex<Vec<String>>>,
}

impl Process {
    /// Creates the working directory without starting a process.
    pub(super) fn new() -> Self {
        Self::in_directory(memory_backed_dir())
    }

    pub(super) fn in_directory(directory: TempDir) -> Self {
        Self { directory, child: None, log: Arc::default() }
    }

    pub(super) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Spawns `command` and records its output.
    pub(super) fn start(&mut self, command: &mut Command) {
        let lines = self.spawn(command);
        thread::spawn(move || lines.for_each(drop));
    }

    /// Like [`start`](Self::start), but waits until the process has logged `ready`.
    pub(super) fn start_and_wait(&mut self, command: &mut Command, ready: &str) {
        let mut lines = self.spawn(command);
        assert!(lines.any(|line| line.contains(ready)), "{} ended", command.get_program().display());
        thread::spawn(move || lines.for_each(drop));
    }

    /// Returns the lines of output, which are recorded as they are read.
    fn spawn(&mut self, command: &mut Command) -> impl Iterator<Item = String> + use<> {
        assert!(!self.is_running(), "the process is already running");
        let (output, stdout) = io::pipe().expect("a pipe can be made");
        let stderr = stdout.try_clone().expect("the pipe can be cloned");
        let child = command.current_dir(self.directory()).stdin(Stdio::null()).stdout(stdout).stderr(stderr).spawn();
        // Close our end of the pipe, so that the output ends with the process.
        command.stdout(Stdio::null()).stderr(Stdio::null());
        let name = command.get_program().display();
        self.child = Some(child.unwrap_or_else(|error| panic!("{name} can't be started: {error}")));
        let log = Arc::clone(&self.log);
        let lines = BufReader::new(output).split(b'\n').map_while(Result::ok);
        lines.map(|line| String::from_utf8_lossy(&line).into_owned()).inspect(move |line| log.lock().push(line.clone()))
    }

    pub(super) fn is_running(&self) -> bool {
        self.child.is_some()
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

    pub(super) fn pid(&self) -> Pid {
        let child = self.child.as_ref().expect("the process is running");
        Pid::from_raw(child.id().cast_signed()).expect("a child has a valid PID")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.is_running() {
            self.terminate(Signal::KILL);
        }
        if thread::panicking() {
            let lines = self.log.lock();
            let tail = lines[lines.len().saturating_sub(LOG_TAIL_LINES_MAX)..].join("\n");
            // Ignore errors: there is nowhere else to report them.
            let _shown = writeln!(io::stderr(), "── server log ──\n{tail}");
        }
    }
}

pub fn memory_backed_dir() -> TempDir {
    tempfile::tempdir_in(TMPFS_PATH).or_else(|_| tempfile::tempdir()).expect("the directory can be created")
}
