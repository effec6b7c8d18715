//! The server CPU of a hit at Larder's proxy port, beside nginx's `proxy_cache` and Varnish.
//!
//! Each system runs as one node, which has every page. Larder also runs with its default number of workers, and as a
//! cluster. The systems take turns under the same load as in [`hop`](crate::hop). Every page is checked beforehand.
//! Under load, the benchmark only checks the status codes and that the origin stays idle.

use std::{fmt, time::Duration};

use larder_bench::Scaled;
use larder_testkit::needs;
use serde::Serialize;
use tokio::runtime;

use super::{NGINX_FILE_BYTES, ProxiesOptions, VALUE_LEN};
use crate::{
    clients::Clients,
    cluster::{Cluster, ClusterKind, NodeSize},
    hop::{spread, wrk},
    origin::{Origin, Pages, page_path},
    process::{BenchResult, cpu_during, descendants},
    web_server::WebServer,
};

/// A page that shows the cost of the request alone, and one of the trace's size.
const PAGE_LENS: [usize; 2] = [100, VALUE_LEN];

/// The largest pages fill half of the capacity, so that no system evicts one.
const PAGES: Scaled<usize> = Scaled::new(4_000, 100);
const CAPACITY_BYTES: u64 = 64 << 20;

#[derive(Serialize)]
pub(crate) struct HitCosts {
    page_len: usize,
    /// Larder is the first.
    systems: Vec<&'static str>,
    /// For each round, the CPU microseconds per hit of each system.
    rounds: Vec<Vec<f64>>,
}

/// Measures nothing without Larder or wrk.
pub(crate) fn run(options: &ProxiesOptions, names: &[&str]) -> BenchResult<Vec<HitCosts>> {
    if !(names.contains(&"larder") && needs::is_available("wrk")) {
        return Ok(Vec::new());
    }
    PAGE_LENS.into_iter().map(|page_len| measure(options, names, page_len)).collect()
}

fn measure(options: &ProxiesOptions, names: &[&str], page_len: usize) -> BenchResult<HitCosts> {
    eprintln!("hits of {page_len} bytes");
    let runtime = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let origin = Origin::start(&runtime, Duration::ZERO, Pages::of_dots(page_len))?;
    let _entered = runtime.enter();
    let one_worker = NodeSize::OneWorker { capacity_bytes: CAPACITY_BYTES };
    let mut clusters = Vec::new();
    for (name, size, nodes) in [
        ("larder", one_worker, 1),
        ("larder with a worker per core", NodeSize::Default, 1),
        ("larder through one of three nodes", one_worker, 3),
    ] {
        // So few pages would all be hot, and no hit would take the hop.
        let kind = ClusterKind::LarderProxy { has_hot_copies: false };
        let cluster = Cluster::start(kind, &options.larder, size, &runtime, origin.url(), nodes)?;
        cluster.wait_until_ready();
        clusters.push((name, cluster));
    }
    let is_wanted = |name| names.contains(&name) && needs::is_available(name);
    let mut others = Vec::new();
    if is_wanted("nginx") {
        // By default, nginx opens and closes a file for each hit.
        let keep_files_open = format!("open_file_cache max={};", 2 * PAGES.get());
        for (name, tuning) in [("nginx", ""), ("nginx with open_file_cache", &keep_files_open)] {
            others.push((name, WebServer::nginx_cache(origin.address, CAPACITY_BYTES, NGINX_FILE_BYTES, tuning)?));
        }
    }
    if is_wanted("varnish") {
        others.push(("varnish", WebServer::varnish(origin.address, CAPACITY_BYTES)?));
    }
    let mut servers = Vec::new();
    for (name, cluster) in &clusters {
        servers.push((*name, cluster.client_addresses()[0], cluster.process_ids()));
    }
    for (name, WebServer { address, process, .. }) in &others {
        servers.push((name, *address, descendants(process.id())?));
    }

    let keys: Vec<String> = (0..PAGES.get()).map(|number| format!("page{number}")).collect();
    for (_, address, _) in &servers {
        runtime.block_on(Clients::new(vec![*address], page_path, Pages::of_dots(page_len)).get_all(&keys))?;
    }
    let loads = origin.loads();
    let mut rounds = vec![Vec::new(); options.rounds.into()];
    for round in &mut rounds {
        for (name, address, processes) in &servers {
            let (hits, seconds) = cpu_during(processes, || wrk(*address, page_path, &keys))?;
            if origin.loads() != loads {
                return Err(format!("{name} loaded {} cached pages again", origin.loads() - loads).into());
            }
            round.push(seconds * 1e6 / hits?);
        }
    }
    Ok(HitCosts { page_len, systems: servers.iter().map(|(name, ..)| *name).collect(), rounds })
}

impl fmt::Display for HitCosts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| a hit of {} bytes | server CPU µs | Larder's over the row's |\n|---|---|---|", self.page_len)?;
        for (at, name) in self.systems.iter().enumerate() {
            let ratio = if at == 0 { String::new() } else { spread(&self.rounds, |round| round[0] / round[at]) };
            writeln!(f, "| {name} | {} | {ratio} |", spread(&self.rounds, |round| round[at]))?;
        }
        Ok(())
    }
}
