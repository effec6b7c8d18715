//! The bodies that stream to and from the upstream. Neither holds more than the piece that is passing.

use std::{
    error::Error,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use http_body_util::{Either, Full};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use larder_net::causes::format_error_chain;
use tokio::{
    sync::{OwnedSemaphorePermit, watch},
    time::{Sleep, sleep},
};

use super::stats::{ProxyCounters, UpstreamResult};

pub(super) const SILENT: &str = "it has been silent for proxy.timeout";

/// The body of a client's request, which reports its progress.
pub(super) struct Upload {
    pub(super) body: Option<Incoming>,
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

impl Body for Upload {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let frame = self.body.as_mut().map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(cx));
        self.state.send_replace(match frame {
            Poll::Pending => UploadState::Waiting,
            Poll::Ready(Some(Err(_))) => UploadState::Failed,
            Poll::Ready(_) => UploadState::Flowing,
        });
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or(SizeHint::with_exact(0), Body::size_hint)
    }
}

/// The body of the upstream's response, or of an error page in its place.
pub(super) struct Download {
    body: Either<Incoming, Full<Bytes>>,
    silence_max: Duration,
    /// Runs while the upstream is to send more.
    silence: Option<Pin<Box<Sleep>>>,
    /// Ends a stream of events when the port closes.
    closed: Option<BoxFuture<'static, ()>>,
    request: Option<(OwnedSemaphorePermit, Arc<ProxyCounters>)>,
}

impl Download {
    pub(super) fn new(
        body: Incoming,
        silence_max: Duration,
        closing: Option<watch::Receiver<bool>>,
        request: (OwnedSemaphorePermit, Arc<ProxyCounters>),
    ) -> Self {
        // An error means that the port is gone.
        let closed = closing.map(|mut closing| async move { drop(closing.wait_for(|it| *it).await) }.boxed());
        Self { body: Either::Left(body), silence_max, silence: None, closed, request: Some(request) }
    }

    fn fail(&mut self, result: UpstreamResult, cause: String) -> Box<dyn Error + Send + Sync> {
        self.request.take().into_iter().for_each(|(_, counters)| counters.count_failure(result, cause.clone()));
        cause.into()
    }
}

impl From<Bytes> for Download {
    fn from(text: Bytes) -> Self {
        Self {
            body: Either::Right(text.into()),
            silence_max: Duration::ZERO,
            silence: None,
            closed: None,
            request: None,
        }
    }
}

impl Body for Download {
    type Data = Bytes;
    type Error = Box<dyn Error + Send + Sync>;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let this = self.get_mut();
        if let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(cx) {
            this.silence = None;
            return Poll::Ready(
                frame.map(|it| it.map_err(|error| this.fail(UpstreamResult::Broken, format_error_chain(&*error)))),
            );
        }
        if this.closed.take_if(|closed| closed.poll_unpin(cx).is_ready()).is_some() {
            *this = Bytes::new().into();
            return Poll::Ready(None);
        }
        ready!(this.silence.get_or_insert_with(|| Box::pin(sleep(this.silence_max))).poll_unpin(cx));
        Poll::Ready(Some(Err(this.fail(UpstreamResult::Timeout, SILENT.into()))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
