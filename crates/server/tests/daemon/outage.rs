//! An origin that is away for a while, and writers that go on: what the node takes, what it says to them, what it needs meanwhile, and how
//! the origin is met when it is back.
//!
//! `LARDER_OUTAGE_SECONDS` says for how long it is away.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::{
    client::{Connection, put_key, within},
    process::{Daemon, POLL_INTERVAL},
    sink::{Sink, SinkMode, wait_for_metric},
};

/// How long it is away unless told otherwise, at least. What waits then is tried again the later the longer it was.
const OUTAGE: Duration = Duration::from_secs(1);

const WRITERS: usize = 4;

/// Keys of each writer, more than what may wait has room for.
const KEYS: usize = 400;

const VALUE_LEN: usize = 8 << 10;

const MIB: usize = 1 << 20;
const CAPACITY: usize = 8 * MIB;

/// A quarter of the capacity may wait to be flushed.
const PENDING_MAX: usize = CAPACITY / 4 / VALUE_LEN;

/// A store may take 1.3 times its capacity, the process 24 MiB besides, and the journal's cache of its file 16.
const RESIDENT_MAX: usize = CAPACITY * 13 / 10 + 40 * MIB;

/// How many requests the origin bears at once, of all nodes and of each.
const BUDGET: usize = 3;
const CONCURRENCY: usize = 8;

/// How long a writer waits that was told to: a tenth of what it was told, so that there are more of them.
const BACKOFF: Duration = Duration::from_millis(100);

/// How long the node may take until it is overloaded, beyond the outage.
const OVERLOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// Half of the time that a request has: who is told within that is told before it is late.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(5);

fn outage_duration() -> Duration {
    let seconds = std::env::var("LARDER_OUTAGE_SECONDS");
    seconds.map_or(OUTAGE, |seconds| Duration::from_secs(seconds.parse().expect("a number")))
}

/// What a writer was told.
#[derive(Default)]
struct WriterReport {
    /// Of each key, the value that was acknowledged last.
    acknowledged: HashMap<String, String>,
    acknowledgements: usize,
    slowest: Duration,
}

/// What all writers know of each other.
#[derive(Default)]
struct SharedWriterState {
    is_stopped: AtomicBool,
    /// How often one was told that the node is overloaded.
    overloaded: AtomicUsize,
}

/// Writes its keys in turn until it is stopped.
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
async fn outage_rejects_writers_promptly_and_recovery_respects_the_origin_budget() {
    let (dir, sink) = (tempfile::tempdir().unwrap(), Sink::start().await);
    let data_dir = dir.path().join("data");
    let group = sink.group(&format!(
        "capacity = '{CAPACITY} B'\nwrite_delay = '50ms'\norigin_concurrency = {CONCURRENCY}\norigin_budget = {BUDGET}"
    ));
    let config = format!(
        "[node]\nname = 'a'\nlisten = '127.0.0.1:0'\nadmin = '127.0.0.1:0'\npeer = '127.0.0.1:0'\ndata_dir = {data_dir:?}\n{group}"
    );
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

    sink.set_mode(SinkMode::Slow(Duration::from_millis(5)));
    shared.is_stopped.store(true, Relaxed);
    let report: Vec<WriterReport> = join_all(writers).await.into_iter().map(Result::unwrap).collect();
    let recovered_at = Instant::now();
    wait_for_metric(&daemon, "larder_write_behind_pending", 0).await;
    let acknowledged = report.iter().map(|report| report.acknowledgements).sum::<usize>();
    let overloaded = shared.overloaded.load(Relaxed);
    let slowest = report.iter().map(|report| report.slowest).max().unwrap();
    println!(
        "away for {downtime:?}: {acknowledged} writes acknowledged, {overloaded} told to wait, after {slowest:?} at most; {pending} waited \
         at its end, asked for {attempts} times; {} MiB resident of {}; all there {:?} after, {} requests at once at most",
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
    assert_eq!(sink.in_flight_max(), BUDGET, "as many as it bears, and no more");
    sink.assert_in_order();
    let applied = sink.applied_writes().len();
    assert!(applied <= acknowledged, "{applied} changes made of {acknowledged}: none twice");
}
