//! Frees the memory of expired entries that nobody reads again, so that they don't make a group evict live ones.
//!
//! Each round examines a few entries of every group. That is all while little expires. But keys that live for a second
//! can expire at any rate, so a round goes on for as long as it frees much.

use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use super::Group;
use crate::store::SweepTally;

/// How often a round starts, and how long it lasts at most.
const ROUND_INTERVAL: Duration = Duration::from_millis(250);

/// How many entries of each store a round examines in any case.
const FIRST_STEP_LEN: usize = 4_096;

/// How many entries a further step examines. Freeing all of them takes a fraction of a millisecond.
const STEP_LEN: usize = 1_024;

/// The pause before each further step, which leaves most of the thread's time to requests.
const STEP_PAUSE: Duration = Duration::from_millis(1);

/// A round goes on while it has freed a byte for this many that it has kept. Counting bytes finds a few large values
/// among many small ones.
const KEPT_PER_FREED_MAX: u64 = 10;

/// Sweeps the groups that `open_groups` returns, for ever.
pub(crate) async fn sweep_groups(open_groups: impl Fn() -> Vec<Group>) -> ! {
    loop {
        let round_end = Instant::now() + ROUND_INTERVAL;
        let mut sweeps: Vec<GroupSweep> = open_groups().into_iter().map(GroupSweep::start).collect();
        sweeps.retain(GroupSweep::is_worthwhile);
        while !sweeps.is_empty() && Instant::now() < round_end {
            sleep(STEP_PAUSE).await;
            sweeps.iter_mut().for_each(GroupSweep::step);
            sweeps.retain(GroupSweep::is_worthwhile);
        }
        drop(sweeps);
        sleep_until(round_end).await;
    }
}

/// One group's part of a round.
struct GroupSweep {
    group: Group,
    own: SweepCredit,
    copies: SweepCredit,
}

impl GroupSweep {
    fn start(group: Group) -> Self {
        let (own_tally, copies_tally) = group.parts().sweep(FIRST_STEP_LEN);
        let mut sweep = Self { group, own: SweepCredit::default(), copies: SweepCredit::default() };
        sweep.own.record(own_tally);
        sweep.copies.record(copies_tally);
        sweep
    }

    fn is_worthwhile(&self) -> bool {
        self.own.is_left() || self.copies.is_left()
    }

    fn step(&mut self) {
        let cache = &self.group.0.parts.cache;
        if self.own.is_left() {
            self.own.record(cache.store().sweep_and_tally(cache.now(), STEP_LEN));
        }
        if let Some(copies) = self.group.copies().filter(|_| self.copies.is_left()) {
            self.copies.record(copies.sweep(cache.now(), STEP_LEN));
        }
    }
}

/// How many more bytes of live entries a round may examine in one store.
#[derive(Default)]
struct SweepCredit(u64);

impl SweepCredit {
    fn record(&mut self, SweepTally { freed_bytes, kept_bytes, .. }: SweepTally) {
        let has_found_nothing_due = freed_bytes == 0 && kept_bytes == 0;
        let earned = self.0 + freed_bytes * KEPT_PER_FREED_MAX;
        self.0 = if has_found_nothing_due { 0 } else { earned.saturating_sub(kept_bytes) };
    }

    fn is_left(&self) -> bool {
        self.0 > 0
    }
}
