//! Write-behind under continuous writes during an origin outage. Checks the backlog limit, backpressure, memory use,
//! and the load on the origin when it recovers.
//!
//! `LARDER_OUTAGE_SECONDS` sets the length of the outage.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use larder_testkit::{
    daemon::{Daemon, config_with_data},
    env::env_number,
    http::client::{Connection, put_key, within},
    poll::POLL_INTERVAL,
    pool::{ClientControl, ClientPool},
};
use tokio::time::{Instant, sleep};

use crate::support::{
    checker::Checker,
    sink::{Sink, SinkMode, wait_for_metric},
};

/// The default minimum length of the outage. Longer outages increase the flush backoff.
const OUTAGE: Duration = Duration::from_secs(1);

const FLUSH_BACKOFF_MAX: Duration = Duration::from_secs(30);

const WRITERS: usize = 4;

/// Keys per writer. More than fit in the write-behind backlog.
const KEYS: usize = 400;

const VALUE_LEN: usize = 8 << 10;

const MIB: usize = 1 << 20;
const CAPACITY: usize = 8 * MIB;

/// Unflushed records may use a quarter of the capacity.
const PENDING_MAX: usize = CAPACITY / 4 / VALUE_LEN;

/// Allows 1.3 times the capacity for the store, 24 MiB for the process, and 16 MiB for the journal's page cache.
const RESIDENT_MAX: usize = CAPACITY * 13 / 10 + 40 * MIB;

/// The limits on concurrent origin requests, for the cluster and per node.
const BUDGET: usize = 3;
const CONCURRENCY: usize = 8;

/// A writer's backoff after a 503. It is a tenth of `Retry-After`, to provoke more rejections.
const BACKOFF: Duration = Duration::from_millis(100);

/// Extra time, beyond the outage, for the node to become overloaded.
const OVERLOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// Half the request timeout, so that rejections must arrive well before the deadline.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(5);

fn outage_duration() -> Duration {
    env_number("LARDER_OUTAGE_SECONDS").map_or(OUTAGE, Duration::from_secs)
}

/// State shared by all writers.
#[derive(Default)]
struct SharedWriterState {
    checker: Checker,
    /// The number of `overloaded` responses.
    overloaded: AtomicUsize,
}

/// Writes this writer's keys round-robin until stopped.
async fn run_writer(control: ClientControl, writer: usize, node: SocketAddr, shared: Arc<SharedWriterState>) {
    let mut connection = Connection::open(node).await.unwrap();
    let padding = "x".repeat(VALUE_LEN);
    for number in control.steps() {
        let (key, value) = (format!("k{writer}-{}", number % KEYS), format!("{number} {padding}"));
        let sent_at = Instant::now();
        let response = connection.send(put_key(&key, value.clone())).await.unwrap();
        control.record(sent_at.elapsed());
        if response.status == 204 {
            shared.checker.record(&key, Some(value));
            continue;
        }
        assert_eq!(response.problem(), (503, "overloaded".to_owned()));
        assert!(!response.header("retry-after").is_empty(), "{response:?}");
        shared.overloaded.fetch_add(1, Relaxed);
        sleep(BACKOFF).await;
    }
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn outage_rejects_writers_promptly_and_recovery_respects_the_origin_budget() {
    let (dir, sink) = (tempfile::tempdir().unwrap(), Sink::start().await);
    let group = sink.group(&format!(
        "capacity = '{CAPACITY} B'\nwrite_delay = '50ms'\norigin_concurrency = {CONCURRENCY}\norigin_budget = {BUDGET}"
    ));
    let config = config_with_data(dir.path(), &group);
    let daemon = Daemon::start(&config).await;
    let shared = Arc::<SharedWriterState>::default();

    sink.set_mode(SinkMode::Failing);
    let downtime = outage_duration();
    let until = Instant::now() + downtime;
    let mut writers = ClientPool::default();
    for writer in 0..WRITERS {
        writers.spawn(|control| run_writer(control, writer, daemon.client_address, shared.clone()));
    }
    let mut resident = 0;
    within(downtime + OVERLOAD_TIMEOUT, "a node that is overloaded", async {
        while Instant::now() < until || shared.overloaded.load(Relaxed) < WRITERS {
            resident = resident.max(daemon.resident_bytes());
            sleep(POLL_INTERVAL).await;
        }
    })
    .await;
    let (attempts, pending) = (sink.writes(), daemon.metric("larder_write_behind_pending").await);
    assert!(sink.applied_writes().is_empty());

    // A longer outage spreads the retries further apart, so only slower responses make them overlap.
    sink.set_mode(SinkMode::Slow(downtime.min(FLUSH_BACKOFF_MAX) / 200));
    let control = writers.stop().await;
    let recovered_at = Instant::now();
    wait_for_metric(&daemon, "larder_write_behind_pending", 0).await;
    let overloaded = shared.overloaded.load(Relaxed);
    let acknowledged = control.requests() - overloaded;
    let slowest = control.latency_max();
    println!(
        "down for {downtime:?}: {acknowledged} writes acknowledged, {overloaded} rejected, latency {slowest:?} at most; {pending} waited \
         at its end, flush attempted {attempts} times; {} MiB resident of {}; all there {:?} after, {} requests at once at most",
        resident / MIB,
        RESIDENT_MAX / MIB,
        recovered_at.elapsed(),
        sink.in_flight_max(),
    );

    assert!(acknowledged >= PENDING_MAX / 2, "{acknowledged} of {PENDING_MAX}");
    assert!(pending as usize <= PENDING_MAX, "{pending} wait, of {PENDING_MAX}");
    assert!(slowest < RESPONSE_TIME_MAX, "{slowest:?}");
    assert!(resident < RESIDENT_MAX, "{} MiB", resident / MIB);
    for key in shared.checker.keys() {
        shared.checker.check(&key, sink.row(&key).as_deref()).unwrap();
    }
    assert_eq!(sink.in_flight_max(), BUDGET, "peak concurrency should equal the budget");
    sink.assert_in_order();
    let applied = sink.applied_writes().len();
    assert!(applied <= acknowledged, "{applied} changes made of {acknowledged}: none twice");
}
