//! [`StreamControl`]: what a stream and its node tell each other, apart from the events of each query.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use larder_core::internal::{FeedProgress, QueryStream};
use parking_lot::Mutex;
use tokio::sync::Notify;

#[derive(Default)]
pub(super) struct StreamControl {
    /// Asks the stream to confirm without delay that it is current.
    pub(super) hasten: Notify,
    /// Tells a stream that stands by that it may skip more, or has to decode.
    pub(super) has_news: Notify,
    is_decoding: AtomicBool,
    position: AtomicU64,
}

/// One query's handle to its stream.
pub(super) struct StreamShare {
    pub(super) control: Arc<StreamControl>,
    /// The [ID](crate::postgres::follow::analysis::Analysis::followed_id) of its latest analysis.
    pub(super) followed_id: AtomicU64,
    /// How far another node has reported the query's changes.
    pub(super) skipped: Mutex<Option<FeedProgress>>,
}

impl StreamControl {
    pub(super) fn is_decoding(&self) -> bool {
        self.is_decoding.load(Ordering::Acquire)
    }

    /// Records that all commits before `position` are visible, and have been reported.
    pub(super) fn pass(&self, position: u64) {
        self.position.store(position, Ordering::Release);
    }
}

impl QueryStream for StreamShare {
    fn server(&self) -> u64 {
        self.followed_id.load(Ordering::Acquire)
    }

    fn decode(&self) {
        self.control.is_decoding.store(true, Ordering::Release);
        self.control.has_news.notify_one();
    }

    fn is_decoding(&self) -> bool {
        self.control.is_decoding()
    }

    fn hasten(&self) {
        self.control.hasten.notify_one();
    }

    fn position(&self) -> u64 {
        self.control.position.load(Ordering::Acquire)
    }

    fn skip_to(&self, progress: FeedProgress) {
        *self.skipped.lock() = Some(progress);
        self.control.has_news.notify_one();
    }
}
