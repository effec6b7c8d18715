//! Runs external commands in the project root and forwards their output.

use std::{
    env,
    ffi::{OsStr, OsString},
    io,
    process::{Child, Command, ExitStatus, Stdio},
    sync::mpsc,
    thread,
    time::Duration,
};

use crate::{TaskResult, workspace};

/// Returns a command for the cargo that started xtask, so that all steps use the same toolchain.
pub(crate) fn cargo<A: AsRef<OsStr>>(arguments: impl IntoIterator<Item = A>) -> Command {
    let mut command = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(arguments).current_dir(workspace::root());
    without_package_env(command)
}

/// Removes the variables that `cargo run` sets for xtask's package. Build scripts that watch them, such as ring's,
/// would otherwise rerun and trigger large rebuilds.
pub(crate) fn without_package_env(mut command: Command) -> Command {
    let about_package = |name: &OsString| {
        let name = name.to_string_lossy();
        name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")
    };
    for name in env::vars_os().map(|(name, _)| name).filter(about_package) {
        command.env_remove(name);
    }
    command
}

/// Cargo arguments for `count` and `explore`: the demo profile, with their two busiest crates fully optimized. This
/// reuses the demo's build of all other crates, which the release profile would not.
pub(crate) const OPTIMIZED: [&str; 6] = [
    "--profile",
    "demo",
    "--config",
    "profile.demo.package.larder-core.opt-level=3",
    "--config",
    "profile.demo.package.larder-peer.opt-level=3",
];

/// Prints a command line, then runs the command to completion.
pub(crate) fn run(command: &mut Command) -> TaskResult {
    println!("$ {}", command_line(command));
    run_checked(command)
}

/// Like `run`, but sends all output to stderr, which keeps stdout machine-readable.
pub(crate) fn run_to_stderr(command: &mut Command) -> TaskResult {
    eprintln!("$ {}", command_line(command));
    run_checked(command.stdout(io::stderr()))
}

/// Like `run`, but does not print the command line.
pub(crate) fn run_checked(command: &mut Command) -> TaskResult {
    let line = command_line(command);
    let status = command.status().map_err(|error| format!("`{line}` could not be started: {error}."))?;
    if status.success() { Ok(()) } else { Err(format!("`{line}` failed ({status}).").into()) }
}

/// How long to wait for a killed process to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits for a child that leads its own process group. On timeout, kills the group and returns an error.
pub(crate) fn wait_within(mut child: Child, time_max: Duration) -> TaskResult<ExitStatus> {
    let group = child.id();
    let (ended, end) = mpsc::channel();
    thread::spawn(move || ended.send(child.wait()));
    if let Ok(status) = end.recv_timeout(time_max) {
        return Ok(status?);
    }
    // Use the `kill` binary, because dash's builtin doesn't accept a process group after `--`.
    let killed = Command::new("kill").args(["-KILL", "--", &format!("-{group}")]).status();
    let is_gone = killed.is_ok_and(|killed| killed.success()) && end.recv_timeout(KILL_TIMEOUT).is_ok();
    let left = if is_gone { "" } else { ", and could not be killed" };
    Err(format!("did not end within {} s{left}", time_max.as_secs_f64()).into())
}

/// Runs a shell command in the project root, discards its output, and returns whether it succeeded.
pub(crate) fn succeeds(line: &str) -> bool {
    let status = Command::new("sh")
        .args(["-c", line])
        .current_dir(workspace::root())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    status.is_ok_and(|status| status.success())
}

/// Formats a command as a shell command line.
pub(crate) fn command_line(command: &Command) -> String {
    let program = command.get_program().to_string_lossy();
    let name = program.rsplit('/').next().unwrap_or(&program).to_owned();
    let set = command.get_envs().filter_map(|(name, value)| Some((name.to_string_lossy(), value?.to_string_lossy())));
    let set = set.filter(|(_, value)| !value.is_empty()).map(|(name, value)| format!("{name}='{value}'"));
    let arguments = command.get_args().map(|argument| argument.to_string_lossy().into_owned());
    set.chain([name]).chain(arguments).collect::<Vec<_>>().join(" ")
}
