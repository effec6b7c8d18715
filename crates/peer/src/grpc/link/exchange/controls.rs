//! Runs a peer's control messages and edits.

use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::{Exchange, RequestResult, TaskOutput, overloaded, partial_requests::AnnouncedRequest, protocol_error};
use crate::grpc::{
    limits,
    proto::{answer::Outcome, request::Op},
    wire::{
        control::{self, ControlRequest},
        convert,
    },
};

/// Replies to control calls up to this many bytes are sent even if the buffers are full. An error would be about as
/// long, and would tell the peer that a call had no effect although it had. So are the results of edits, which the core
/// keeps small.
const SHORT_REPLY_LEN_MAX: usize = 256;

impl Exchange {
    /// Waits for the `len` bytes of a control message.
    pub(super) fn expect_control(&mut self, id: u64, announced: AnnouncedRequest, len: u64) -> Result<(), Status> {
        if len == 0 || self.partial.contains(id) {
            return Err(protocol_error("a message in chunks is empty, or comes twice"));
        }
        match usize::try_from(len).ok().filter(|len| *len <= limits::CONTROL_LEN_MAX) {
            None => self.respond(id, convert::encode_error(&control::too_large())),
            Some(len) => {
                if !self.partial.begin(id, announced, len) {
                    self.reject_overloaded(id);
                }
            }
        }
        Ok(())
    }

    /// Repeats the checks of a new request, because the chunks have taken time.
    pub(super) fn start_chunked_control(&mut self, id: u64, request: ControlRequest, deadline: Instant) {
        if let Some(refusal) = self.closing.refusal(&request.op) {
            self.respond(id, refusal);
        } else if deadline <= Instant::now() {
            self.reject_expired(id);
        } else {
            self.start_control(id, request, deadline);
        }
    }

    pub(super) fn start_control(&mut self, id: u64, request: ControlRequest, deadline: Instant) {
        let is_quick = matches!(request.op, Op::Edit(_) | Op::UpdateCopy(_));
        let reply = control::serve(self.service.clone(), self.requester.clone(), request, deadline);
        let mut reply = match reply {
            Ok(reply) => Box::pin(reply),
            Err(error) => return self.respond(id, convert::encode_error(&error)),
        };
        if !self.admit_task(id) {
            return;
        }
        if is_quick && let Some(reply) = self.inline_edits.try_finish(reply.as_mut()) {
            return self.respond(id, reply.unwrap_or_else(|error| convert::encode_error(&error)));
        }
        let budget = self.task_budget.clone();
        self.tasks.spawn(async move {
            let reply = timeout_at(deadline + limits::DEADLINE_GRACE, reply).await;
            let retained = reply.ok().map(|reply| {
                let outcome = reply?;
                let len = limits::buffered_len(outcome.encoded_len());
                let reserve = || budget.try_reserve(len).ok_or_else(overloaded);
                let may_be_refused = len > SHORT_REPLY_LEN_MAX && !matches!(outcome, Outcome::Edited(_));
                let reservation = may_be_refused.then(reserve).transpose()?;
                Ok((outcome, reservation))
            });
            TaskOutput { id, result: retained.map(RequestResult::Control) }
        });
    }
}
