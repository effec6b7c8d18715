//! [`FeedState`]: what this node does about a group's change feed, as peers and metrics see it.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::invalidation_queue::InvalidationQueue;
use crate::{message::FeedStatus, ports::change_feed::SILENCE_MAX};

/// How often a listener notes that it is running.
pub(super) const BEAT_INTERVAL: Duration = Duration::from_millis(250);

/// The number of beats that span [`SILENCE_MAX`].
const BEATS: usize = (SILENCE_MAX.as_millis() / BEAT_INTERVAL.as_millis()) as usize + 1;

/// Refers to the group's follower for as long as that runs.
#[derive(Default)]
pub(crate) struct FeedState {
    pub(super) follower: Mutex<Weak<FollowerState>>,
    pub(super) is_leaving: AtomicBool,
}

#[derive(Default)]
pub(super) struct FollowerState {
    pub(super) queue: InvalidationQueue,
    pub(super) phase: Mutex<FeedPhase>,
    /// The last beats of the present subscription. Counting them leaves out any time for which the process was paused.
    pub(super) beats: Mutex<VecDeque<Instant>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum FeedPhase {
    #[default]
    Idle,
    /// The last subscription failed.
    Failed,
    /// Subscribed, but earlier changes may not have been invalidated.
    Unvouched,
    Current,
}

impl FollowerState {
    pub(super) fn beat(&self) {
        let mut beats = self.beats.lock();
        if beats.len() == BEATS {
            beats.pop_front();
        }
        beats.push_back(Instant::now());
    }

    fn lag(&self) -> Duration {
        let beats = self.beats.lock();
        // A connection that had died by then would have reported it.
        let Some(alive_at) = beats.front().filter(|_| beats.len() == BEATS) else { return Duration::MAX };
        alive_at.elapsed() + self.queue.backlog_age()
    }
}

impl FeedState {
    fn follower(&self) -> Option<Arc<FollowerState>> {
        self.follower.lock().upgrade()
    }

    pub(crate) fn is_connected(&self) -> Option<bool> {
        Some(matches!(*self.follower()?.phase.lock(), FeedPhase::Unvouched | FeedPhase::Current))
    }

    pub(crate) fn status(&self) -> FeedStatus {
        let Some(follower) = self.follower() else { return FeedStatus::default() };
        let phase = *follower.phase.lock();
        FeedStatus {
            is_candidate: phase != FeedPhase::Failed && !self.is_leaving.load(Relaxed),
            lag: (phase == FeedPhase::Current).then(|| follower.lag()),
        }
    }
}
