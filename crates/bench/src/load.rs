//! Runs the callers of a load on the current runtime, in a closed loop or at a fixed rate.

use std::{future::Future, panic, sync::Arc, time::Duration};

use tokio::{
    task::{self, JoinSet},
    time::{Instant, sleep, timeout_at},
};

use crate::{Distribution, Keys, Report, report::Recorder, timetable::Timetable};

/// The maximum number of callers. Each is a task, usually with its own connection.
pub const CALLERS_MAX: usize = 65_536;

/// How long to wait for in-flight gets after the load ends. Exceeds a node's default request timeout of 10 s.
const GRACE_PERIOD: Duration = Duration::from_secs(15);

/// How long a closed-loop caller waits after a failure. Without it, fast failures would outnumber successes and
/// dominate the results.
const FAILURE_BACKOFF: Duration = Duration::from_millis(10);

/// The failure reason for gets that had not completed by the end of the grace period.
const NO_ANSWER: &str = "no-answer";

/// The result of one get.
///
/// ```
/// use larder_bench::Outcome;
///
/// let outcome = |status: u16| match status {
///     200 => Outcome::Found,
///     404 => Outcome::NotFound,
///     503 => Outcome::Failed("overloaded"),
///     _ => Outcome::Failed("other"),
/// };
/// assert_eq!(outcome(503), Outcome::Failed("overloaded"));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The get returned a value.
    Found,
    /// The key does not exist.
    NotFound,
    /// The get failed. Failures are counted by this short reason.
    Failed(&'static str),
}

/// Determines when the next get starts.
///
/// ```
/// use larder_bench::Pace;
///
/// let users_of_a_page = Pace::Open { callers: 256, per_second: 2_000.0 };
/// let as_fast_as_it_goes = Pace::Closed { callers: 64 };
/// # let _ = (users_of_a_page, as_fast_as_it_goes);
/// ```
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Pace {
    /// Closed loop: each caller sends its next get when the previous one completes. This measures maximum throughput.
    /// It understates latency, because a stalled system receives fewer requests.
    Closed {
        /// The number of concurrent callers, from 1 to [`CALLERS_MAX`].
        callers: usize,
    },
    /// Open loop: gets are scheduled at a fixed rate, and any free caller starts the next one. This measures the
    /// latency that users see.
    ///
    /// Latency counts from the scheduled time, so it includes any wait behind a stall. That avoids Gil Tene's
    /// "coordinated omission". Above about 500 gets per second, the scheduler keeps one core busy.
    Open {
        /// The maximum number of gets in flight, from 1 to [`CALLERS_MAX`].
        callers: usize,
        /// Gets per second across all callers. Must be positive.
        per_second: f64,
    },
}

/// The keys, pace and duration of a load.
///
/// ```
/// use std::time::Duration;
/// use larder_bench::{Distribution, Pace, Plan};
///
/// let plan = Plan {
///     distribution: Distribution::Uniform,
///     keys: 1_000,
///     pace: Pace::Closed { callers: 64 },
///     duration: Duration::from_secs(10),
///     seed: 42,
/// };
/// # let _ = plan;
/// ```
#[derive(Clone, PartialEq, Debug)]
pub struct Plan {
    /// How gets are spread over the keys.
    pub distribution: Distribution,
    /// The number of keys, at least 1. Indices start at 0.
    pub keys: u64,
    /// When gets start.
    pub pace: Pace,
    /// The period during which gets are started or, in an open loop, scheduled.
    pub duration: Duration,
    /// The random seed. With the same seed, each caller requests the same sequence of keys.
    pub seed: u64,
}

