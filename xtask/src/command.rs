//! Runs external commands in the project root and forwards their output.

use std::{
    env,
    ffi::{OsStr, OsString},
    io,
    path::PathBuf,
    process::{Child, Command, ExitStatus, Stdio},
    sync::mpsc,
    thread,
    time::Duration,
};

use serde::Deserialize;

use crate::{
    TaskResult,
    workspace::{self, Target},
};

/// Returns a command for the cargo that started xtask, so that all steps use the same toolchain.
pub(crate) fn cargo<A: AsRef<OsStr>>(arguments: impl IntoIterator<Item = A>) -> Command {
    let mut command = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(arguments).current_dir(workspace::root());
    without_package_env(command)
}

/// Removes the variables that `cargo run` sets for xtask's package. Build scripts that watch them, such as AWS-LC's,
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

/// Cargo arguments that select every crate and feature. Steps that pass them reuse each other's builds.
pub(crate) const WORKSPACE: [&str; 3] = ["--workspace", "--all-features", "--locked"];

/// Cargo arguments for `count` and `explore`. They optimize Larder's own crates and reuse the tests' build of the
/// dependencies, which the release profile would not.
pub(crate) const OPTIMIZED: [&str; 11] = [
    "--config=profile.dev.debug-assertions=false",
    "--config=profile.dev.overflow-checks=false",
    "--config=profile.dev.incremental=false",
    "--config=profile.dev.package.larder.opt-level=1",
    "--config=profile.dev.package.larder-core.opt-level=3",
    "--config=profile.dev.package.larder-count.opt-level=3",
    "--config=profile.dev.package.larder-peer.opt-level=3",
    "--config=profile.dev.package.larder-redis.opt-level=3",
    "--config=profile.dev.package.larder-server.opt-level=1",
    "--config=profile.dev.package.mlua.opt-level=3",
    "--config=profile.dev.package.mlua-sys.opt-level=2",
];

/// A program that cargo has built.
#[derive(Deserialize)]
pub(crate) struct Artifact {
    pub(crate) target: Target,
    pub(crate) profile: ArtifactProfile,
    pub(crate) executable: PathBuf,
}

#[derive(Deserialize)]
pub(crate) struct ArtifactProfile {
    pub(crate) test: bool,
}

/// Runs a cargo build and returns the wanted programs. Fails if there are none.
pub(crate) fn build_executables(
    build: &mut Command,
    is_wanted: impl Fn(&Artifact) -> bool,
) -> TaskResult<Vec<Artifact>> {
    let line = command_line(build);
    println!("$ {line}");
    let messages = stdout_of(build.args(["--message-format", "json-render-diagnostics"]))?;
    let built: Vec<Artifact> = parse_artifacts(&messages).filter(is_wanted).collect();
    if built.is_empty() { Err(format!("`{line}` built nothing to run.").into()) } else { Ok(built) }
}

fn parse_artifacts(messages: &str) -> impl Iterator<Item = Artifact> {
    messages.lines().filter_map(|message| serde_json::from_str(message).ok())
}

/// Runs a command to completion and returns what it printed.
pub(crate) fn stdout_of(command: &mut Command) -> TaskResult<String> {
    let output = command.stderr(Stdio::inherit()).output()?;
    if !output.status.success() {
        return Err(format!("`{}` failed ({}).", command_line(command), output.status).into());
    }
    Ok(String::from_utf8(output.stdout)?)
}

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
    // The shell's own `kill`, because a small system has no such program.
    let killed = Command::new("sh").args(["-c", &format!("kill -s KILL -- -{group}")]).status();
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_executables_are_taken_from_cargos_messages() {
        let messages = r#"{"target":{"kind":["lib"],"name":"larder","src_path":"lib.rs"},"profile":{"test":false},"executable":null}
{"target":{"kind":["bench"],"name":"http","src_path":"http.rs"},"profile":{"test":true},"executable":"/t/http-1"}
{"reason":"build-finished","success":true}"#;
        assert_eq!(Vec::from_iter(parse_artifacts(messages).map(|built| built.target.name)), ["http"]);
    }
}
