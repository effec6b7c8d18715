//! Holds large values back while the peer has yet to read earlier ones, without delaying small responses.

use larder_core::{
    Error,
    peer::{PeerResponse, ServeResult},
};
use tokio::time::Instant;

use super::{Exchange, get_batch::IncomingGet, response_budget::ResponseReservation};
use crate::grpc::{limits, proto::answer::Outcome};

pub(super) enum LargeResult {
    Get(Result<PeerResponse, Error>, IncomingGet),
    Control(u64, Outcome),
}

/// A large result of a task. It is kept, because a value may not be cached, and a control call has taken effect.
pub(super) struct LoadedResponse {
    pub(super) result: LargeResult,
    pub(super) len: usize,
    pub(super) _reservation: ResponseReservation,
}

/// Returns the size of the response's value, if it is large and can be sent at all.
pub(super) fn large_len(response: &Result<PeerResponse, Error>) -> Option<usize> {
    let Ok(PeerResponse::Found { value: Some(value), .. }) = response else { return None };
    let len = value.len();
    (len > limits::SMALL_VALUE_LEN_MAX && len <= limits::READY_LEN_MAX).then_some(len)
}

impl Exchange {
    /// Returns whether reading should pause. Large values alone never cause that, since the next request may be a ping
    /// or a claim.
    pub(super) fn is_backlogged(&self) -> bool {
        let lacks_space = || self.responses.len() >= limits::READY_LEN || self.are_values_waiting();
        self.responses.count() >= limits::READY_COUNT || self.responses.has_small_backlog() && lacks_space()
    }

    /// Returns whether values wait for space in the buffer. Later large ones must not take it from them.
    pub(super) fn are_values_waiting(&self) -> bool {
        !self.loaded.is_empty() || self.postponed.front().is_some_and(|(_, len)| !self.can_resume(*len))
    }

    fn can_resume(&self, len: usize) -> bool {
        self.responses.len() < limits::READY_LEN && self.responses.has_room(len)
    }

    /// Moves loaded values into the response buffer while it has space.
    pub(super) fn buffer_loaded(&mut self) {
        while self.loaded.front().is_some_and(|loaded| self.can_resume(loaded.len))
            && let Some(loaded) = self.loaded.pop_front()
        {
            match loaded.result {
                LargeResult::Get(response, incoming) => self.respond_to_get(incoming, response),
                LargeResult::Control(id, outcome) => self.respond(id, outcome),
            }
        }
    }

    pub(super) fn postpone(&mut self, mut incoming: IncomingGet, len: usize) {
        if self.admit_task(incoming.id) {
            // Copy the key so that the queue does not keep the whole frame in memory.
            incoming.request.key = incoming.request.key.detached();
            self.postponed.push_back((incoming, len));
        }
    }

    /// Retries postponed gets until one completes immediately, or does not fit.
    pub(super) fn retry_postponed(&mut self) {
        while let Some((incoming, len)) = self.postponed.front() {
            // The requester has already timed out.
            if incoming.request.deadline <= Instant::now() {
                self.postponed.pop_front();
                continue;
            }
            if !self.responses.has_room(*len) {
                return;
            }
            // Reserve first, so that a value that has to be reloaded is not dropped again. If the budget is exhausted,
            // the tasks that hold it wake the exchange when they finish.
            let Some(reservation) = self.task_budget.try_reserve(*len) else { return };
            let Some((incoming, _)) = self.postponed.pop_front() else { return };
            match self.service.clone().serve_batch(vec![incoming.request.clone()]).pop() {
                Some(ServeResult::Later(response)) => self.spawn_get(incoming, response, Some(reservation)),
                Some(ServeResult::Now(response)) => {
                    self.respond_to_get(incoming, response);
                    return;
                }
                None => {}
            }
        }
    }
}
