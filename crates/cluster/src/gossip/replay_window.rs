//! Per-sender sliding windows that detect replayed datagrams.
//!
//! Modelled on IPsec's anti-replay window (RFC 4303, section 3.4.3).

use std::{collections::HashMap, hash::Hash, time::Duration};

use tokio::time::Instant;

/// How far a datagram's counter may lag behind the sender's highest. A node sends a few dozen datagrams per second.
const WINDOW_LEN: u64 = u128::BITS as u64;

/// The maximum number of tracked senders. Several times the largest gossip cluster, because a restarted node counts as
/// a new sender, and so does a node that has changed its key.
pub(super) const SENDERS_MAX: usize = 2048;

/// How long an idle sender is tracked. This is twice the period in which a timestamp is accepted
/// ([`TIMESTAMP_SKEW_MS_MAX`](super::cipher::TIMESTAMP_SKEW_MS_MAX) either way), so its datagrams cannot be replayed
/// afterwards.
const SENDER_RETENTION: Duration = Duration::from_secs(60);

/// A replay window and an associated value `T` for each sender `S`.
pub(super) struct ReplayFilter<S, T> {
    senders: HashMap<S, ReplayWindow<T>>,
}

struct ReplayWindow<T> {
    latest: u64,
    /// Bit `n` is set if the datagram with counter `latest - n` has been accepted.
    seen: u128,
    last_seen: Instant,
    value: T,
}

impl<S, T> Default for ReplayFilter<S, T> {
    fn default() -> Self {
        Self { senders: HashMap::new() }
    }
}

impl<S: Eq + Hash, T> ReplayFilter<S, T> {
    /// Returns the value associated with a known sender.
    pub(super) fn get(&self, sender: &S) -> Option<&T> {
        self.senders.get(sender).map(|window| &window.value)
    }

    /// Returns whether the counter is unseen and not too old. Records nothing, because the datagram is not
    /// authenticated yet.
    pub(super) fn is_new(&self, sender: &S, number: u64) -> bool {
        let Some(window) = self.senders.get(sender) else { return true };
        match window.latest.checked_sub(number) {
            Some(behind) => behind < WINDOW_LEN && window.seen & (1 << behind) == 0,
            None => true,
        }
    }

    /// Records a new, authenticated datagram. Returns `false` if the sender is unknown and the table is full.
    pub(super) fn record(&mut self, sender: S, number: u64, now: Instant, make_value: impl FnOnce() -> T) -> bool {
        if let Some(window) = self.senders.get_mut(&sender) {
            window.record(number);
            window.last_seen = now;
            return true;
        }
        if self.senders.len() >= SENDERS_MAX {
            self.senders.retain(|_, window| now - window.last_seen < SENDER_RETENTION);
        }
        let has_room = self.senders.len() < SENDERS_MAX;
        if has_room {
            self.senders.insert(sender, ReplayWindow { latest: number, seen: 1, last_seen: now, value: make_value() });
        }
        has_room
    }
}

impl<T> ReplayWindow<T> {
    fn record(&mut self, number: u64) {
        match number.checked_sub(self.latest) {
            Some(ahead) => {
                self.seen = if ahead < WINDOW_LEN { self.seen << ahead | 1 } else { 1 };
                self.latest = number;
            }
            None => self.seen |= 1 << (self.latest - number),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn each_counter_within_the_window_is_accepted_exactly_once(
            numbers in prop::collection::vec(prop_oneof![0..600_u64, (0..8_u64).prop_map(|near| u64::MAX - near)], 1..400),
        ) {
            let now = now();
            let (mut windows, mut seen, mut latest) = (ReplayFilter::default(), HashSet::new(), 0);
            for number in numbers {
                let is_new = windows.is_new(&[7; 16], number);
                prop_assert!(!is_new || !seen.contains(&number), "{} twice", number);
                if is_new {
                    prop_assert!(windows.record([7; 16], number, now, || ()));
                    seen.insert(number);
                    latest = latest.max(number);
                } else {
                    prop_assert!(seen.contains(&number) || latest - number >= WINDOW_LEN, "{} missed", number);
                }
            }
        }
    }

    fn now() -> Instant {
        tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(async { Instant::now() })
    }

    fn sender(number: usize) -> [u8; 16] {
        (number as u128).to_le_bytes()
    }

    #[test]
    fn sender_table_is_bounded_and_evicts_idle_senders() {
        let start = now();
        let mut windows = ReplayFilter::default();
        for number in 0..SENDERS_MAX {
            assert!(windows.record(sender(number), 1, start, || number));
        }
        let later = start + SENDER_RETENTION;
        assert!(windows.record(sender(0), 2, later, || 0), "known senders are still accepted");
        assert!(!windows.record(sender(SENDERS_MAX), 1, later - Duration::from_millis(1), || 0));
        assert!(windows.record(sender(SENDERS_MAX), 1, later, || 0));
        assert_eq!((windows.senders.len(), windows.get(&sender(0)), windows.get(&sender(1))), (2, Some(&0), None));
        assert!(!windows.is_new(&sender(0), 1) && windows.is_new(&sender(0), 3));
    }
}
