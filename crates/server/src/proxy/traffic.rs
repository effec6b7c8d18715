//! [`PageTraffic`]: the hot pages, the reasons for misses and the slowest requests of the last minutes, for the console.
//!
//! Every miss is recorded, which costs little beside a request to the application. Hot pages come from a sample.

use std::{
    cmp::Reverse,
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    time::Duration,
};

use larder::internal::{MissCause, MissReason};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{
    advice::{ListedNames, is_login_cookie},
    ranking::{COUNT_MIN, Ranking},
};

/// The sizes of the rankings, of which each reason has the last two. Together they take less than 1 MiB.
const HOT_PAGES_MAX: usize = 512;
const EXAMPLES_MAX: usize = 64;
const NAMES_MAX: usize = 128;

/// The most names that are counted for one miss, so that one request can't flush a ranking.
const NAMES_PER_MISS_MAX: usize = 32;

/// How many pages and names are reported for a reason.
pub(crate) const EXAMPLES_LISTED: usize = 3;
pub(crate) const NAMES_LISTED: usize = 16;

/// The mean lifetime of a hot page's count, as for hot keys.
const HOT_LIFE: Duration = Duration::from_secs(10);

/// Requests and misses count half after this time, like the gets of the miss-ratio curve that they correct.
const HALF_LIFE: Duration = Duration::from_secs(120);

/// About how many requests are sampled between two ticks, and the most that one sample stands for. A sample costs a
/// tenth as much as a hit.
const SAMPLES_PER_TICK: u32 = 16;
const WEIGHT_MAX: u32 = 64;

/// 2³² divided by the golden ratio. Unlike every n-th request, its multiples follow no pattern in the traffic.
const GOLDEN_STEP: u32 = 0x9e37_79b9;

/// From this time a request is slow, as in the `SLOWLOG` of Redis.
pub(super) const SLOW_TIME_MIN: Duration = Duration::from_millis(10);

/// How many slow requests are listed, and for how long.
const SLOW_REQUESTS_MAX: usize = 10;
const SLOW_AGE_MAX_MS: u64 = 300_000;

/// A proxied request or a Redis command that was slow.
#[derive(Serialize, Deserialize, Clone, Default, Debug)]
#[serde(default)]
pub(crate) struct SlowRequest {
    pub(crate) at_ms: u64,
    pub(crate) duration_us: u64,
    /// The method or the command.
    pub(crate) verb: String,
    /// The page or the key, if there is one.
    pub(crate) key: Option<String>,
    pub(crate) detail: String,
    /// The member that served it. The viewer's node fills this in.
    pub(crate) node: String,
}

/// Keeps only the slowest of the recent requests, the slowest first.
pub(crate) fn keep_slowest(requests: &mut Vec<SlowRequest>, now_ms: u64) {
    requests.retain(|request| now_ms.saturating_sub(request.at_ms) < SLOW_AGE_MAX_MS);
    requests.sort_by_key(|request| Reverse(request.duration_us));
    requests.truncate(SLOW_REQUESTS_MAX);
}

/// The proxy's part of a node's report. Its counts decay with [`HALF_LIFE`].
#[derive(Serialize, Deserialize, Default, Debug)]
#[serde(default)]
pub(crate) struct PagesReport {
    pub(crate) requests: f64,
    pub(crate) misses: Vec<MissReport>,
    pub(crate) slow: Vec<SlowRequest>,
    pub(crate) listed: ListedNames,
}

#[derive(Serialize, Deserialize, Default, Debug)]
#[serde(default)]
pub(crate) struct MissReport {
    pub(crate) reason: String,
    pub(crate) count: f64,
    pub(crate) examples: Vec<(String, f64)>,
    pub(crate) names: Vec<(String, f64)>,
}

#[derive(Default)]
pub(crate) struct PageTraffic {
    /// The requests since the last tick, and those between the last two.
    new_requests: AtomicU32,
    last_requests: AtomicU32,
    /// Shifts the sample with each tick, or it would always take the same places in a burst.
    offset: AtomicU32,
    recent: Mutex<RecentTraffic>,
}

