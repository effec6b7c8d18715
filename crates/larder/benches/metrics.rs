//! Measures the time and the size of one scrape of a node with 200 groups in a cluster of 50.
//!
//! Run `cargo xtask bench metrics`. Every histogram is filled with random durations first, because zeros are quicker to
//! write and to compress. The other members don't exist.

#![expect(clippy::unwrap_used, clippy::disallowed_methods, reason = "a benchmark")]

use std::time::{Duration, Instant};

use http::{HeaderMap, HeaderValue, header};
use http_body_util::BodyExt;
use larder::{
    Node,
    cluster::Static,
    core::stats::{GetOutcome, Histogram},
    http_api::{NodeApi, route::MonitoringRoute},
    peer::security::RemoteEnd,
    setup::Member,
    untyped::{Key, loader_fn},
};
use larder_bench::Scaled;
use tokio::net::TcpSocket;

const GROUPS: usize = 200;
const MEMBERS: usize = 50;
const ROUNDS: Scaled<usize> = Scaled::new(41, 1);
const OBSERVATIONS: Scaled<usize> = Scaled::new(20_000, 200);
const COMPRESSED_LEN_MAX: usize = 2 << 20;

#[tokio::main(flavor = "current_thread")]
async fn main() {
    // Bound but not listening, so connections to the other members are refused.
    let sockets: Vec<TcpSocket> = (0..MEMBERS).map(|_| TcpSocket::new_v4().unwrap()).collect();
    let members = sockets.iter().enumerate().map(|(number, socket)| {
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        Member::new(format!("cache-{number}"), socket.local_addr().unwrap().to_string())
    });
    let node = Node::builder().name("cache-1").membership(Static::new(members).unwrap()).start().await.unwrap();

    let mut rng = fastrand::Rng::with_seed(1);
    let mut fill = |histogram: &Histogram| {
        for _ in 0..rng.usize(1..OBSERVATIONS.get()) {
            histogram.observe(Duration::from_secs_f64(10_f64.powf(rng.f64() * 6.0 - 5.0)));
        }
    };
    let open = |number| {
        let loader = loader_fn(|key: Key| async move { Ok::<_, !>(Some(key.to_bytes())) });
        node.group(format!("customer-profiles-{number}"), loader).open().unwrap()
    };
    let groups: Vec<_> = (0..GROUPS).map(open).collect();
    for stats in groups.iter().map(|group| group.core().stats()) {
        GetOutcome::ALL.iter().for_each(|outcome| fill(stats.get_durations.of(*outcome)));
        [&stats.origin_load, &stats.origin_load_many, &stats.origin_write].iter().for_each(|op| fill(&op.duration));
    }
    node.view().peers().for_each(|peer| fill(&peer.stats().duration));

    let api = NodeApi::new(node.core().clone(), node.locks().clone(), node.draining(), node.security().clone());
    println!("{GROUPS} groups, {MEMBERS} members; median of {} scrapes (least to greatest)", ROUNDS.get());
    for coding in ["identity", "gzip"] {
        let request = HeaderMap::from_iter([(header::ACCEPT_ENCODING, HeaderValue::from_static(coding))]);
        let (mut times, mut body) = (Vec::new(), bytes::Bytes::new());
        for _ in 0..ROUNDS.get() {
            let began = Instant::now();
            let response = api.answer_monitoring(MonitoringRoute::Metrics, &request, &RemoteEnd::default()).await;
            body = response.unwrap().into_body().collect().await.unwrap().to_bytes();
            times.push(began.elapsed());
        }
        times.sort_unstable();
        let (least, median, greatest) = (times[0], times[times.len() / 2], times[times.len() - 1]);
        println!("{coding:<8} {median:>7.1?} ({least:.1?} to {greatest:.1?})  {} KiB", body.len() >> 10);
        if coding == "gzip" {
            assert!(body.len() < COMPRESSED_LEN_MAX, "a compressed scrape has {} bytes", body.len());
        } else {
            println!(
                "{:<8} {} series",
                "",
                body.split(|byte| *byte == b'\n').filter(|line| line.starts_with(b"larder_")).count()
            );
        }
    }
}