/// A running load. Dropping it stops the callers.
///
/// ```
/// use std::time::Duration;
/// use larder_bench::{Distribution, Load, Outcome, Pace, Plan};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// # let plan = Plan {
/// #     distribution: Distribution::Uniform,
/// #     keys: 10,
/// #     pace: Pace::Closed { callers: 2 },
/// #     duration: Duration::from_millis(20),
/// #     seed: 1,
/// # };
/// let mut load = Load::start(&plan, |_key| async { Outcome::Found });
/// let mut every_second = tokio::time::interval(Duration::from_secs(1));
/// let report = loop {
///     tokio::select! {
///         report = load.ended() => break report,
///         _ = every_second.tick() => println!("{} gets so far", load.so_far().gets),
///     }
/// };
/// # assert_eq!(report.gets, report.found);
/// # }
/// ```
pub struct Load {
    callers: JoinSet<()>,
    timetable: Arc<Timetable>,
    recorder: Arc<Recorder>,
    started: Instant,
    deadline: Instant,
    /// The number of callers that were still running at the deadline.
    aborted: u64,
    /// When the last caller finished.
    finished_at: Option<Instant>,
}

impl Load {
    /// Starts the callers as tasks of the current tokio runtime. `get` is called with the index of a key.
    ///
    /// # Panics
    ///
    /// If a value in `plan` is out of range, or if called outside a runtime.
    pub fn start<G, F>(plan: &Plan, get: G) -> Self
    where
        G: Fn(u64) -> F + Send + Sync + 'static,
        F: Future<Output = Outcome> + Send,
    {
        let (Pace::Closed { callers } | Pace::Open { callers, .. }) = plan.pace;
        assert!((1..=CALLERS_MAX).contains(&callers), "a load has 1 to {CALLERS_MAX} callers");
        let recorder = Arc::new(Recorder::new());
        let get = Arc::new(get);
        let started = Instant::now();
        let timetable = Arc::new(Timetable::new(plan.pace, started, plan.duration));
        let tasks = (0..callers).map(|number| {
            let seed = plan.seed.wrapping_add(number as u64);
            let caller = Caller {
                keys: Keys::new(plan.distribution, plan.keys, seed),
                timetable: Arc::clone(&timetable),
                recorder: Arc::clone(&recorder),
            };
            let get = Arc::clone(&get);
            async move { caller.run(&*get).await }
        });
        let callers = tasks.collect();
        let deadline = started + plan.duration + GRACE_PERIOD;
        Self { callers, timetable, recorder, started, deadline, aborted: 0, finished_at: None }
    }

    /// Returns the measurements so far.
    #[must_use]
    pub fn so_far(&self) -> Report {
        self.recorder.report(self.finished_at.unwrap_or_else(Instant::now) - self.started)
    }

    /// Waits for the load to finish and returns its report. This method is cancel safe.
    ///
    /// After the plan's duration, it waits up to 15 s for gets that are in flight or, in an open loop, already
    /// scheduled. Any that remain count as failed, with a latency of 15 s.
    ///
    /// # Panics
    ///
    /// If a get panicked.
    pub async fn ended(&mut self) -> Report {
        while let Ok(Some(ended)) = timeout_at(self.deadline, self.callers.join_next()).await {
            if let Err(error) = ended
                && let Ok(panic) = error.try_into_panic()
            {
                panic::resume_unwind(panic);
            }
        }
        if self.finished_at.is_none() {
            self.callers.abort_all();
            while let Some(ended) = self.callers.join_next().await {
                self.aborted += u64::from(ended.is_err());
            }
            let unanswered = self.timetable.total().map_or(self.aborted, |total| total - self.so_far().gets);
            self.recorder.record(Outcome::Failed(NO_ANSWER), GRACE_PERIOD, unanswered);
            self.finished_at = Some(Instant::now());
        }
        self.so_far()
    }

    /// Like [`ended`](Self::ended), but consumes the load.
    ///
    /// # Panics
    ///
    /// If a get panicked.
    pub async fn finish(mut self) -> Report {
        self.ended().await
    }
}

struct Caller {
    keys: Keys,
    timetable: Arc<Timetable>,
    recorder: Arc<Recorder>,
}

