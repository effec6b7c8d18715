//! [`ConsentLog`] keeps a node's consents to takeovers across restarts, so that it can answer for its earlier runs (Q3).
//!
//! Two runs share no clock, so the log numbers its consents. The node tells its peers the latest saved number, and a
//! peer that has been without a quorum asks for the consents after the last number that it heard. A log that is lost or
//! damaged starts again under another ID, so it is never mistaken for one without consents.
//!
//! The caller does the I/O. `docs/internals/node-files.md` describes the format.

use std::{io, num::NonZeroU64, time::Duration};

use crc::{CRC_32_ISCSI, Crc};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};

use super::given_consents::{CONSENTS_MAX, ClaimerId, GivenConsent, GivenConsents};
use crate::{
    message::LogPosition,
    placement::{SLOT_COUNT, SlotSet},
};

/// The most bytes that a saved log has. The last term is ample for the first line and the name.
pub const CONSENT_LOG_LEN_MAX: usize = CONSENTS_MAX * CONSENT_LEN + 4_096;

const FORMAT: &str = "larder consents 2\n";

/// This format does not name the claimers.
const FIRST_FORMAT: &str = "larder consents 1\n";

const BITMAP_LEN: usize = SLOT_COUNT as usize / 8;

/// A number, a claimer and a bitmap.
const CONSENT_LEN: usize = 2 * size_of::<u64>() + BITMAP_LEN;

const CHECKSUM: Crc<u32> = Crc::<u32>::new(&CRC_32_ISCSI);

/// How long a consent waits for the disk: half of the time that the claimer waits for the reply.
const SAVE_WAIT: Duration = Duration::from_millis(250);

/// How long no new number is announced after a consent that the disk was too slow for. The claimer asks again sooner,
/// and then needs no second write.
const REPEAT_WAIT: Duration = Duration::from_secs(2);

/// The backoff after the log could be neither saved nor removed.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The value of [`ConsentLog::saved`] once the stored log is gone. No consent has to wait for the disk after that.
const REMOVED: u64 = u64::MAX;

pub(crate) struct ConsentLog {
    id: u64,
    /// The first line and the node's name.
    header: Vec<u8>,
    /// Whether an earlier run saved this log.
    is_restored: bool,
    state: Mutex<LogState>,
    /// The latest number that this run has saved, or 0.
    saved: watch::Sender<u64>,
    changed: Notify,
    /// Why the stored log can be neither replaced nor removed.
    failure: Mutex<Option<String>>,
}

struct LogState {
    takeovers: GivenConsents<u64>,
    latest: u64,
    /// The highest number that a peer may have heard. A consent must be logged above it.
    announced: u64,
    silent_until: Instant,
}

impl ConsentLog {
    /// Continues the `stored` log of the node `name`, or starts one with `new_id`.
    pub(crate) fn new(name: &str, stored: Option<&[u8]>, new_id: u64) -> Self {
        let header = format!("{FORMAT}{name}\0").into_bytes();
        let restored = stored.and_then(|bytes| decode(bytes, name));
        let is_restored = restored.is_some();
        if stored.is_some() && !is_restored {
            tracing::warn!("the consent log is damaged, or is from another node or a newer build: starting a new one");
        }
        let (id, takeovers) = restored.unwrap_or((new_id, GivenConsents::default()));
        let latest = takeovers.iter().last().map_or(1, |consent| consent.stamp);
        let state = Mutex::new(LogState { takeovers, latest, announced: latest, silent_until: Instant::now() });
        Self {
            id,
            header,
            is_restored,
            state,
            saved: watch::Sender::new(0),
            changed: Notify::new(),
            failure: Mutex::default(),
        }
    }

    pub(super) fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    /// Returns the position to tell a peer. It is never ahead of the disk, or a later run could reuse its number.
    pub(super) fn announce(&self) -> Option<LogPosition> {
        let mut state = self.state.lock();
        let saved = *self.saved.borrow();
        if saved == 0 || saved == REMOVED {
            return None;
        }
        if Instant::now() >= state.silent_until {
            state.announced = saved;
        }
        Some(LogPosition { id: self.id, number: state.announced })
    }

    /// Returns the slots that other nodes than `asker` may have taken after `position`, or `None` if this log has never
    /// had that position.
    pub(super) fn consents_after(&self, position: LogPosition, asker: ClaimerId) -> Option<SlotSet> {
        let state = self.state.lock();
        (position.id == self.id && position.number <= state.announced)
            .then(|| state.takeovers.given_to_others(asker, |number| number > position.number))
    }

