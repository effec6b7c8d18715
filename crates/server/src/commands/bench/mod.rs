//! `larder bench`: measures a node's get throughput and latency.
//!
//! [`larder_bench`] schedules and times the requests. This module provides the output and two targets: the client HTTP
//! API and the gRPC peer protocol.

mod args;
mod http_target;
mod peer_target;
mod screen;

use std::{future::Future, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use larder_bench::{Load, Outcome, Pace, Plan, Report};
use larder_core::{ErrorKind, Key};
use tokio::time::{Instant, interval};

pub(crate) use self::args::BenchArgs;
use self::{http_target::HttpTarget, peer_target::PeerTarget, screen::BenchProgress};
use super::{Failure, print, run_multi_threaded};

/// How often the progress bar is redrawn.
const DRAW_INTERVAL: Duration = Duration::from_millis(250);

/// The endpoint that a benchmark sends requests to.
trait BenchTarget: Send + Sync + 'static {
    /// Returns the name to show in reports.
    fn name(&self) -> String;

    /// Checks that the node is reachable and has the group. `first` is a key that may be used as a probe.
    ///
    /// # Errors
    ///
    /// The error explains the problem and how to fix it.
    async fn check(&self, first: Key) -> Result<(), Failure>;

    /// Returns whether the group has an origin. `first` is a key that is about to be written if it has none.
    ///
    /// # Errors
    ///
    /// Fails if the node does not tell.
    async fn has_origin(&self, first: Key) -> Result<bool, Failure>;

    fn get(&self, key: Key) -> impl Future<Output = Outcome> + Send;

    /// # Errors
    ///
    /// Fails if the write failed or its outcome is unknown.
    async fn put(&self, key: Key, value: Bytes) -> Result<(), Failure>;
}

/// Runs the benchmark and prints the results.
pub(crate) fn run(args: &BenchArgs) -> Result<(), Failure> {
    // 32 bits are short to type, and exact in every reader of JSON.
    let seed = args.seed.unwrap_or_else(|| fastrand::u32(..).into());
    run_multi_threaded(async {
        match &args.peer {
            Some(address) => bench(PeerTarget::new(address, &args.group, args.peer_security()?)?, args, seed).await,
            None => bench(HttpTarget::new(args.node()?, &args.group), args, seed).await,
        }
    })
}

/// Builds the key with the given index. Fails if the result is too long.
fn key(prefix: &str, index: u64) -> Result<Key, larder_core::Error> {
    Key::new(format!("{prefix}{index}"))
}

async fn bench<T: BenchTarget>(target: T, args: &BenchArgs, seed: u64) -> Result<(), Failure> {
    let mut interrupt = pin!(tokio::signal::ctrl_c());
    let prepared = async {
        // The last key is the longest.
        key(&args.prefix, args.keys - 1).map_err(|error| Failure::usage(format!("--prefix: {error}")))?;
        let first = key(&args.prefix, 0).map_err(|error| Failure::usage(format!("--prefix: {error}")))?;
        target.check(first.clone()).await?;
        if args.value_size.is_some() && target.has_origin(first).await? {
            let group = &args.group;
            return Err(Failure::usage(format!(
                "the group {group:?} has an origin, whose values --value-size could overwrite: omit it, or name a \
                 group without an origin"
            )));
        }
        populate(&target, args).await
    };
    tokio::select! {
        prepared = prepared => prepared?,
        _ = &mut interrupt => return Err(Failure::failed("stopped before anything was measured")),
    }
    let name = target.name();
    let (report, interrupted) = run_load(target, args, seed, interrupt).await;
    let output = if args.json {
        screen::json(args, seed, &name, &report, interrupted)
    } else {
        screen::summary(args, seed, &name, &report, interrupted)
    };
    print(output.as_bytes())?;
    if report.failed > 0 {
        let Report { gets, failed, .. } = report;
        return Err(Failure::failed(format!("{failed} of {gets} gets failed: {}", screen::reasons(&report))));
    }
    Ok(())
}

/// Writes a value to every key if `--value-size` was given.
async fn populate<T: BenchTarget>(target: &T, args: &BenchArgs) -> Result<(), Failure> {
    let Some(len) = args.value_size else { return Ok(()) };
    let value = Bytes::from(vec![b'x'; len]);
    let bar = BenchProgress::for_keys(args.keys);
    let bar = &bar;
    let written = stream::iter(0..args.keys).map(Ok).try_for_each_concurrent(args.concurrency, |index| {
        let value = value.clone();
        async move {
            let key = key(&args.prefix, index).map_err(|error| Failure::usage(error.to_string()))?;
            target.put(key, value).await?;
            bar.increment();
            Ok(())
        }
    });
    written.await.map_err(|failure: Failure| {
        let message = format!("the keys can't be written (omit --value-size to skip writing): {failure}");
        Failure::new(failure.exit(), message)
    })
}

/// Generates load until it finishes or is interrupted. Returns the results so far and whether it was interrupted.
async fn run_load<T: BenchTarget>(
    target: T,
    args: &BenchArgs,
    seed: u64,
    mut interrupt: impl Future + Unpin,
) -> (Report, bool) {
    let callers = args.concurrency;
    let pace = match args.rate {
        Some(per_second) => Pace::Open { callers, per_second },
        None => Pace::Closed { callers },
    };
    // Callers count up from the plan's seed, so runs with the seeds 1 and 2 would otherwise share nearly all keys.
    let seed = fastrand::Rng::with_seed(seed).u64(..);
    let plan = Plan { distribution: args.dist, keys: args.keys, pace, duration: args.duration, seed };
    let (target, prefix) = (Arc::new(target), Arc::<str>::from(args.prefix.as_str()));
    let mut load = Load::start(&plan, move |index| {
        let (target, prefix) = (target.clone(), prefix.clone());
        async move {
            match key(&prefix, index) {
                Ok(key) => target.get(key).await,
                Err(_) => Outcome::Failed(ErrorKind::Invalid.slug()),
            }
        }
    });
    let bar = BenchProgress::for_duration(args.duration);
    let start = Instant::now();
    let mut ticks = interval(DRAW_INTERVAL);
    loop {
        tokio::select! {
            report = load.ended() => return (report, false),
            _ = &mut interrupt => return (load.so_far(), true),
            _ = ticks.tick() => bar.show(start.elapsed(), &load.so_far()),
        }
    }
}
