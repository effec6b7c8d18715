//! Benchmark helpers: an in-process cluster over loopback gRPC, test keys, and statistics across rounds.

use std::{env, time::Duration};

use larder::{Node, NodeBuilder, cluster::Static, setup::Member, untyped::Value};
use tokio::{
    net::TcpListener,
    runtime::Runtime,
    task::{JoinSet, yield_now},
    time::timeout,
};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const GROUP: &str = "users";
pub(crate) const VALUE_LEN: usize = 100;

const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];

/// A benchmark's name and function.
type Benchmark = (&'static str, fn(&Runtime));

/// Runs the benchmarks that the command line names, or all if it names none.
pub(crate) fn run_selected(benchmarks: &[Benchmark]) {
    let selected: Vec<String> = env::args().skip(1).filter(|argument| !argument.starts_with("--")).collect();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    for &(name, run) in benchmarks {
        if selected.is_empty() || selected.iter().any(|selected| selected == name) {
            run(&runtime);
        }
    }
}

pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    _servers: JoinSet<()>,
}

impl Cluster {
    /// Starts `count` nodes, at most five. `build` receives each node's index and can customize its builder.
    pub(crate) async fn start(count: usize, build: impl Fn(usize, NodeBuilder) -> NodeBuilder) -> Self {
        let mut listeners = Vec::new();
        for name in NAMES.into_iter().take(count) {
            listeners.push((name, TcpListener::bind("127.0.0.1:0").await.unwrap()));
        }
        let member =
            |(name, listener): &(&str, TcpListener)| Member::new(*name, listener.local_addr().unwrap().to_string());
        let membership = Static::new(listeners.iter().map(member)).unwrap();
        let (mut nodes, mut servers) = (Vec::new(), JoinSet::new());
        for (index, (name, listener)) in listeners.into_iter().enumerate() {
            let builder = Node::builder().name(name).membership(membership.clone());
            let node = build(index, builder).start().await.unwrap();
            let endpoint = node.peer_service();
            endpoint.serve_clients(node.core().clone(), node.locks().clone(), || true);
            servers.spawn(endpoint.serve(listener));
            nodes.push(node);
        }
        let serve = async {
            while !nodes.iter().all(|node| node.view().is_serving()) {
                yield_now().await;
            }
        };
        timeout(TIMEOUT, serve).await.unwrap();
        Self { nodes, _servers: servers }
    }

    /// Returns the index of the node that owns `key`.
    pub(crate) fn owner_of(&self, key: &str) -> usize {
        let owner = self.nodes[0].core().place(GROUP, key.as_bytes()).owner.unwrap();
        self.nodes.iter().position(|node| *node.core().name() == owner).unwrap()
    }

    pub(crate) fn keys_owned_by(&self, node: usize) -> impl Iterator<Item = String> {
        (0..).map(key).filter(move |key| self.owner_of(key) == node)
    }
}

/// Returns a 20-byte key.
pub(crate) fn key(index: u64) -> String {
    format!("user:{index:015}")
}

pub(crate) fn value() -> Value {
    Value::from(vec![7; VALUE_LEN])
}

pub(crate) fn median_duration(mut durations: Vec<Duration>) -> Duration {
    durations.sort();
    durations[durations.len() / 2]
}

pub(crate) fn median(samples: impl IntoIterator<Item = f64>) -> f64 {
    let mut samples: Vec<f64> = samples.into_iter().collect();
    samples.sort_by(f64::total_cmp);
    samples[samples.len() / 2]
}

/// The results of several rounds, with `N` measurements per round.
pub(crate) struct Rounds<const N: usize>(Vec<[f64; N]>);

impl<const N: usize> Rounds<N> {
    pub(crate) fn new() -> Self {
        Self(Vec::new())
    }

    pub(crate) fn add(&mut self, samples: [f64; N]) {
        self.0.push(samples);
    }

    pub(crate) fn median(&self, column: usize) -> f64 {
        median(self.0.iter().map(|round| round[column]))
    }

    /// Formats the median, minimum and maximum of the per-round ratio of two measurements.
    pub(crate) fn ratio(&self, numerator: usize, denominator: usize) -> String {
        let ratios = self.0.iter().map(|round| round[numerator] / round[denominator]);
        let (least, greatest) = (ratios.clone().fold(f64::INFINITY, f64::min), ratios.clone().fold(0.0, f64::max));
        format!("{:.2} ({least:.2} to {greatest:.2})", median(ratios))
    }
}