    /// Logs a consent to a takeover of `slots`. Returns whether it may count, because no later run can deny it.
    pub(super) async fn append(&self, claimer: ClaimerId, slots: &SlotSet) -> bool {
        let (number, is_repeat) = {
            let state = &mut *self.state.lock();
            let logged = state.takeovers.given_to(claimer, |number| number > state.announced);
            let unlogged = slots.difference(&logged);
            if !unlogged.is_empty() {
                state.latest += 1;
                state.takeovers.add(GivenConsent { stamp: state.latest, claimer: Some(claimer), slots: unlogged });
                self.changed.notify_one();
            }
            (state.latest, Instant::now() < state.silent_until)
        };
        let is_saved = timeout(SAVE_WAIT, self.saved.subscribe().wait_for(|saved| *saved >= number)).await.is_ok();
        if !is_saved || is_repeat {
            self.state.lock().silent_until = Instant::now() + REPEAT_WAIT;
        }
        is_saved
    }

    /// Passes each version of the log to `store`. If that fails, it passes `None` to have the stored log removed, so
    /// that a full disk blocks no takeover.
    pub(crate) async fn keep_saved<F>(&self, store: impl Fn(Option<Vec<u8>>) -> F)
    where
        F: Future<Output = io::Result<()>>,
    {
        loop {
            let (number, bytes) = self.encode();
            let Err(error) = store(Some(bytes)).await else {
                self.saved.send_replace(number);
                *self.failure.lock() = None;
                self.changed.notified().await;
                continue;
            };
            let may_be_known = self.is_restored || *self.saved.borrow() > 0;
            if !may_be_known || store(None).await.is_ok() {
                tracing::warn!(%error, "can't save the consent log: a peer may drop its values when this node restarts");
                self.saved.send_replace(REMOVED);
                *self.failure.lock() = None;
                return;
            }
            if self.failure.lock().replace(error.to_string()).is_none() {
                tracing::error!(%error, "can't save or remove the consent log: its vote can replace only a crashed node");
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    fn encode(&self) -> (u64, Vec<u8>) {
        let state = self.state.lock();
        let mut bytes = self.header.clone();
        bytes.extend(self.id.to_le_bytes());
        for GivenConsent { stamp, claimer, slots } in state.takeovers.iter() {
            bytes.extend(stamp.to_le_bytes());
            bytes.extend(claimer.map_or(0, |claimer| claimer.0.get()).to_le_bytes());
            bytes.extend(slots.to_bytes());
        }
        bytes.extend(CHECKSUM.checksum(&bytes).to_le_bytes());
        (state.latest, bytes)
    }
}

/// Returns the ID and the consents of a log that is whole and belongs to the node `name`.
fn decode(bytes: &[u8], name: &str) -> Option<(u64, GivenConsents<u64>)> {
    let (body, checksum) = bytes.split_last_chunk()?;
    if CHECKSUM.checksum(body) != u32::from_le_bytes(*checksum) {
        return None;
    }
    let names_claimers = body.starts_with(FORMAT.as_bytes());
    let format = if names_claimers { FORMAT } else { FIRST_FORMAT };
    let mut rest = body.strip_prefix(format!("{format}{name}\0").as_bytes())?;
    let id = take_number(&mut rest)?;
    let mut takeovers = GivenConsents::default();
    while !rest.is_empty() {
        let stamp = take_number(&mut rest)?;
        let claimer = if names_claimers { NonZeroU64::new(take_number(&mut rest)?) } else { None };
        let slots = SlotSet::from_bytes(rest.split_off(..BITMAP_LEN)?)?;
        takeovers.add(GivenConsent { stamp, claimer: claimer.map(ClaimerId), slots });
    }
    Some((id, takeovers))
}

fn take_number(bytes: &mut &[u8]) -> Option<u64> {
    let (number, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(u64::from_le_bytes(*number))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::placement::Slot;

    fn slot(number: u16) -> SlotSet {
        Slot::new(number).into_iter().collect()
    }

    fn run(name: &str) -> ClaimerId {
        ClaimerId::of(&(name.into(), 1))
    }

    /// Starts a log whose disk takes `delay`, and fails the operations that `fails` selects.
    fn start(stored: Option<&[u8]>, delay: Duration, fails: fn(&Option<Vec<u8>>) -> bool) -> Arc<ConsentLog> {
        let log = Arc::new(ConsentLog::new("a", stored, 9));
        let (saving, store) = (log.clone(), move |bytes| async move {
            sleep(delay).await;
            if fails(&bytes) { Err(io::Error::other("broken")) } else { Ok(()) }
        });
        tokio::spawn(async move { saving.keep_saved(store).await });
        log
    }

    /// The log of node `a` with the ID 7, whose consent number 2 was to slot 1.
    fn first_format() -> Vec<u8> {
        let mut bytes = b"larder consents 1\na\0\x07\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x02".to_vec();
        bytes.extend([0; 2_047]);
        bytes.extend(Crc::<u32>::new(&CRC_32_ISCSI).checksum(&bytes).to_le_bytes());
        bytes
    }

    /// The same log, in which the consent was given to the first incarnation of node `b`.
    fn second_format() -> Vec<u8> {
        let mut bytes = b"larder consents 2\na\0\x07\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0".to_vec();
        bytes.extend(0xa3fa_9208_30ae_b25b_u64.to_le_bytes());
        bytes.push(2);
        bytes.extend([0; 2_047]);
        bytes.extend(Crc::<u32>::new(&CRC_32_ISCSI).checksum(&bytes).to_le_bytes());
        bytes
    }

    #[test]
    fn stored_consent_counts_against_its_own_claimer_only_in_the_first_format() {
        let taken_from = |asker, bytes: &[u8]| {
            let log = ConsentLog::new("a", Some(bytes), 9);
            let saved_again = ConsentLog::new("a", Some(&log.encode().1), 9);
            saved_again.consents_after(LogPosition { id: 7, number: 1 }, run(asker)).unwrap().len()
        };
        assert_eq!(["b", "c"].map(|asker| taken_from(asker, &first_format())), [1, 1]);
        assert_eq!(["b", "c"].map(|asker| taken_from(asker, &second_format())), [0, 1]);
    }

    #[tokio::test(start_paused = true)]
    async fn consent_to_a_second_claimer_is_logged_although_the_first_was_not_announced() {
        let log = start(None, Duration::ZERO, |_| false);
        sleep(SAVE_WAIT).await;
        let position = log.announce().unwrap();
        assert!(log.append(run("b"), &slot(1)).await && log.append(run("c"), &slot(1)).await);
        assert_eq!(log.consents_after(position, run("b")), Some(slot(1)));
    }

    #[test]
    fn stored_log_answers_only_if_it_is_whole_and_this_nodes_and_has_reached_the_position() {
        let after = |name, bytes: &[u8], number| {
            ConsentLog::new(name, Some(bytes), 9).consents_after(LogPosition { id: 7, number }, run("c"))
        };
        let bytes = first_format();
        assert_eq!([1, 2, 3].map(|number| after("a", &bytes, number)), [Some(slot(1)), Some(SlotSet::default()), None]);
        assert_eq!(after("b", &bytes, 1), None);
        for index in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[index] ^= 1;
            assert_eq!((after("a", &damaged, 1), after("a", &bytes[..index], 1)), (None, None), "{index}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_consent_is_logged_after_every_announced_position() {
        let log = start(Some(&first_format()), Duration::ZERO, |_| false);
        assert_eq!(log.announce(), None, "the stored log may not have been synced");
        for _ in 0..2 {
            sleep(SAVE_WAIT).await;
            let position = log.announce().unwrap();
            assert!(log.append(run("b"), &slot(1)).await);
            assert_eq!(
                ConsentLog::new("a", Some(&log.encode().1), 9).consents_after(position, run("c")),
                Some(slot(1))
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_disk_delays_a_consent_until_it_is_repeated() {
        let log = start(None, 4 * SAVE_WAIT, |_| false);
        sleep(5 * SAVE_WAIT).await;
        let position = log.announce();
        assert!(!log.append(run("b"), &slot(1)).await);
        sleep(4 * SAVE_WAIT).await;
        assert_eq!(log.announce(), position);
        assert!(log.append(run("b"), &slot(1)).await);
    }

    #[tokio::test(start_paused = true)]
    async fn unsaved_consent_counts_only_if_no_stored_log_can_deny_it() {
        let full = start(Some(&first_format()), Duration::ZERO, Option::is_some);
        let read_only = start(Some(&first_format()), Duration::ZERO, |_| true);
        let never_written = start(None, Duration::ZERO, |_| true);
        for (log, counts) in [(full, true), (read_only, false), (never_written, true)] {
            assert_eq!((log.append(run("b"), &slot(2)).await, log.announce()), (counts, None));
        }
    }
}
