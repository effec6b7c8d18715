//! Warns when a full test run exceeds its time budget. Timing is noisy, so this never fails the run.
//!
//! The warning only applies if Linux reports that other programs used little CPU.

use std::{fs, time::Duration};

/// The time budget for `cargo xtask test`. Every change waits for it, so it must not grow unnoticed.
pub(crate) const TEST_TIME_MAX: Duration = Duration::from_secs(15 * 60);

/// The budget is not checked if other programs used more than this share of the CPU time.
const OTHERS_SHARE_MAX: f64 = 0.1;

/// A snapshot of CPU times, in kernel ticks.
#[derive(Debug, PartialEq)]
pub(crate) struct CpuTicks {
    all: u64,
    busy: u64,
    /// Ticks used by this process and the children it has waited for.
    own: u64,
}

impl CpuTicks {
    /// Returns `None` if `/proc` is unavailable.
    pub(crate) fn now() -> Option<Self> {
        Self::parse(&fs::read_to_string("/proc/stat").ok()?, &fs::read_to_string("/proc/self/stat").ok()?)
    }

    /// Parses `/proc/stat` and `/proc/self/stat`; see proc(5). The CPU times start with user, nice, system, idle and
    /// iowait. The times of the process and its children are fields 14 to 17. Its name may contain spaces and ends at
    /// the last parenthesis.
    fn parse(processors: &str, process: &str) -> Option<Self> {
        let times = processors.lines().next()?.strip_prefix("cpu ")?.split_whitespace().take(8);
        let times: Vec<u64> = times.map(str::parse).collect::<Result<_, _>>().ok()?;
        let (all, idle) = (times.iter().sum(), times.get(3)? + times.get(4)?);
        let fields = process.rsplit_once(')')?.1.split_whitespace().skip(11).take(4);
        Some(Self { all, busy: all - idle, own: fields.map(str::parse::<u64>).sum::<Result<_, _>>().ok()? })
    }

    /// Returns the share of CPU time that other programs have used since `earlier`.
    fn others_share(&self, earlier: &Self) -> f64 {
        let (all, busy) = (self.all - earlier.all, self.busy - earlier.busy);
        busy.saturating_sub(self.own - earlier.own) as f64 / all.max(1) as f64
    }
}

/// Returns a warning if the run exceeded `time_max` on an otherwise idle machine.
pub(crate) fn warning(took: Duration, time_max: Duration, earlier: &CpuTicks, now: &CpuTicks) -> Option<String> {
    let was_idle = now.others_share(earlier) <= OTHERS_SHARE_MAX;
    let minutes = |time: Duration| time.as_secs_f64() / 60.0;
    (took > time_max && was_idle).then(|| {
        let (took, time_max) = (minutes(took), minutes(time_max));
        format!(
            "WARNING: {took:.1} minutes, though nothing else kept the machine busy. It should be {time_max} at most: make the slowest \
             step faster, or move randomized tests to a separate command."
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    fn ticks(all: u64, busy: u64, own: u64) -> CpuTicks {
        CpuTicks { all, busy, own }
    }

    #[test]
    fn parses_cpu_ticks_from_proc() {
        let processors = "cpu  10 1 5 70 4 2 3 5 9 9\ncpu0 1 1 1 1 1 1 1 1 1 1\n";
        let process = "7 (a (b) c) S 1 7 7 0 -1 4194304 100 0 0 0 11 12 13 14 20 0 1 0 5 9 9";
        assert_eq!(CpuTicks::parse(processors, process), Some(ticks(100, 26, 50)));
        assert_eq!(CpuTicks::parse("", process), None);
        assert_eq!(CpuTicks::parse(processors, "7"), None);
    }

    #[test]
    fn slow_run_warns_only_on_an_idle_machine() {
        let start = ticks(1_000, 500, 0);
        let warns = |took, end: CpuTicks| warning(took, 15 * MINUTE, &start, &end).is_some();
        assert!(warns(16 * MINUTE, ticks(2_000, 1_200, 650)));
        assert!(!warns(14 * MINUTE, ticks(2_000, 1_200, 650)), "it was in time");
        assert!(!warns(16 * MINUTE, ticks(2_000, 1_200, 400)), "others took three tenths of the machine");
    }
}
