//! The results of `proxies`, as a table and as a chart.

use std::fmt;

use serde::Serialize;

use super::{PHASES, WARM};
use crate::picture::{Line, Panel};

#[derive(Serialize)]
pub(crate) struct ProxiesRow {
    pub(super) system: &'static str,
    pub(super) phase: &'static str,
    pub(super) gets: usize,
    pub(super) loads: usize,
    pub(super) failed: usize,
    pub(super) p50_ms: f64,
    pub(super) p99_ms: f64,
    /// Per get, including the balancer's.
    pub(super) cpu_us: f64,
    pub(super) balancer_cpu_us: f64,
    /// Of all servers, at the end of the phase.
    pub(super) memory_mib: f64,
    /// For each second, the fraction of gets that caused no load.
    pub(super) hit_ratios: Vec<f64>,
    /// In ascending order.
    #[serde(skip)]
    pub(super) latencies_ms: Vec<f64>,
}

/// Formats the results as a Markdown table.
pub(crate) struct ProxiesTable<'a>(pub(crate) &'a [ProxiesRow]);

impl fmt::Display for ProxiesTable<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return Ok(());
        }
        let headings = [
            "phase",
            "system",
            "gets",
            "origin loads",
            "failed",
            "p50",
            "p99",
            "CPU per get",
            "of that, balancer",
            "memory",
        ];
        writeln!(f, "| {} |\n{}|", headings.join(" | "), "|---".repeat(headings.len()))?;
        for phase in PHASES {
            for row in self.0.iter().filter(|row| row.phase == phase) {
                let ProxiesRow { system, gets, loads, failed, p50_ms, p99_ms, .. } = row;
                write!(f, "| {phase} | {system} | {gets} | {loads} | {failed} | {p50_ms:.2} ms | {p99_ms:.1} ms ")?;
                writeln!(f, "| {:.0} µs | {:.0} µs | {:.0} MiB |", row.cpu_us, row.balancer_cpu_us, row.memory_mib)?;
            }
        }
        Ok(())
    }
}

/// Plots the hit ratio over time, and the distribution of the warm latencies.
pub(super) fn panels(trace: &str, rows: &[ProxiesRow], phase_seconds: u32) -> [Panel; 2] {
    let lines: Vec<Line> = rows.chunks(PHASES.len()).map(hits_over_time).collect();
    let end = lines.iter().map(|line| line.points.len()).max().unwrap_or_default();
    let starts = (0u32..).zip(PHASES).map(|(at, phase)| (f64::from(at * phase_seconds), format!("{phase} →")));
    let ticks = starts.chain([(end as f64, format!("{end} s"))]).collect();
    let latencies = Panel {
        title: "warm: % of gets answered within".to_owned(),
        ticks: [0.01, 0.1, 1.0, 10.0, 100.0].map(|ms: f64| (ms.log10(), format!("{ms} ms"))).to_vec(),
        lines: rows.iter().filter(|row| row.phase == WARM).map(latency_distribution).collect(),
    };
    [Panel { title: format!("{trace}: hits in %"), ticks, lines }, latencies]
}

fn hits_over_time(phases: &[ProxiesRow]) -> Line {
    let ratios = phases.iter().flat_map(|row| &row.hit_ratios);
    let points = ratios.enumerate().map(|(second, ratio)| (second as f64 + 0.5, ratio * 100.0)).collect();
    Line { name: phases[0].system, points }
}

/// The x values are powers of ten, from 0.01 to 100 ms.
fn latency_distribution(row: &ProxiesRow) -> Line {
    let percent = |ms: f64| row.latencies_ms.partition_point(|latency| *latency <= ms) as f64 * 100.0 / row.gets as f64;
    let powers = (-40..=40).map(|step: i32| f64::from(step) / 20.0);
    Line { name: row.system, points: powers.map(|power| (power, percent(10f64.powf(power)))).collect() }
}
