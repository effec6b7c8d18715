//! Measures the daemon's HTTP overhead by comparing a cache hit with a bare axum handler that returns the same bytes.
//!
//! Run `cargo xtask bench http`. `wrk` alternates between the two, with one thread and 64 connections. The daemon runs
//! as `larder serve` and the handler runs in this process, each with one thread per core.

#![expect(clippy::unwrap_used, clippy::disallowed_methods, reason = "a benchmark")]

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use axum::{Router, routing::get};
use bytes::Bytes;
use larder_bench::{Scaled, interleave};
use larder_testkit::{child::KillOnDrop, needs::is_available};

const PATH: &str = "/v1/groups/default/keys/user:42";
const VALUE: &[u8] = &[b'x'; 100];
const ROUNDS: Scaled<usize> = Scaled::new(5, 1);
const ROUND_SECONDS: Scaled<&str> = Scaled::new("4s", "1s");
const START_TIME_MAX: Duration = Duration::from_secs(10);

fn main() {
    if !is_available("wrk") {
        return;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let bare = listener.local_addr().unwrap();
    let handler = Router::new().route(PATH, get(|| async { Bytes::from_static(VALUE) }));
    runtime.spawn(async { axum::serve(listener, handler).await });
    let daemon = Daemon::start();
    daemon.put();

    let mut measure_bare = || gets_per_second(bare);
    let mut measure_daemon = || gets_per_second(daemon.listen);
    let spreads =
        interleave(ROUNDS.get(), &mut [("bare axum handler", &mut measure_bare), ("larder hit", &mut measure_daemon)]);

    let len = VALUE.len();
    let (rounds, seconds) = (ROUNDS.get(), ROUND_SECONDS.get());
    println!("gets/s under wrk -t1 -c64, {len} B, median of {rounds} rounds of {seconds} (least to greatest)");
    spreads.iter().for_each(|spread| println!("{spread}"));
    println!("ratio {:.2}", spreads[1].median / spreads[0].median);
}

/// Runs one round of `wrk` and returns the request rate.
fn gets_per_second(server: SocketAddr) -> f64 {
    let url = format!("http://{server}{PATH}");
    let output = Command::new("wrk").args(["-t1", "-c64", "-d", ROUND_SECONDS.get(), &url]).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && !text.contains("Non-2xx") && !text.contains("Socket errors"), "{text}");
    let rate = text.lines().find_map(|line| line.strip_prefix("Requests/sec:"));
    rate.and_then(|rate| rate.trim().parse().ok()).unwrap()
}

/// A `larder serve` process on free ports, killed on drop.
struct Daemon {
    _process: KillOnDrop,
    listen: SocketAddr,
}

impl Daemon {
    fn start() -> Self {
        let listen = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let process = Command::new(env!("CARGO_BIN_EXE_larder"))
            .args(["serve", "--log", "warn", "--peer", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--listen"])
            .arg(listen.to_string())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        Self { _process: KillOnDrop(process), listen }
    }

    /// Waits until the daemon accepts connections, then stores the test value.
    fn put(&self) {
        let started = Instant::now();
        let mut stream = loop {
            match TcpStream::connect(self.listen) {
                Ok(stream) => break stream,
                Err(error) => assert!(started.elapsed() < START_TIME_MAX, "the daemon does not listen: {error}"),
            }
            thread::sleep(Duration::from_millis(10));
        };
        let len = VALUE.len();
        let head = format!("PUT {PATH} HTTP/1.1\r\nHost: larder\r\nContent-Length: {len}\r\nConnection: close\r\n\r\n");
        stream.write_all(&[head.as_bytes(), VALUE].concat()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert!(response.starts_with("HTTP/1.1 204"), "{response}");
    }
}
