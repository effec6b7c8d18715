//! Runs a peer's writes, and the requests whose last chunk has arrived.

use bytes::Bytes;
use futures_util::FutureExt;
use larder_core::peer::WriteOp;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::{
    Exchange, RequestResult, TaskOutput, partial_requests::AnnouncedRequest, protocol_error,
    response_buffer::value_too_large,
};
use crate::grpc::{
    limits,
    link::traced_write::TracedWrite,
    proto::{Chunk, Put},
    wire::{
        control::{self, ControlRequest},
        convert, tags,
    },
};

impl Exchange {
    pub(super) fn handle_put(&mut self, id: u64, mut traced: TracedWrite, put: Put) -> Result<(), Status> {
        let WriteOp::Put { value, .. } = &mut traced.write.op else { return Ok(()) };
        let tags = match tags::parse(&put.tags) {
            Ok(tags) => tags,
            Err(error) => {
                self.respond(id, convert::encode_error(&error));
                return Ok(());
            }
        };
        if put.chunked_len == 0 {
            let bytes = Bytes::copy_from_slice(&put.value);
            *value = convert::parse_value(bytes, put.content_type).with_tag_list(tags);
            self.start_write(id, traced);
            return Ok(());
        }
        if !put.value.is_empty() || self.partial.contains(id) {
            return Err(protocol_error("a value comes both whole and in chunks, or twice"));
        }
        match usize::try_from(put.chunked_len).ok().filter(|len| *len <= limits::PARTIAL_LEN_MAX) {
            None => self.respond(id, convert::encode_error(&value_too_large(limits::PARTIAL_LEN_MAX))),
            Some(len) => {
                let announced =
                    AnnouncedRequest::Put { traced: Box::new(traced), content_type: put.content_type, tags };
                if !self.partial.begin(id, announced, len) {
                    self.reject_overloaded(id);
                }
            }
        }
        Ok(())
    }

    /// Adds a chunk to its request, and starts that once it is complete.
    pub(super) fn handle_chunk(&mut self, chunk: &Chunk) -> Result<(), Status> {
        match self.partial.add(chunk.id, &chunk.data).map_err(protocol_error)? {
            Some((AnnouncedRequest::Put { mut traced, content_type, tags }, bytes)) => {
                if let WriteOp::Put { value, .. } = &mut traced.write.op {
                    *value = convert::parse_value(bytes, content_type).with_tag_list(tags);
                }
                self.start_write(chunk.id, *traced);
            }
            Some((AnnouncedRequest::Control { group, key, deadline }, body)) => match control::parse_chunked(body) {
                Ok(op) => self.start_chunked_control(chunk.id, ControlRequest { group, key, op }, deadline),
                Err(error) => self.respond(chunk.id, convert::encode_error(&error)),
            },
            None => {}
        }
        Ok(())
    }

    pub(super) fn start_write(&mut self, id: u64, TracedWrite { write, trace }: TracedWrite) {
        // The write may have waited for its last chunk, or for a view.
        if write.deadline <= Instant::now() {
            return self.reject_expired(id);
        }
        if !self.admit_task(id) {
            return;
        }
        let (service, deadline) = (self.service.clone(), write.deadline);
        let mut writing = Box::pin(async move {
            match trace {
                Some(trace) => Box::pin(trace.scope(service.write(write))).await,
                None => service.write(write).await,
            }
        });
        // Most writes complete without waiting, so poll once before paying for a task and a timer.
        if let Some(written) = writing.as_mut().now_or_never() {
            return self.complete_request(TaskOutput { id, result: Some(RequestResult::Write(written)) });
        }
        self.tasks.spawn(async move {
            let outcome = timeout_at(deadline + limits::DEADLINE_GRACE, writing).await;
            TaskOutput { id, result: outcome.ok().map(RequestResult::Write) }
        });
    }
}
