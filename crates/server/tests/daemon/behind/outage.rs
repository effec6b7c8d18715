//! Write-behind under continuous writes during an origin outage. Checks the backlog limit, backpressure, memory use,
//! and the load on the origin when it recovers.
//!
//! `LARDER_OUTAGE_SECONDS` sets the length of the outage.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::join_all;
use larder_testkit::{
    daemon::{Daemon, config_with_data},
    env::env_number,
    http::client::{Connection, put_key, within},
    poll::POLL_INTERVAL,
};
use tokio::time::{Instant, sleep};

use crate::support::sink::{Sink, SinkMode, wait_for_metric};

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

/// The results of one writer.
#[derive(Default)]
struct WriterReport {
    /// The last acknowledged value of each key.
    acknowledged: HashMap<String, String>,
    acknowledgements: usize,
    slowest: Duration,
}

/// State shared by all writers.
#[derive(Default)]
struct SharedWriterState {
    is_stopped: AtomicBool,
    /// The number of `overloaded` responses.
    overloaded: AtomicUsize,
}

/// Writes this writer's keys round-robin until stopped.
async fn run_writer(writer: usize, daemon: Arc<Daemon>, shared: Arc<SharedWriterState>) -> WriterReport {
    let (mut report, mut connection) =
        (WriterReport::default(), Connection::open(daemon.client_address).await.unwrap());
    let padding = "x".repeat(VALUE_LEN);
    for number in 0.. {
        if shared.is_stopped.load(Relaxed) {
            break;
        }
        let (key, value) = (format!("k{writer}-{}", number % KEYS), format!("{number} {padding}"));
        let sent_at = Instant::now();
        let response = connection.send(put_key(&key, value.clone())).await.unwrap();
        report.slowest = report.slowest.max(sent_at.elapsed());
        if response.status == 204 {
            report.acknowledgements += 1;
            report.acknowledged.insert(key, value);
            continue;
        }
        assert_eq!(response.problem(), (503, "overloaded".to_owned()));
        assert!(!response.header("retry-after").is_empty(), "{response:?}");
        shared.overloaded.fetch_add(1, Relaxed);
        sleep(BACKOFF).await;
    }
    report
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn outage_rejects_writers_promptly_and_recovery_respects_the_origin_budget() {
    let (dir, sink) = (tempfile::tempdir().unwrap(), Sink::start().await);
    let group = sink.group(&format!(
        "capacity = '{CAPACITY} B'\nwrite_delay = '50ms'\norigin_concurrency = {CONCURRENCY}\norigin_budget = {BUDGET}"
    ));
    let config = config_with_data(dir.path(), &group);
    let (daemon, shared) = (Arc::new(Daemon::start(&config).await), Arc::<SharedWriterState>::default());

    sink.set_mode(SinkMode::Failing);
    let downtime = outage_duration();
    let until = Instant::now() + downtime;
    let writers: Vec<_> =
        (0..WRITERS).map(|writer| tokio::spawn(run_writer(writer, daemon.clone(), shared.clone()))).collect();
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
    shared.is_stopped.store(true, Relaxed);
    let report: Vec<WriterReport> = join_all(writers).await.into_iter().map(Result::unwrap).collect();
    let recovered_at = Instant::now();
    wait_for_metric(&daemon, "larder_write_behind_pending", 0).await;
    let acknowledged = report.iter().map(|report| report.acknowledgements).sum::<usize>();
    let overloaded = shared.overloaded.load(Relaxed);
    let slowest = report.iter().map(|report| report.slowest).max().unwrap();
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
    for (key, value) in report.iter().flat_map(|report| &report.acknowledged) {
        assert!(sink.row(key).as_ref() == Some(value), "{key}");
    }
    assert_eq!(sink.in_flight_max(), BUDGET, "peak concurrency should equal the budget");
    sink.assert_in_order();
    let applied = sink.applied_writes().len();
    assert!(applied <= acknowledged, "{applied} changes made of {acknowledged}: none twice");
}
