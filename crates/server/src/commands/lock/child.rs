//! [`Child`] runs the command under a lock and delivers signals to it.
//!
//! In a terminal's foreground, the command stays in this process group, so it can read the terminal and receives Ctrl-C
//! and Ctrl-Z directly. Otherwise it gets its own process group, so that signals also reach its descendants.
//!
//! If this process is killed with SIGKILL, the command keeps running and the lock expires with its TTL. Fencing tokens
//! protect against that case.

use std::{ffi::OsString, fs::File, io, os::unix::process::ExitStatusExt, process::ExitStatus};

use rustix::{
    process::{Pid, Signal, getpgrp, kill_process, kill_process_group, test_kill_process_group},
    termios::tcgetpgrp,
};
use tokio::{
    process::{self, Command},
    time::sleep,
};

use super::POLL_INTERVAL;

/// Shells report death by signal as this value plus the signal number.
pub(super) const SIGNAL_EXIT_BASE: u8 = 128;

/// A running command.
pub(super) struct Child {
    process: process::Child,
    pid: Pid,
    has_exited: bool,
    in_foreground: bool,
}

impl Child {
    /// Spawns the command with the fencing token in `LARDER_FENCE`.
    pub(super) fn start(command: &[OsString], fence: u64) -> io::Result<Self> {
        let (program, args) = command.split_first().ok_or(io::ErrorKind::InvalidInput)?;
        let in_foreground = is_in_foreground();
        let mut command = Command::new(program);
        command.args(args).env("LARDER_FENCE", fence.to_string());
        if !in_foreground {
            command.process_group(0);
        }
        let process = command.spawn()?;
        // The PID is available until the child has been reaped.
        let pid = process.id().and_then(|id| Pid::from_raw(id.cast_signed())).ok_or(io::ErrorKind::NotFound)?;
        Ok(Self { process, pid, has_exited: false, in_foreground })
    }

    /// Waits for the command to exit and returns its shell-style exit code. Cancel safe.
    pub(super) async fn wait(&mut self) -> io::Result<u8> {
        let status = self.process.wait().await?;
        self.has_exited = true;
        Ok(exit_code(status))
    }

    /// Waits for the command and, if it has its own process group, for the rest of that group.
    pub(super) async fn wait_for_group(&mut self) -> io::Result<u8> {
        let code = self.wait().await?;
        while !self.in_foreground && test_kill_process_group(self.pid).is_ok() {
            sleep(POLL_INTERVAL).await;
        }
        Ok(code)
    }

    /// Forwards a signal that this process received.
    pub(super) fn forward(&self, signal: Signal) {
        // The terminal already sends these to the whole foreground process group.
        if !(self.in_foreground && matches!(signal, Signal::INT | Signal::QUIT)) {
            self.signal(signal);
        }
    }

    /// Signals the command's process group, or only the command if it runs in the foreground.
    pub(super) fn signal(&self, signal: Signal) {
        // This fails only if the processes have already exited.
        let _ignored = match self.in_foreground {
            false => kill_process_group(self.pid, signal),
            // The PID may have been reused.
            true if self.has_exited => Ok(()),
            true => kill_process(self.pid, signal),
        };
    }
}

fn exit_code(status: ExitStatus) -> u8 {
    // Exit codes have eight bits, and signal numbers are small enough to fit.
    let code = status.code().or_else(|| Some(i32::from(SIGNAL_EXIT_BASE) + status.signal()?));
    code.and_then(|code| u8::try_from(code & 0xff).ok()).unwrap_or(1)
}

/// Returns whether this process is in a terminal's foreground process group.
fn is_in_foreground() -> bool {
    File::open("/dev/tty").is_ok_and(|terminal| tcgetpgrp(terminal).is_ok_and(|group| group == getpgrp()))
}
