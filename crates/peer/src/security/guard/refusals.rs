//! Counts and logs failed attempts, and slows down the guessing of tokens. A flood of attempts costs bounded memory and
//! a bounded number of log lines.

use std::{
    hash::{BuildHasher, RandomState},
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use larder_core::stats::Counter;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::handshakes;

/// The most log lines for one reason within [`LOG_PERIOD`]. The next line says how many were left out.
const LOG_LINES_MAX: u32 = 10;
const LOG_PERIOD: Duration = Duration::from_secs(10);

/// The delay that each recent unknown token from the same source adds to the response to the next.
const DELAY_STEP: Duration = Duration::from_millis(50);

/// The longest delay. It is well below clients' timeouts, so that a misconfigured client still sees the reason.
const DELAY_MAX: Duration = Duration::from_secs(1);

/// A source's failures are forgotten once it has had none for this long.
const FAILURE_MEMORY: Duration = Duration::from_secs(60);

/// The number of failure counts. Sources that hash alike share one, which only lengthens their delays.
const SOURCE_BUCKETS: usize = 1024;

#[derive(Clone, Copy)]
pub(super) enum RefusalReason {
    Plain,
    Handshake,
    Expired,
    NotANode,
    NoToken,
    UnknownToken,
    Forbidden,
}

/// The metric's label for each [`RefusalReason`], in the same order.
const LABELS: [&str; 7] = ["plain", "handshake", "expired", "not_a_node", "no_token", "unknown_token", "forbidden"];

#[derive(Default)]
pub(super) struct RefusalLog {
    reasons: [(Counter, Mutex<LogBudget>); LABELS.len()],
    /// The number of unknown tokens in each bucket, and the time of the last. Empty until the first.
    guesses: Mutex<Vec<(u32, Instant)>>,
    hasher: RandomState,
}

#[derive(Default)]
struct LogBudget {
    period_start: Option<Instant>,
    lines: u32,
    left_out: u64,
}

impl LogBudget {
    /// Returns the number of lines left out since the last, or `None` if this line must be left out too.
    fn take_line(&mut self, now: Instant) -> Option<u64> {
        if self.period_start.is_none_or(|start| now - start >= LOG_PERIOD) {
            (self.period_start, self.lines) = (Some(now), 0);
        }
        if self.lines == LOG_LINES_MAX {
            self.left_out += 1;
            return None;
        }
        self.lines += 1;
        Some(std::mem::take(&mut self.left_out))
    }
}

impl RefusalLog {
    /// Records a failure. `message` must not contain a secret.
    pub(super) fn record(&self, reason: RefusalReason, remote: Option<SocketAddr>, message: &str) {
        let (count, budget) = &self.reasons[reason as usize];
        count.add(1);
        let Some(left_out) = budget.lock().take_line(Instant::now()) else { return };
        let (remote, left_out) = (remote.map(tracing::field::display), Some(left_out).filter(|lines| *lines > 0));
        tracing::warn!(reason = LABELS[reason as usize], remote, left_out, "refused: {message}");
    }

    pub(super) fn record_handshake(&self, remote: Option<SocketAddr>, error: &io::Error) {
        let reason = if handshakes::is_about_expiry(error) { RefusalReason::Expired } else { RefusalReason::Handshake };
        self.record(reason, remote, &handshakes::describe(error));
    }

    /// Records an unknown token from `remote`, and returns how long to delay the response. Known tokens are never
    /// delayed, so one misconfigured client can't lock out others behind the same address.
    pub(super) fn delay_guess(&self, remote: Option<SocketAddr>) -> Duration {
        // One IPv6 host can use a whole /64.
        let source = remote.map(|remote| match remote.ip().to_canonical() {
            IpAddr::V4(ip) => u128::from(ip.to_bits()),
            IpAddr::V6(ip) => ip.to_bits() >> 64 << 64,
        });
        let (now, mut guesses) = (Instant::now(), self.guesses.lock());
        guesses.resize(SOURCE_BUCKETS, (0, now));
        let (count, last) = &mut guesses[self.hasher.hash_one(source) as usize % SOURCE_BUCKETS];
        *count = if now.saturating_duration_since(*last) < FAILURE_MEMORY { count.saturating_add(1) } else { 1 };
        *last = now;
        DELAY_STEP.saturating_mul(*count).min(DELAY_MAX)
    }

    pub(super) fn counts(&self) -> Vec<(&'static str, u64)> {
        LABELS.into_iter().zip(&self.reasons).map(|(label, (count, _))| (label, count.sum())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn delay_grows_with_each_guess_and_is_forgotten_after_a_quiet_minute() {
        let log = RefusalLog::default();
        let guess = |port: u16| log.delay_guess(Some(([127, 0, 0, 1], port).into()));
        assert_eq!([guess(1), guess(2)], [DELAY_STEP, DELAY_STEP * 2]);
        assert_eq!((0..100).map(guess).max(), Some(DELAY_MAX));
        tokio::time::advance(FAILURE_MEMORY).await;
        assert_eq!(guess(1), DELAY_STEP);
    }

    #[test]
    fn lines_beyond_the_budget_are_counted_in_the_next() {
        let (mut budget, start) = (LogBudget::default(), Instant::now());
        let logged = (0..LOG_LINES_MAX + 5).filter_map(|_| budget.take_line(start)).count();
        assert_eq!(logged, LOG_LINES_MAX as usize);
        assert_eq!(budget.take_line(start + LOG_PERIOD), Some(5));
    }
}
