//! `smoke`: runs every benchmark and comparison briefly, so that they don't break unnoticed.
//!
//! They are built like the tests, from the committed lock files, and share the tests' dependencies. The measurements
//! are ignored: each program only has to finish and pass its own consistency checks.

use std::{
    fs::{self, File},
    os::unix::process::CommandExt,
    path::Path,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use crate::{
    TaskResult,
    command::{WORKSPACE, build_executables, cargo, wait_within},
    compare::{COMPARISONS, check_lock_file},
    needs, workspace,
};

/// A generous timeout for one program.
const TIME_MAX: Duration = Duration::from_secs(180);

/// The directory for the programs' output, relative to the project root.
const LOG_DIR: &str = "target/smoke";

/// Builds and runs all programs. The error lists those that failed.
pub(crate) fn smoke(skipped: &needs::SkipList) -> TaskResult {
    check_lock_file()?;
    let skipped = skipped.and_if_missing(&needs::VARNISH);
    let benchmarks =
        build_executables(cargo(["build", "--bench", "*"]).args(WORKSPACE), |built| built.target.kind == ["bench"])?;
    let comparisons = build_executables(cargo(["build"]).args(COMPARISONS), |built| built.target.kind == ["bin"])?;
    let benchmarks = benchmarks.iter().map(|built| (built, "--smoke"));
    let all = benchmarks.chain(comparisons.iter().map(|built| (built, "smoke")));
    let failures: Vec<String> = all
        .filter_map(|(built, argument)| {
            let mut command = Command::new(&built.executable);
            command.arg(argument).env(needs::SKIP_ENV, skipped.to_string());
            let error = run(&built.target.name, &mut command, TIME_MAX).err()?;
            Some(format!("{} {error}", built.target.name))
        })
        .collect();
    if failures.is_empty() { Ok(()) } else { Err(failures.join("\n").into()) }
}

/// Runs a program in the project root, and prints its output if it fails.
fn run(name: &str, command: &mut Command, time_max: Duration) -> TaskResult {
    let dir = workspace::root().join(LOG_DIR);
    fs::create_dir_all(&dir)?;
    let log = dir.join(name).with_extension("log");
    let file = File::create(&log)?;
    command.current_dir(workspace::root()).stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
    #[expect(clippy::disallowed_methods, reason = "measures real elapsed time")]
    let started = Instant::now();
    let status = wait_within(command.process_group(0).spawn()?, time_max);
    println!("{name:<16} {:>5.1} s", started.elapsed().as_secs_f64());
    let error = match status {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => format!("failed ({status})."),
        Err(error) => format!("{error}."),
    };
    print!("{}", read(&log));
    Err(error.into())
}

fn read(log: &Path) -> String {
    String::from_utf8_lossy(&fs::read(log).unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failing_or_hanging_program_is_reported() {
        let shell = |text: &str, time_max| {
            let mut command = Command::new("sh");
            run("test", command.args(["-c", text]), time_max).map_err(|error| error.to_string())
        };
        let long = Duration::from_secs(60);
        assert_eq!(shell("true", long), Ok(()));
        assert_eq!(shell("exit 3", long), Err("failed (exit status: 3).".to_owned()));
        let late = shell("sleep 1000 & wait", Duration::from_millis(50));
        assert_eq!(late, Err("did not end within 0.05 s.".to_owned()));
    }
}
