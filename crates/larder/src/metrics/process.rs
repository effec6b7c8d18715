//! Process metrics, under the standard Prometheus names so that generic dashboards work.
//!
//! The values are read from the kernel on each scrape. Those from `/proc` are omitted if it is missing or unreadable.

use std::fs;

use rustix::{
    process::{Resource, getrlimit},
    time::{ClockId, clock_gettime},
};

use super::{MetricFamily, MetricType};

/// The unit of times in `/proc`. It is the same on all supported platforms, regardless of the kernel's tick rate.
const TICKS_PER_SECOND: f64 = 100.0;

/// Every metric of the process.
pub(super) const FAMILIES: &[MetricFamily] = &[
    MetricFamily {
        name: "process_cpu_seconds",
        kind: MetricType::Counter,
        labels: &[],
        help: "CPU time used by the process, in seconds",
        read: |_, samples| {
            let spent = clock_gettime(ClockId::ProcessCPUTime);
            samples.seconds(spent.tv_sec as f64 + spent.tv_nsec as f64 / 1e9)
        },
    },
    MetricFamily {
        name: "process_open_fds",
        kind: MetricType::Gauge,
        labels: &[],
        help: "Open file descriptors",
        read: |_, samples| match fs::read_dir("/proc/self/fd") {
            // Don't count the descriptor that `read_dir` itself opened.
            Ok(open) => samples.gauge(&[], open.count().saturating_sub(1) as u64),
            Err(_) => Ok(()),
        },
    },
    MetricFamily {
        name: "process_max_fds",
        kind: MetricType::Gauge,
        labels: &[],
        help: "Maximum number of open file descriptors",
        read: |_, samples| getrlimit(Resource::Nofile).current.map_or(Ok(()), |max| samples.gauge(&[], max)),
    },
    MetricFamily {
        name: "process_virtual_memory_bytes",
        kind: MetricType::Gauge,
        labels: &[],
        help: "Size of the address space in use, in bytes",
        read: |_, samples| read_memory_size("VmSize:").map_or(Ok(()), |bytes| samples.gauge(&[], bytes)),
    },
    MetricFamily {
        name: "process_resident_memory_bytes",
        kind: MetricType::Gauge,
        labels: &[],
        help: "Resident memory size, in bytes",
        read: |_, samples| read_memory_size("VmRSS:").map_or(Ok(()), |bytes| samples.gauge(&[], bytes)),
    },
    MetricFamily {
        name: "process_start_time_seconds",
        kind: MetricType::Gauge,
        labels: &[],
        help: "When the process was started, in seconds since 1970",
        read: |_, samples| start_time().map_or(Ok(()), |seconds| samples.timestamp(seconds)),
    },
];

/// Reads the size field `name` from `/proc/self/status`, in bytes.
fn read_memory_size(name: &str) -> Option<u64> {
    parse_size(&fs::read_to_string("/proc/self/status").ok()?, name)
}

fn parse_size(status: &str, name: &str) -> Option<u64> {
    let size = status.lines().find_map(|line| line.strip_prefix(name))?;
    // The kernel's "kB" are 1,024 bytes.
    size.trim().strip_suffix(" kB")?.parse::<u64>().ok()?.checked_mul(1024)
}

fn start_time() -> Option<f64> {
    let since_boot = parse_start_time(&fs::read_to_string("/proc/self/stat").ok()?)?;
    let system = fs::read_to_string("/proc/stat").ok()?;
    let boot: u64 = system.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()?;
    Some(boot as f64 + since_boot)
}

/// Parses the process start time from `/proc/self/stat`, in seconds since boot.
fn parse_start_time(stat: &str) -> Option<f64> {
    // The second field is the program name in parentheses, and may contain any character.
    let (_, after_name) = stat.rsplit_once(')')?;
    let ticks: u64 = after_name.split_ascii_whitespace().nth(19)?.parse().ok()?;
    Some(ticks as f64 / TICKS_PER_SECOND)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_proc_status_and_stat() {
        let status = "Name:\tVmRSS: 7 kB\nVmSize:\t  1234 kB\nVmRSS:\t     12 kB\n";
        assert_eq!((parse_size(status, "VmSize:"), parse_size(status, "VmRSS:")), (Some(1234 * 1024), Some(12 * 1024)));
        assert_eq!(parse_size(status, "VmSwap:"), None);
        let stat = "42 (a ) 1 2) S 1 42 42 0 -1 4194560 1 0 0 0 5 6 0 0 20 0 1 0 123456 789 10 18446744073709551615 1";
        assert_eq!(parse_start_time(stat), Some(1234.56));
        assert_eq!(parse_start_time("42 (a) S 1"), None);
    }
}
