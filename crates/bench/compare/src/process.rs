//! [`Process`]: a child process controlled through lines on stdin and stdout, and the resources that processes use.

use std::{
    collections::HashMap,
    fmt, fs,
    io::{BufRead, BufReader, ErrorKind, Lines, Write},
    ops::Range,
    path::PathBuf,
    process::{self, ChildStdout, Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};

pub(crate) type BenchResult<T> = Result<T, Box<dyn std::error::Error>>;

/// The unit of CPU times in `/proc` on all common platforms.
const TICKS_PER_SECOND: f64 = 100.0;

/// The positions of user and system time after the program name in proc_pid_stat(5): a process's own, and those of
/// the children that it has waited for.
const OWN_TIMES: Range<usize> = 11..13;
const ENDED_CHILDREN_TIMES: Range<usize> = 13..15;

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

    pub(crate) fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Sends a signal and waits for the process to exit.
    pub(crate) fn stop(&mut self, signal: Signal) -> BenchResult<()> {
        if !self.is_running() {
            return Err("a process ended early; see above".into());
        }
        kill_process(Pid::from_child(&self.child), signal)?;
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

/// Returns the user and system CPU time of all threads of a process.
pub(crate) fn cpu_seconds(process: u32) -> BenchResult<f64> {
    stat_seconds(process, OWN_TIMES)
}

/// Returns the CPU time of all descendants of a process, including those that have ended.
pub(crate) fn descendants_cpu_seconds(process: u32) -> BenchResult<f64> {
    let mut seconds = stat_seconds(process, ENDED_CHILDREN_TIMES)?;
    for descendant in descendants(process)? {
        seconds += stat_seconds(descendant, OWN_TIMES.start..ENDED_CHILDREN_TIMES.end)?;
    }
    Ok(seconds)
}

/// Lists the processes that the main thread of a process has started, and theirs in turn.
pub(crate) fn descendants(process: u32) -> BenchResult<Vec<u32>> {
    let mut all = Vec::new();
    for child in fs::read_to_string(format!("/proc/{process}/task/{process}/children"))?.split_whitespace() {
        let child: u32 = child.parse()?;
        all.push(child);
        all.extend(descendants(child)?);
    }
    Ok(all)
}

/// Returns the result of `work`, and the CPU seconds that `processes` used meanwhile. It is precise enough for idle
/// processes, unlike [`cpu_seconds`], but misses threads that end.
pub(crate) fn cpu_during<T>(processes: &[u32], work: impl FnOnce() -> T) -> BenchResult<(T, f64)> {
    let before = nanoseconds_by_thread(processes)?;
    let result = work();
    let after = nanoseconds_by_thread(processes)?;
    let used: f64 = after.iter().map(|(thread, time)| time - before.get(thread).unwrap_or(&0.0)).sum();
    Ok((result, used / 1e9))
}

/// Sums a field of the processes' memory maps: `Rss:`, or `Pss:` to count shared pages once.
pub(crate) fn memory_mib(processes: &[u32], field: &str) -> BenchResult<f64> {
    let mut kib = 0.0;
    for process in processes {
        let maps = fs::read_to_string(format!("/proc/{process}/smaps_rollup"))?;
        kib +=
            maps.split_whitespace().skip_while(|word| *word != field).nth(1).ok_or("no such field")?.parse::<f64>()?;
    }
    Ok(kib / 1024.0)
}

fn stat_seconds(process: u32, times: Range<usize>) -> BenchResult<f64> {
    let stat = fs::read_to_string(format!("/proc/{process}/stat"))?;
    // The program name is in parentheses and may contain any character.
    let (_, fields) = stat.rsplit_once(')').ok_or("no such process")?;
    let ticks = fields.split_whitespace().take(times.end).skip(times.start).map(str::parse::<f64>);
    Ok(ticks.sum::<Result<f64, _>>()? / TICKS_PER_SECOND)
}

fn nanoseconds_by_thread(processes: &[u32]) -> BenchResult<HashMap<PathBuf, f64>> {
    let mut times = HashMap::new();
    for process in processes {
        let threads = match fs::read_dir(format!("/proc/{process}/task")) {
            // nginx's cache loader exits after a minute.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            threads => threads?,
        };
        for thread in threads {
            let thread = thread?.path();
            let stat = match fs::read_to_string(thread.join("schedstat")) {
                Err(_) if !thread.exists() => continue,
                stat => stat?,
            };
            times.insert(thread, stat.split(' ').next().unwrap_or_default().parse::<f64>()?);
        }
    }
    Ok(times)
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
