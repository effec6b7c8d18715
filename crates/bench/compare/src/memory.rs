//! `memory`: measures the resident memory per entry, excluding the key and value.
//!
//! Each measurement runs in its own process, so that earlier allocations don't affect it.

use std::{env, fs, process::Command};

use larder_bench::Scaled;
use serde::{Deserialize, Serialize};

use crate::systems::{self, CacheSize};

const KEY_LEN: usize = 20;

#[derive(clap::Args)]
pub(crate) struct MemoryOptions {
    /// The number of entries.
    #[arg(long, default_value_t = Scaled::new(1_000_000, 2_000).get())]
    items: u64,
    /// Value lengths in bytes. A range such as `20-180` is sampled uniformly.
    #[arg(long, value_delimiter = ',', default_values_t = ["16", "100", "20-180", "4096"].map(String::from))]
    values: Vec<String>,
}

/// The arguments of one measurement, which runs in a child process.
#[derive(clap::Args)]
pub(crate) struct MeasureArgs {
    name: String,
    items: u64,
    value: String,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct MemoryRow {
    pub(crate) name: String,
    pub(crate) items: u64,
    pub(crate) value_len: String,
    /// The overhead per entry in bytes, once the cache is full.
    pub(crate) value: f64,
    /// The overhead after inserting twice the capacity in new entries.
    pub(crate) churned: f64,
    /// Resident bytes after the churn, divided by the store's byte capacity. Larder only, because the others count
    /// entries.
    pub(crate) resident_to_budget: Option<f64>,
}

pub(crate) fn run(
    options: &MemoryOptions,
    names: &[&'static str],
) -> Result<Vec<MemoryRow>, Box<dyn std::error::Error>> {
    let mut rows = Vec::new();
    for value in &options.values {
        // Use fewer entries for large values, to bound the total memory.
        let items = options.items.min(options.items * 400 / mean(value)?.max(1));
        for name in names {
            let output = Command::new(env::current_exe()?).args(["weigh", name, &items.to_string(), value]).output()?;
            if !output.status.success() {
                return Err(format!("weighing {name}: {}", String::from_utf8_lossy(&output.stderr)).into());
            }
            rows.push(serde_json::from_slice(&output.stdout)?);
        }
    }
    Ok(rows)
}

fn bounds(value: &str) -> Result<(usize, usize), Box<dyn std::error::Error>> {
    let (min, max) = value.split_once('-').unwrap_or((value, value));
    Ok((min.parse()?, max.parse()?))
}

fn mean(value: &str) -> Result<u64, Box<dyn std::error::Error>> {
    let (min, max) = bounds(value)?;
    Ok((min + max) as u64 / 2)
}

pub(crate) fn measure(args: &MeasureArgs) -> Result<MemoryRow, Box<dyn std::error::Error>> {
    let MeasureArgs { name, items, value } = args;
    let (min, max) = bounds(value)?;
    let size = CacheSize { items: *items, key_len: KEY_LEN, value_len: usize::midpoint(min, max) };
    let before = resident_bytes()?;
    let cache = systems::build(name, size, None).ok_or("no such system")?;
    let mut random = fastrand::Rng::with_seed(5);
    let content = vec![7u8; max];
    let mut fill = |from: u64, to: u64| {
        for number in from..to {
            cache.put(&key(number), &content[..random.usize(min..=max)]);
        }
    };
    let sum = |from: u64, to: u64| (from..to).filter(|&number| cache.get(&key(number)).is_some()).count() as f64;
    let overhead = |held: f64| -> Result<f64, Box<dyn std::error::Error>> {
        Ok((resident_bytes()? - before) / held - (KEY_LEN + size.value_len) as f64)
    };
    fill(0, *items);
    let filled = overhead(sum(0, *items))?;
    fill(*items, items * 3);
    let churned = overhead(sum(0, items * 3))?;
    let budget = (*items * systems::entry_cost(size)) as f64;
    let resident_to_budget = name.starts_with("larder").then_some((resident_bytes()? - before) / budget);
    Ok(MemoryRow {
        name: name.clone(),
        items: *items,
        value_len: value.clone(),
        value: filled,
        churned,
        resident_to_budget,
    })
}

fn key(number: u64) -> [u8; KEY_LEN] {
    let mut key = *b"key:000000000000\0\0\0\0";
    key[12..].copy_from_slice(&number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes());
    key
}

/// Resident bytes of this process.
fn resident_bytes() -> Result<f64, Box<dyn std::error::Error>> {
    let statm = fs::read_to_string("/proc/self/statm")?;
    let pages: f64 = statm.split_whitespace().nth(1).ok_or("no resident size")?.parse()?;
    Ok(pages * 4_096.0)
}
