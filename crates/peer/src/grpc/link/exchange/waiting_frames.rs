//! [`WaitingFrames`]: the frames of a stream that wait for a membership refresh (W1).

use std::{collections::VecDeque, task::Context};

use futures_util::future::BoxFuture;

use super::{Frame, FrameArrival};

/// The stream is not read any further once this many bytes wait. The requests of one refresh are usually far fewer.
const WAITING_LEN_MAX: usize = 256 << 10;

/// Frames with an unknown view, and those that have come after them.
#[derive(Default)]
pub(super) struct WaitingFrames {
    frames: VecDeque<WaitingFrame>,
    len: usize,
}

pub(super) struct WaitingFrame {
    pub(super) frame: Frame,
    pub(super) arrival: FrameArrival,
    /// The length of the encoded frame.
    pub(super) len: usize,
    /// `None` if the frame only waits for its turn.
    pub(super) refresh: Option<BoxFuture<'static, ()>>,
}

impl WaitingFrames {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.len >= WAITING_LEN_MAX
    }

    pub(super) fn push(&mut self, frame: WaitingFrame) {
        self.len += frame.len;
        self.frames.push_back(frame);
    }

    /// Returns the first frame if it need not wait any longer.
    #[inline]
    pub(super) fn pop_ready(&mut self, cx: &mut Context<'_>) -> Option<WaitingFrame> {
        if self.frames.front_mut()?.refresh.as_mut().is_some_and(|refresh| refresh.as_mut().poll(cx).is_pending()) {
            return None;
        }
        self.frames.pop_front().inspect(|frame| self.len -= frame.len)
    }
}