#[derive(Default)]
struct RecentTraffic {
    ticked_at: Option<Instant>,
    requests: f64,
    hot: Ranking<HOT_PAGES_MAX>,
    misses: [RecentMisses; MissReason::ALL.len()],
    slow: Vec<SlowRequest>,
}

#[derive(Default)]
struct RecentMisses {
    count: f64,
    examples: Ranking<EXAMPLES_MAX>,
    names: Ranking<NAMES_MAX>,
}

impl PageTraffic {
    /// Counts a request. `page` is called only if the request is sampled.
    pub(super) fn add_request(&self, page: impl FnOnce() -> String) {
        let number = self.new_requests.fetch_add(1, Relaxed);
        let per_tick = number.max(self.last_requests.load(Relaxed));
        let weight = WEIGHT_MAX.min(1 + per_tick / SAMPLES_PER_TICK);
        if number.wrapping_add(self.offset.load(Relaxed)).wrapping_mul(GOLDEN_STEP) <= u32::MAX / weight {
            let page = page();
            // A hit never waits. It would rather lose its sample.
            if let Some(mut recent) = self.recent.try_lock() {
                recent.hot.add(&page, weight.into());
            }
        }
    }

    pub(super) fn add_miss(&self, page: &str, MissCause { reason, names }: &MissCause) {
        // The other cookies of a user who is logged in are not what keeps the request from the cache.
        let is_logged_in = *reason == MissReason::Cookie && names.iter().any(|name| is_login_cookie(name));
        let causes = names.iter().filter(|name| !is_logged_in || is_login_cookie(name));
        let causes = Vec::from_iter(causes.take(NAMES_PER_MISS_MAX));
        let misses = &mut self.recent.lock().misses[*reason as usize];
        misses.count += 1.0;
        misses.examples.add(page, 1.0);
        for name in causes {
            misses.names.add(name, 1.0);
        }
    }

    pub(super) fn add_slow(&self, request: SlowRequest) {
        let now_ms = request.at_ms;
        let slow = &mut self.recent.lock().slow;
        slow.push(request);
        keep_slowest(slow, now_ms);
    }

    /// Lets the counts decay. Call it about once a second.
    pub(crate) fn tick(&self) {
        let mut recent = self.recent.lock();
        let elapsed = recent.ticked_at.replace(Instant::now()).map_or(Duration::ZERO, |at| at.elapsed());
        let requests = self.new_requests.swap(0, Relaxed);
        self.last_requests.store(requests, Relaxed);
        self.offset.fetch_add(requests, Relaxed);
        recent.hot.decay((-elapsed.div_duration_f64(HOT_LIFE)).exp());
        let kept = 0.5_f64.powf(elapsed.div_duration_f64(HALF_LIFE));
        recent.requests = (recent.requests + f64::from(requests)) * kept;
        for misses in &mut recent.misses {
            misses.count *= kept;
            misses.examples.decay(kept);
            misses.names.decay(kept);
        }
    }

    /// Returns the most requested pages, with their requests per second.
    pub(crate) fn hot_pages(&self, len: usize) -> Vec<(String, f64)> {
        let counts = self.recent.lock().hot.top(len);
        counts.into_iter().map(|(page, count)| (page, count / HOT_LIFE.as_secs_f64())).collect()
    }

    /// The advice on earlier misses does not fit new settings.
    pub(super) fn forget_misses(&self) {
        let mut recent = self.recent.lock();
        recent.requests = 0.0;
        recent.misses = Default::default();
        self.new_requests.store(0, Relaxed);
    }

    pub(crate) fn report(&self, listed: ListedNames) -> PagesReport {
        let recent = self.recent.lock();
        let misses = recent.misses.iter().zip(MissReason::ALL).map(|(misses, (_, label))| MissReport {
            reason: label.to_owned(),
            count: misses.count,
            examples: misses.examples.top(EXAMPLES_LISTED),
            names: misses.names.top(NAMES_LISTED),
        });
        PagesReport {
            requests: recent.requests + f64::from(self.new_requests.load(Relaxed)),
            misses: misses.filter(|misses| misses.count >= COUNT_MIN).collect(),
            slow: recent.slow.clone(),
            listed,
        }
    }
}
