//! [`Child`] runs the command under a lock and delivers signals to it.
//!
//! In a terminal's foreground, the command stays in this process group, so it can read the terminal and receives Ctrl-C
//! and Ctrl-Z directly. Its descendants then have to be signalled one by one. Otherwise it gets its own process group,
//! which includes them.

use std::{ffi::OsString, fs::File, io, os::unix::process::ExitStatusExt, process::ExitStatus};

use rustix::{
    process::{Pid, Signal, getpgrp, kill_process, kill_process_group, test_kill_process_group},
    termios::tcgetpgrp,
};
use tokio::{
    process::{self, Command},
    time::sleep,
};

use super::{POLL_INTERVAL, descendants::Descendants, watchdog::Watchdog};
use crate::commands::print_error;

/// Shells report death by signal as this value plus the signal number.
pub(super) const SIGNAL_EXIT_BASE: u8 = 128;

/// A running command.
pub(super) struct Child {
    process: process::Child,
    pid: Pid,
    has_exited: bool,
    in_foreground: bool,
    /// Used only in the foreground.
    descendants: Descendants,
    watchdog: Option<Watchdog>,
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
        // The watchdog starts first, so that the command is unwatched only until its PID is written.
        let watchdog = Watchdog::start();
        let process = command.spawn()?;
        // The PID is available until the child has been reaped.
        let pid = process.id().and_then(|id| Pid::from_raw(id.cast_signed())).ok_or(io::ErrorKind::NotFound)?;
        let target = if in_foreground { pid.as_raw_pid() } else { -pid.as_raw_pid() };
        let watchdog = watchdog.and_then(|watchdog| watchdog.watch(target));
        if let Err(error) = &watchdog {
            print_error(&format!("can't run /bin/sh ({error}): the command will go on if this process is killed"));
        }
        let descendants = Descendants::default();
        Ok(Self { process, pid, has_exited: false, in_foreground, descendants, watchdog: watchdog.ok() })
    }

    /// Lets this process exit without killing the processes that the command has left behind.
    pub(super) fn dismiss_watchdog(self) -> io::Result<()> {
        self.watchdog.map_or(Ok(()), Watchdog::dismiss)
    }

    /// Waits for the command to exit and returns its shell-style exit code. Cancel safe.
    pub(super) async fn wait(&mut self) -> io::Result<u8> {
        let status = self.process.wait().await?;
        self.has_exited = true;
        Ok(exit_code(status))
    }

    /// Waits for the command and for the descendants that were signalled with it.
    pub(super) async fn wait_for_all(&mut self) -> io::Result<u8> {
        let code = self.wait().await?;
        while self.has_descendants() {
            sleep(POLL_INTERVAL).await;
        }
        Ok(code)
    }

    /// Forwards a signal that this process received.
    pub(super) fn forward(&mut self, signal: Signal) {
        // The terminal already sends these to the whole foreground process group.
        if !(self.in_foreground && matches!(signal, Signal::INT | Signal::QUIT)) {
            self.signal(signal);
            // Other processes may have these PIDs by the time of the next signal.
            self.descendants = Descendants::default();
        }
    }

    /// Signals the command and its descendants.
    pub(super) fn signal(&mut self, signal: Signal) {
        if !self.in_foreground {
            // This fails only if the processes have already exited.
            let _ignored = kill_process_group(self.pid, signal);
            return;
        }
        // After the command's exit, its PID may have been reused.
        let running = (!self.has_exited).then_some(self.pid);
        self.descendants.refresh(running);
        if let Some(pid) = running {
            let _ignored = kill_process(pid, signal);
        }
        self.descendants.signal(signal);
    }

    /// Returns whether the command, which has exited, is survived by a descendant.
    fn has_descendants(&mut self) -> bool {
        if !self.in_foreground {
            return test_kill_process_group(self.pid).is_ok();
        }
        self.descendants.refresh(None);
        !self.descendants.is_empty()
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
