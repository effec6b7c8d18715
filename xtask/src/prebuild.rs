//! Runs the builds of later steps during the tests, which spend half their time waiting for timers and servers.
//!
//! The builds run silently at the lowest priority. Each step still runs its own command, which either finds the build
//! up to date or reports its error.

use std::{
    process::{Command, Stdio},
    thread,
};

use crate::{command::command_line, workspace};

/// Runs `work` while `builds` run sequentially in the background, and waits for both.
pub(crate) fn build_during<T>(builds: &[Command], work: impl FnOnce() -> T) -> T {
    thread::scope(|scope| {
        scope.spawn(|| {
            for build in builds {
                if !in_background(build).status().is_ok_and(|status| status.success()) {
                    println!("`{}` failed in the background; its step will run it again.", command_line(build));
                }
            }
        });
        work()
    })
}

fn in_background(build: &Command) -> Command {
    let mut nice = Command::new("nice");
    nice.args(["-n", "19"]).arg(build.get_program()).args(build.get_args()).current_dir(workspace::root());
    for (name, value) in build.get_envs() {
        match value {
            Some(value) => nice.env(name, value),
            None => nice.env_remove(name),
        };
    }
    nice.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    nice
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If the environment differed, cargo would rebuild everything in the step itself.
    #[test]
    fn a_build_keeps_its_environment_and_gets_a_lower_priority() {
        let mut build = Command::new("sh");
        build.args(["-c", r#"test "$FLAGS,$CARGO_PKG_NAME" = set, && test "$(nice)" -gt 0"#]);
        build.env("FLAGS", "set").env_remove("CARGO_PKG_NAME");
        assert!(in_background(&build).status().unwrap().success());
    }
}
