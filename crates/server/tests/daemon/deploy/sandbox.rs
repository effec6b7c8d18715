//! Runs programs in a read-only root directory of their own, so that a unit's or a pod's paths need no change.

use std::{collections::BTreeMap, ffi::OsString, fs, path::Path, process::Command};

use larder_testkit::daemon::Daemon;
use rustix::process::{Pid, Signal, kill_process};

/// The mounts and variables for bubblewrap. The machine's libraries, `/bin`, processes and network stay visible.
#[derive(Default)]
pub(super) struct Sandbox {
    mounts: Vec<OsString>,
    pub(super) env: BTreeMap<String, String>,
}

impl Sandbox {
    pub(super) fn mount(&mut self, source: impl AsRef<Path>, at: &str) {
        self.mounts.extend(["--ro-bind".into(), source.as_ref().into(), at.into()]);
    }

    /// Mounts a directory that may not exist yet.
    pub(super) fn mount_writable(&mut self, source: &Path, at: &str) {
        fs::create_dir_all(source).unwrap();
        self.mounts.extend(["--bind".into(), source.into(), at.into()]);
    }

    /// Returns a command for `line`, whose words are separated by spaces.
    pub(super) fn command(&self, line: &str) -> Command {
        let mut command = Command::new("bwrap");
        for shared in ["/bin", "/lib", "/lib64", "/usr/lib", "/proc"] {
            command.args(["--ro-bind-try", shared, shared]);
        }
        command.args(&self.mounts).args(["--dev", "/dev", "--remount-ro", "/", "--die-with-parent", "--clearenv"]);
        command.args(self.env.iter().flat_map(|(name, value)| ["--setenv", name, value])).args(line.split(' '));
        command
    }

    /// Starts a daemon, and waits until it is listening.
    pub(super) async fn start(&self, line: &str) -> Daemon {
        Daemon::spawn(&mut self.command(line), None).listening().await
    }
}

/// Returns the ID of the daemon itself. Its parent, bubblewrap, passes on its exit code but no signals.
pub(super) fn main_pid(daemon: &Daemon) -> i32 {
    let parent = daemon.pid().as_raw_nonzero();
    fs::read_to_string(format!("/proc/{parent}/task/{parent}/children")).unwrap().trim().parse().unwrap()
}

pub(super) fn terminate(daemon: &Daemon) {
    kill_process(Pid::from_raw(main_pid(daemon)).unwrap(), Signal::TERM).unwrap();
}