impl Caller {
    async fn run<F: Future<Output = Outcome>>(mut self, get: &impl Fn(u64) -> F) {
        while let Some(due) = self.timetable.next().await {
            let outcome = get(self.keys.draw()).await;
            self.recorder.record(outcome, due.elapsed(), 1);
            match outcome {
                Outcome::Failed(_) if self.timetable.total().is_none() => sleep(FAILURE_BACKOFF).await,
                // An in-process hit never suspends, so yield periodically to avoid starving other tasks.
                _ => task::consume_budget().await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        future,
        pin::Pin,
        sync::atomic::{AtomicU64, Ordering},
    };

    use tokio::time::{advance, sleep};

    use super::*;

    fn plan(pace: Pace, seconds: u64) -> Plan {
        Plan { distribution: Distribution::Uniform, keys: 10, pace, duration: Duration::from_secs(seconds), seed: 1 }
    }

    /// A get that takes a millisecond; only the hundredth takes a second.
    fn with_one_stall() -> impl Fn(u64) -> Pin<Box<dyn Future<Output = Outcome> + Send>> {
        let gets = AtomicU64::new(0);
        move |_| {
            let stalls = gets.fetch_add(1, Ordering::Relaxed) == 99;
            Box::pin(async move {
                sleep(Duration::from_millis(if stalls { 1000 } else { 1 })).await;
                Outcome::Found
            })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn closed_loop_sends_the_next_get_after_each_response() {
        let get = |key| async move {
            sleep(Duration::from_millis(10)).await;
            if key == 0 { Outcome::NotFound } else { Outcome::Found }
        };
        let report = Load::start(&plan(Pace::Closed { callers: 4 }, 10), get).finish().await;
        assert_eq!(report.gets, 4000);
        assert_eq!(report.found + report.not_found, 4000);
        assert!((300..500).contains(&report.not_found), "{report:?}");
        assert!((report.gets_per_second - 400.0).abs() < 1.0, "{report:?}");
        assert!((report.latency.p50_us - 10_000.0).abs() < 20.0, "{report:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn open_loop_latency_includes_the_wait_behind_a_stall() {
        let open = Pace::Open { callers: 1, per_second: 100.0 };
        let report = Load::start(&plan(open, 10), with_one_stall()).finish().await;
        assert_eq!(report.gets, 1000);
        // Of the hundred gets that were due during the stall, the first waited a second and the last not at all.
        assert!(report.latency.p50_us < 3_000.0, "{report:?}");
        assert!((report.latency.p99_us - 900_000.0).abs() < 30_000.0, "{report:?}");

        let report = Load::start(&plan(Pace::Closed { callers: 1 }, 10), with_one_stall()).finish().await;
        assert!(report.latency.p99_us < 3_000.0 && report.latency.max_us > 999_000.0, "{report:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn open_loop_latency_includes_a_stall_of_the_generator() {
        let ready = |_| future::ready(Outcome::Found);
        let load = Load::start(&plan(Pace::Open { callers: 1, per_second: 1.0 }, 2), ready);
        task::yield_now().await;
        // The second get is due after a second, and nothing runs for half a second more.
        advance(Duration::from_millis(1500)).await;
        let report = load.finish().await;
        assert_eq!(report.gets, 2);
        assert!((report.latency.max_us - 500_000.0).abs() < 3_000.0, "{report:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_stall_of_a_whole_system_shows_in_an_open_load_and_hides_in_a_closed_one() {
        // The system stalls from second 5 to second 6. Otherwise it responds in a millisecond.
        let stalling = || {
            let start = Instant::now();
            move |_| async move {
                let stall = Duration::from_secs(5)..Duration::from_secs(6);
                let wait = if stall.contains(&start.elapsed()) { stall.end - start.elapsed() } else { Duration::ZERO };
                sleep(wait + Duration::from_millis(1)).await;
                Outcome::Found
            }
        };
        let open = Pace::Open { callers: 8, per_second: 1000.0 };
        let report = Load::start(&plan(open, 10), stalling()).finish().await;
        assert_eq!((report.gets, report.found), (10_000, 10_000));
        // A tenth of the gets were due while it stalled, and waited half a second on average.
        assert!(report.latency.p50_us < 5_000.0, "{report:?}");
        assert!((report.latency.p99_us - 900_000.0).abs() < 30_000.0, "{report:?}");
        assert!((report.latency.p999_us - 990_000.0).abs() < 30_000.0, "{report:?}");

        // In a closed loop each caller sees only one slow get, and sends no others during the stall.
        let report = Load::start(&plan(Pace::Closed { callers: 8 }, 10), stalling()).finish().await;
        assert!(report.gets > 50_000 && report.latency.p999_us < 3_000.0, "{report:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_get_does_not_delay_other_callers() {
        let open = Pace::Open { callers: 2, per_second: 100.0 };
        let report = Load::start(&plan(open, 10), with_one_stall()).finish().await;
        assert_eq!(report.gets, 1000);
        assert!(report.latency.p999_us < 3_000.0 && report.latency.max_us > 999_000.0, "{report:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn gets_that_never_start_count_as_failed() {
        let get = |_| async {
            sleep(Duration::from_millis(990)).await;
            Outcome::Found
        };
        // In 10 s plus the 15 s grace period, the caller completes 25 gets.
        let report = Load::start(&plan(Pace::Open { callers: 1, per_second: 100.0 }, 10), get).finish().await;
        assert_eq!((report.gets, report.found, report.failed), (1000, 25, 975));
        assert_eq!(report.failures, [("no-answer", 975)].into());
        assert!(report.latency.p50_us > 14_900_000.0, "{report:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_closed_loop_backs_off_after_failures() {
        let refused = |_| async {
            sleep(Duration::from_millis(1)).await;
            Outcome::Failed("refused")
        };
        let report = Load::start(&plan(Pace::Closed { callers: 2 }, 11), refused).finish().await;
        assert_eq!((report.gets, report.failed), (2000, 2000));
        let report = Load::start(&plan(Pace::Open { callers: 2, per_second: 500.0 }, 11), refused).finish().await;
        assert_eq!((report.gets, report.failed), (5500, 5500), "an open loop must keep its rate");
        assert!(report.latency.max_us < 3_000.0, "{report:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn an_open_load_keeps_its_timetable_with_many_callers() {
        let get = |_| async {
            sleep(Duration::from_millis(5)).await;
            Outcome::Found
        };
        let report = Load::start(&plan(Pace::Open { callers: 7, per_second: 250.0 }, 4), get).finish().await;
        assert_eq!(report.gets, 1000);
        assert!(report.latency.max_us < 8_000.0, "{report:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_get_that_never_ends_counts_as_failed() {
        let get = |key| async move {
            if key == 0 {
                future::pending::<()>().await;
            }
            sleep(Duration::from_millis(1)).await;
            Outcome::Found
        };
        let mut load = Load::start(&plan(Pace::Closed { callers: 3 }, 10), get);
        let report = load.ended().await;
        assert_eq!((report.failed, &report.failures), (3, &[("no-answer", 3)].into()));
        assert!((report.seconds - 25.0).abs() < 0.1, "{report:?}");
        sleep(Duration::from_secs(1)).await;
        assert_eq!(load.ended().await, report, "the final report must not change");
    }

    #[tokio::test(start_paused = true)]
    async fn a_load_can_be_watched_while_it_runs() {
        let get = |_| async {
            sleep(Duration::from_millis(10)).await;
            Outcome::Found
        };
        let mut load = Load::start(&plan(Pace::Closed { callers: 1 }, 10), get);
        let early = tokio::time::timeout(Duration::from_millis(5005), load.ended()).await;
        assert!(early.is_err());
        assert_eq!(load.so_far().gets, 500);
        assert_eq!(load.ended().await.gets, 1000);
    }

    #[tokio::test]
    async fn immediately_ready_gets_do_not_starve_other_tasks() {
        let load = Load::start(&plan(Pace::Closed { callers: 2 }, 5), |_| future::ready(Outcome::Found));
        while load.so_far().gets < 1000 {
            task::yield_now().await;
        }
        assert!(load.so_far().seconds < 5.0, "the load had the thread to itself until its end");
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "a get fell over")]
    async fn a_get_that_panics_ends_the_load_with_its_panic() {
        let panicking = |_| async { panic!("a get fell over") };
        Load::start(&plan(Pace::Closed { callers: 1 }, 1), panicking).finish().await;
    }

    #[tokio::test]
    #[should_panic(expected = "1 to 65536 callers")]
    async fn load_with_zero_callers_panics() {
        drop(Load::start(&plan(Pace::Closed { callers: 0 }, 1), |_| future::ready(Outcome::Found)));
    }
}
