//! [`Process`]: a child process controlled through lines on stdin and stdout.

use std::{
    fmt, fs,
    io::{BufRead, BufReader, Lines, Write},
    process::{self, ChildStdout, Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};

pub(crate) type BenchResult<T> = Result<T, Box<dyn std::error::Error>>;

/// The unit of CPU times in `/proc` on all common platforms.
const TICKS_PER_SECOND: f64 = 100.0;

/// A child process with a line-based protocol. Dropping it closes its stdin and waits for it to exit.
pub(crate) struct Process {
    child: process::Child,
    stdout: Lines<BufReader<ChildStdout>>,
}

impl Process {
    pub(crate) fn start(command: &mut Command) -> BenchResult<Self> {
        let program = command.get_program().to_string_lossy().into_owned();
        let started = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = started.map_err(|error| format!("{program} could not be started: {error}"))?;
        let stdout = BufReader::new(child.stdout.take().ok_or("no output")?).lines();
        Ok(Self { child, stdout })
    }

    /// Starts this executable again with other arguments.
    pub(crate) fn start_self(arguments: &[&str]) -> BenchResult<Self> {
        Self::start(Command::new(std::env::current_exe()?).args(arguments))
    }

    pub(crate) fn request(&mut self, line: impl fmt::Display) -> BenchResult<String> {
        writeln!(self.child.stdin.as_ref().ok_or("no input")?, "{line}")?;
        self.read_line()
    }

    pub(crate) fn read_line(&mut self) -> BenchResult<String> {
        Ok(self.stdout.next().ok_or("a process ended early; see above")??)
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub(crate) fn terminate(&mut self) -> BenchResult<()> {
        kill_process(Pid::from_child(&self.child), Signal::TERM)?;
        self.child.wait()?;
        Ok(())
    }

    /// Kills the process with SIGKILL.
    pub(crate) fn kill(&mut self) -> BenchResult<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // `wait` closes stdin, which makes the process and its children exit cleanly.
        let _status = self.child.wait();
    }
}

/// Returns the user and system CPU time of all threads of a process. See proc_pid_stat(5).
pub(crate) fn cpu_seconds(process: u32) -> BenchResult<f64> {
    let stat = fs::read_to_string(format!("/proc/{process}/stat"))?;
    // The program name is in parentheses and may contain any character. User and system time are the 12th and 13th
    // fields after it.
    let (_, fields) = stat.rsplit_once(')').ok_or("no such process")?;
    let times = fields.split_whitespace().skip(11).take(2).map(str::parse).collect::<Result<Vec<f64>, _>>()?;
    Ok(times.iter().sum::<f64>() / TICKS_PER_SECOND)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::clock::Stopwatch;

    #[test]
    fn cpu_seconds_counts_busy_time() {
        let before = cpu_seconds(process::id()).unwrap();
        let watch = Stopwatch::start();
        while watch.elapsed() < Duration::from_millis(200) {}
        let used = cpu_seconds(process::id()).unwrap() - before;
        assert!((0.05..2.0).contains(&used), "{used}");
    }
}
