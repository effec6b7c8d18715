//! Measures the cost of large views: computing the owner table and one stand-in table, changing the view when a member
//! joins, and memory use.
//!
//! Run with `cargo xtask bench view`. The benchmark is single-threaded; real nodes compute views off their request
//! threads.

#![expect(clippy::unwrap_used, clippy::disallowed_methods, reason = "a benchmark")]

use std::{fs, hint::black_box, sync::Arc, time::Instant};

use larder_bench::Scaled;
use larder_core::{
    Member, Members, Node, NodeConfig, Ring,
    placement::{Slot, SlotTable},
    testing::{clock::TokioClock, fake_peer::FakeNetwork},
};

const SIZES: Scaled<&[usize]> = Scaled::new(&[3, 10, 100, 1_000, 4_000], &[3, 10]);
const ROUNDS: Scaled<usize> = Scaled::new(5, 1);

/// Number of views kept alive to measure the memory per view.
const MEMORY_SAMPLE_COUNT: usize = 20;

fn main() {
    let rounds = ROUNDS.get();
    println!("medians of {rounds} rounds, in ms; a view's memory in KiB");
    println!("members | owner table | stand-in table | change of view | memory of a view");
    for &size in SIZES.get() {
        let (before, after) = (members(size), members(size + 1));
        let named: Vec<(&str, u32)> = before.iter().map(|member| (&*member.name, member.weight)).collect();
        let table = median_ms(|| drop(black_box(SlotTable::new(&named))));
        let slot = Slot::new(7).unwrap();
        let mut tables: Vec<SlotTable> = (0..rounds).map(|_| SlotTable::new(&named)).collect();
        let stand_in = median_ms(|| assert!(tables.pop().unwrap().stand_in(slot).is_some()));
        let mut nodes: Vec<Node> = (0..rounds).map(|_| node(&before)).collect();
        let change = median_ms(|| nodes.pop().unwrap().change_view(after.clone()).unwrap());
        let resident = resident_bytes();
        let held: Vec<Node> = (0..MEMORY_SAMPLE_COUNT).map(|_| node(&before)).collect();
        let memory = resident_bytes().saturating_sub(resident) / MEMORY_SAMPLE_COUNT / 1024;
        drop(held);
        println!("{size} | {table:.1} | {stand_in:.1} | {change:.1} | {memory}");
    }
}

fn members(count: usize) -> Members {
    let name = |number| format!("larder-{number:04}.example");
    Members::new((0..count).map(|number| Member::new(name(number), format!("{}:5274", name(number))))).unwrap()
}

fn node(members: &Members) -> Node {
    let config = NodeConfig {
        name: members[0].name.clone(),
        http: "".into(),
        ring: Ring::Slots,
        incarnation: 1,
        seed: 42,
        clock: Arc::new(TokioClock::new()),
        transport: Arc::new(FakeNetwork::default()),
    };
    Node::new(config, members.clone()).unwrap()
}

fn median_ms(mut work: impl FnMut()) -> f64 {
    let mut times: Vec<f64> = (0..ROUNDS.get())
        .map(|_| {
            let start = Instant::now();
            work();
            start.elapsed().as_secs_f64() * 1e3
        })
        .collect();
    times.sort_by(f64::total_cmp);
    times[times.len() / 2]
}

fn resident_bytes() -> usize {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim().strip_suffix(" kB").unwrap().parse::<usize>().unwrap() * 1024
}
