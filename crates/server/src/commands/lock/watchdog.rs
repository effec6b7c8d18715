//! [`Watchdog`] kills the command if this process is killed, because nothing would renew the lock any more.
//!
//! It is a shell that waits for the end of a pipe, which the kernel closes however this process ends. A second `larder`
//! process would not do, because `killall larder` would kill it too.

use std::{
    io::{self, Write},
    os::unix::process::CommandExt,
    process::{self, Command, Stdio},
};

/// Reads its target, and kills it when the pipe ends. It stops each process before it lists the children, so that none
/// is started meanwhile. It uses only the shell's built-in commands.
const SCRIPT: &str = r#"
kill_tree() {
    kill -s STOP "$1" || return
    for list in /proc/"$1"/task/*/children; do
        children=
        read -r children < "$list"
        for child in $children; do kill_tree "$child"; done
    done
    kill -s KILL "$1"
}
read -r target || exit
read -r nothing
case $target in
    -*) kill -s KILL -- "$target" ;;
    *) kill_tree "$target" ;;
esac
"#;

/// The running shell. Dropping it kills its target, unless it has been [dismissed](Self::dismiss).
pub(super) struct Watchdog(process::Child);

impl Watchdog {
    /// Starts the shell in a process group of its own, so that it survives a signal to this process's group.
    pub(super) fn start() -> io::Result<Self> {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", SCRIPT]).env_clear().process_group(0);
        shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        shell.spawn().map(Self)
    }

    /// Names a process with its descendants, or a process group if `target` is negative.
    pub(super) fn watch(mut self, target: i32) -> io::Result<Self> {
        let pipe = self.0.stdin.as_mut().ok_or(io::ErrorKind::BrokenPipe)?;
        pipe.write_all(format!("{target}\n").as_bytes())?;
        Ok(self)
    }

    /// Ends the shell and leaves its target alone.
    pub(super) fn dismiss(mut self) -> io::Result<()> {
        self.0.kill()?;
        self.0.wait().map(drop)
    }
}
