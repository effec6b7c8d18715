//! The bodies that stream to and from the upstream. Neither buffers more than the current chunk.

use std::{
    error::Error,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use http_body_util::{BodyExt, Either, Full, combinators::UnsyncBoxBody};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use larder_net::causes::format_error_chain;
use tokio::{
    sync::{OwnedSemaphorePermit, watch},
    time::{Sleep, sleep},
};

use super::stats::{ProxyCounters, UpstreamResult};

pub(super) const SILENT: &str = "it has been silent for proxy.timeout";

pub(super) type BoxedError = Box<dyn Error + Send + Sync>;

/// A body that is in memory, as that of a hit is, or any other.
pub(super) type ProxyBody = Either<Full<Bytes>, UnsyncBoxBody<Bytes, BoxedError>>;

pub(super) fn boxed(body: impl Body<Data = Bytes, Error: Into<BoxedError>> + Send + 'static) -> ProxyBody {
    if body.is_end_stream() { empty() } else { Either::Right(body.map_err(Into::into).boxed_unsync()) }
}

pub(super) fn empty() -> ProxyBody {
    Either::Left(Full::default())
}

/// The body of a client's request, which reports its progress.
pub(super) struct VisitorBody {
    pub(super) body: ProxyBody,
    pub(super) state: watch::Sender<UploadState>,
}

#[derive(Clone, Copy)]
pub(super) enum UploadState {
    /// The upstream has been given all that the client has sent, or is slower than it.
    Flowing,
    /// The client is to send more.
    Waiting,
    Failed,
}

impl Body for VisitorBody {
    type Data = Bytes;
    type Error = BoxedError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxedError>>> {
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        self.state.send_replace(match frame {
            Poll::Pending => UploadState::Waiting,
            Poll::Ready(Some(Err(_))) => UploadState::Failed,
            Poll::Ready(_) => UploadState::Flowing,
        });
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The body of the upstream's response.
pub(super) struct UpstreamBody {
    /// `None` once the port has ended a stream of events.
    body: Option<Incoming>,
    silence_max: Duration,
    /// Runs while the upstream is to send more.
    silence: Option<Pin<Box<Sleep>>>,
    /// Ends a stream of events when the port closes.
    closed: Option<BoxFuture<'static, ()>>,
    request: Option<(OwnedSemaphorePermit, Arc<ProxyCounters>)>,
}

impl UpstreamBody {
    pub(super) fn new(
        body: Incoming,
        silence_max: Duration,
        closing: Option<watch::Receiver<bool>>,
        request: (OwnedSemaphorePermit, Arc<ProxyCounters>),
    ) -> Self {
        // An error means that the port is gone.
        let closed = closing.map(|mut closing| async move { drop(closing.wait_for(|it| *it).await) }.boxed());
        Self { body: Some(body), silence_max, silence: None, closed, request: Some(request) }
    }

    fn fail(&mut self, result: UpstreamResult, cause: String) -> BoxedError {
        self.request.take().into_iter().for_each(|(_, counters)| counters.count_failure(result, &cause));
        cause.into()
    }
}

impl Body for UpstreamBody {
    type Data = Bytes;
    type Error = BoxedError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxedError>>> {
        let this = self.get_mut();
        if this.closed.take_if(|closed| closed.poll_unpin(cx).is_ready()).is_some() {
            this.body = None;
        }
        let Some(body) = &mut this.body else { return Poll::Ready(None) };
        if let Poll::Ready(frame) = Pin::new(body).poll_frame(cx) {
            this.silence = None;
            let fail = |error: hyper::Error| this.fail(UpstreamResult::Broken, format_error_chain(&error));
            return Poll::Ready(frame.map(|frame| frame.map_err(fail)));
        }
        ready!(this.silence.get_or_insert_with(|| Box::pin(sleep(this.silence_max))).poll_unpin(cx));
        Poll::Ready(Some(Err(this.fail(UpstreamResult::Timeout, SILENT.into()))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or(SizeHint::with_exact(0), Body::size_hint)
    }
}
