//! Other programs, run from the project's root with their output passed on.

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

/// The cargo that runs us, so that every step uses one toolchain.
pub(crate) fn cargo<A: AsRef<OsStr>>(arguments: impl IntoIterator<Item = A>) -> Command {
    let mut command = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(arguments).current_dir(workspace::root());
    without_package_env(command)
}

/// Takes out of a command's environment what `cargo run` says of xtask's own package. Build scripts that look at it, such as ring's, would run
/// again, and much would be built anew.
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

/// Has cargo build as for `cargo demo`, and optimize the two crates of which `count` and `explore` run most code. The demo shares all other
/// crates with them; a release would build each of them anew.
pub(crate) const OPTIMIZED: [&str; 6] = [
    "--profile",
    "demo",
    "--config",
    "profile.demo.package.larder-core.opt-level=3",
    "--config",
    "profile.demo.package.larder-peer.opt-level=3",
];

/// Runs a command to its end, after printing it as one would type it.
pub(crate) fn run(command: &mut Command) -> TaskResult {
    println!("$ {}", command_line(command));
    run_checked(command)
}

/// The same with all that is printed on stderr, for commands whose output is for programs.
pub(crate) fn run_to_stderr(command: &mut Command) -> TaskResult {
    eprintln!("$ {}", command_line(command));
    run_checked(command.stdout(io::stderr()))
}

fn run_checked(command: &mut Command) -> TaskResult {
    let line = command_line(command);
    let status = command.status().map_err(|error| format!("`{line}` could not be started: {error}."))?;
    if status.success() { Ok(()) } else { Err(format!("`{line}` failed ({status}).").into()) }
}

/// How long what was killed may take to be gone.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits for a child that leads a process group of its own. If it takes too long, the whole group is killed, and this fails.
pub(crate) fn wait_within(mut child: Child, time_max: Duration) -> TaskResult<ExitStatus> {
    let group = child.id();
    let (ended, end) = mpsc::channel();
    thread::spawn(move || ended.send(child.wait()));
    if let Ok(status) = end.recv_timeout(time_max) {
        return Ok(status?);
    }
    // Not the shell's own kill: dash's knows no groups after `--`.
    let killed = Command::new("kill").args(["-KILL", "--", &format!("-{group}")]).status();
    let is_gone = killed.is_ok_and(|killed| killed.success()) && end.recv_timeout(KILL_TIMEOUT).is_ok();
    let left = if is_gone { "" } else { ", and could not be ended" };
    Err(format!("did not end within {} s{left}", time_max.as_secs_f64()).into())
}

/// Whether a line of shell succeeds in the project's root; what it prints is thrown away.
pub(crate) fn succeeds(line: &str) -> bool {
    let status = Command::new("sh")
        .args(["-c", line])
        .current_dir(workspace::root())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    status.is_ok_and(|status| status.success())
}

/// A command as one would type it.
pub(crate) fn command_line(command: &Command) -> String {
    let program = command.get_program().to_string_lossy();
    let name = program.rsplit('/').next().unwrap_or(&program).to_owned();
    let set = command.get_envs().filter_map(|(name, value)| Some((name.to_string_lossy(), value?.to_string_lossy())));
    let set = set.filter(|(_, value)| !value.is_empty()).map(|(name, value)| format!("{name}='{value}'"));
    let arguments = command.get_args().map(|argument| argument.to_string_lossy().into_owned());
    set.chain([name]).chain(arguments).collect::<Vec<_>>().join(" ")
}
