//! Runs a command of xtask at the lowest priority, so that it gets only the CPU time that the tests leave.
//!
//! Tests of real servers and daemons mostly wait. The checks that only compute can use that time, and their results do
//! not depend on how long they take.

use std::{
    fs::{self, File},
    path::PathBuf,
    process::{Child, Command, Stdio},
};

use crate::{
    TaskResult,
    command::{cargo, without_package_env},
    workspace,
};

pub(crate) struct BackgroundCommand {
    child: Child,
    log: PathBuf,
}

impl BackgroundCommand {
    pub(crate) fn start(command: &str) -> TaskResult<Self> {
        let log = workspace::root().join(format!("target/{command}.log"));
        fs::create_dir_all(workspace::root().join("target"))?;
        let output = File::create(&log)?;
        // Through cargo, because the build of the tests has replaced the running executable.
        let xtask = cargo(["xtask", command]);
        let mut nice = without_package_env(Command::new("nice"));
        nice.args(["-n", "19"]).arg(xtask.get_program()).args(xtask.get_args()).current_dir(workspace::root());
        let child = nice.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).spawn()?;
        println!("`cargo xtask {command}` runs in the background, and writes to {}.", log.display());
        Ok(Self { child, log })
    }

    /// Waits for the command, and prints its output.
    pub(crate) fn finish(mut self) -> TaskResult {
        let status = self.child.wait()?;
        print!("{}", String::from_utf8_lossy(&fs::read(&self.log)?));
        if status.success() { Ok(()) } else { Err("Some failed: their own summary is above.".into()) }
    }
}
