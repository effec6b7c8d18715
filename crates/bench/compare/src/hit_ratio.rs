//! `hit-ratio`: replays traces and measures each cache's hit ratio. Capacity is counted in entries.

use std::path::PathBuf;

use serde::Serialize;

use crate::{
    picture::{self, Line, Panel},
    systems::{self, CacheSize},
    trace::{self, Trace},
};

/// Keys are 64 bits, values one byte.
const KEY_LEN: usize = 8;
const VALUE: [u8; 1] = [1];

/// Small shards lower a hit ratio, and the caches' default counts differ. With one each, only their policies differ.
const SHARDS: usize = 1;

/// The number of panels per row in the chart.
const CHART_COLUMNS: usize = 2;

#[derive(clap::Args)]
pub(crate) struct HitRatioOptions {
    /// A file of little-endian 64-bit keys, plain or `.zst`. Repeatable. Default: synthetic traces.
    #[arg(long)]
    trace: Vec<PathBuf>,
    /// The capacity in entries. Repeatable, or a list. Default: from 1% to a third of the trace's keys.
    #[arg(long, value_delimiter = ',')]
    capacity: Vec<u64>,
    /// The output path of the chart.
    #[arg(long, default_value = "target/compare-hit-ratio.svg")]
    picture: PathBuf,
}

#[derive(Serialize)]
pub(crate) struct HitRatioRow {
    pub(crate) name: &'static str,
    pub(crate) trace: String,
    pub(crate) capacity: u64,
    /// The hit ratio in percent.
    pub(crate) value: f64,
}

pub(crate) fn run(
    options: &HitRatioOptions,
    names: &[&'static str],
) -> Result<Vec<HitRatioRow>, Box<dyn std::error::Error>> {
    let traces = match options.trace.as_slice() {
        [] => trace::generate_synthetic(),
        paths => paths.iter().map(|path| trace::read(path)).collect::<Result<_, _>>()?,
    };
    let mut rows = Vec::new();
    for trace in &traces {
        let capacities = if options.capacity.is_empty() { capacities(trace) } else { options.capacity.clone() };
        for capacity in capacities {
            for &name in names {
                let value = measure_hit_ratio(name, trace, capacity).ok_or("no such system")?;
                rows.push(HitRatioRow { name, trace: trace.name.clone(), capacity, value });
            }
        }
    }
    picture::draw(&options.picture, &panels(&rows, names), CHART_COLUMNS)?;
    Ok(rows)
}

/// Builds one panel per trace with one line per system. Capacities double, so even spacing gives a log scale.
fn panels(rows: &[HitRatioRow], names: &[&'static str]) -> Vec<Panel> {
    let panel = |rows: &[HitRatioRow]| {
        let mut capacities: Vec<u64> = rows.iter().map(|row| row.capacity).collect();
        capacities.sort_unstable();
        capacities.dedup();
        let ticks = (0..).zip(&capacities).map(|(at, capacity)| (f64::from(at), capacity.to_string())).collect();
        let position = |row: &HitRatioRow| capacities.binary_search(&row.capacity).unwrap_or_default() as f64;
        let points = |name| rows.iter().filter(|row| row.name == name).map(|row| (position(row), row.value)).collect();
        let lines = names.iter().map(|&name| Line { name, points: points(name) }).collect();
        Panel { title: format!("{}: hits in %, by capacity in entries", rows[0].trace), ticks, lines }
    };
    rows.chunk_by(|one, other| one.trace == other.trace).map(panel).collect()
}

/// Six capacities, each twice the one before.
fn capacities(trace: &Trace) -> Vec<u64> {
    let mut keys = trace.keys.clone();
    keys.sort_unstable();
    keys.dedup();
    (0..6).map(|step| ((keys.len() as u64) << step) / 96).map(|items| items.max(1)).collect()
}

fn measure_hit_ratio(name: &str, trace: &Trace, items: u64) -> Option<f64> {
    let cache = systems::build(name, CacheSize { items, key_len: KEY_LEN, value_len: VALUE.len() }, Some(SHARDS))?;
    let mut hits = 0u64;
    for key in &trace.keys {
        let key = key.to_le_bytes();
        if cache.get(&key).is_some() {
            hits += 1;
        } else {
            cache.put(&key, &VALUE);
        }
    }
    Some(hits as f64 * 100.0 / trace.keys.len().max(1) as f64)
}
