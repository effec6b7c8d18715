//! `sanitize`: the tests of unsafe code, under the address sanitizer. Only the store and the bridge to Lua have any.
//!
//! The sanitizer detects use after free and leaks. It ships with the toolchain, but requires unstable options to be
//! enabled.

use std::{path::Path, process::Command};

use crate::{
    TaskResult,
    command::{cargo, run},
    workspace,
};

/// Selects all tests that exercise unsafe code.
const TESTS: &[&str] =
    &["--package=larder-core", "--package=larder-redis", "--lib", "--locked", "--", "store::", "script::bridge::"];

/// Runs the tests, or prints a notice if the toolchain has no sanitizer for the host.
pub(crate) fn sanitize() -> TaskResult {
    let Some(mut tests) = test_command()? else {
        println!("Skipped: the toolchain has no address sanitizer for this machine.");
        return Ok(());
    };
    run(&mut tests)
}

/// Returns a `cargo test` command with the sanitizer, or `None` if the sanitizer is unavailable.
fn test_command() -> TaskResult<Option<Command>> {
    let rustc = |arguments: &[&str]| -> TaskResult<String> {
        let output = Command::new("rustc").args(arguments).current_dir(workspace::root()).output()?;
        Ok(String::from_utf8(output.stdout)?)
    };
    let version_info = rustc(&["--version", "--verbose"])?;
    let host =
        version_info.lines().find_map(|line| line.strip_prefix("host: ")).ok_or("rustc did not report its host.")?;
    let libraries = rustc(&["--print", "target-libdir"])?;
    if !has_address_sanitizer(Path::new(libraries.trim()))? {
        return Ok(None);
    }
    // An explicit `--target` keeps build scripts and proc macros from being instrumented.
    let build_args = ["test", "--target", host, "--target-dir", "target/sanitize"];
    let sanitizer_env = [("RUSTC_BOOTSTRAP", "1"), ("RUSTFLAGS", "-Zsanitizer=address")];
    let mut command = cargo(build_args.iter().chain(TESTS));
    command.envs(sanitizer_env);
    Ok(Some(command))
}

fn has_address_sanitizer(libraries: &Path) -> TaskResult<bool> {
    let names = libraries.read_dir()?.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    Ok(names.into_iter().any(|name| name.contains("_rt.asan")))
}
