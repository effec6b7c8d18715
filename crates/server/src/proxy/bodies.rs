//! The bodies that stream to and from the upstream. Neither buffers more than the current chunk.

use std::{
    error::Error,
    mem,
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
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, watch},
    task::JoinSet,
    time::{Sleep, sleep},
};

use super::{
    IDLE_TIME_MIN,
    stats::{ProxyCounters, UpstreamResult},
};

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
    /// `None` once the client has not read for too long.
    source: Arc<Mutex<Option<DownloadSource>>>,
    /// Dropping the set ends its task.
    watchdog: Option<JoinSet<()>>,
}

struct DownloadSource {
    body: Either<Incoming, Full<Bytes>>,
    silence_max: Duration,
    /// Runs while the upstream is to send more.
    silence: Option<Pin<Box<Sleep>>>,
    /// Ends a stream of events when the port closes.
    closed: Option<BoxFuture<'static, ()>>,
    request: Option<(OwnedSemaphorePermit, Arc<ProxyCounters>)>,
    was_read: bool,
}

type BoxedError = Box<dyn Error + Send + Sync>;

impl Download {
    pub(super) fn new(
        body: Incoming,
        silence_max: Duration,
        closing: Option<watch::Receiver<bool>>,
        request: (OwnedSemaphorePermit, Arc<ProxyCounters>),
    ) -> Self {
        // An error means that the port is gone.
        let closed = closing.map(|mut closing| async move { drop(closing.wait_for(|it| *it).await) }.boxed());
        let (body, request) = (Either::Left(body), Some(request));
        Self::of(DownloadSource { body, silence_max, closed, request, ..DownloadSource::text(Bytes::new()) })
    }

    /// Lets go of the upstream after a whole period in which the client has not asked for more.
    pub(super) fn ending_if_unread(mut self) -> Self {
        let source = self.source.clone();
        let period = source.lock().as_ref().map_or(IDLE_TIME_MIN, |source| source.silence_max.max(IDLE_TIME_MIN));
        self.watchdog.get_or_insert_default().spawn(async move {
            while source.lock().take_if(|source| !mem::take(&mut source.was_read)).is_none() {
                sleep(period).await;
            }
        });
        self
    }

    fn of(source: DownloadSource) -> Self {
        Self { source: Arc::new(Mutex::new(Some(source))), watchdog: None }
    }
}

impl From<Bytes> for Download {
    fn from(text: Bytes) -> Self {
        Self::of(DownloadSource::text(text))
    }
}

impl DownloadSource {
    fn text(text: Bytes) -> Self {
        let body = Either::Right(text.into());
        Self { body, silence_max: Duration::ZERO, silence: None, closed: None, request: None, was_read: true }
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxedError>>> {
        self.was_read = true;
        if self.closed.take_if(|closed| closed.poll_unpin(cx).is_ready()).is_some() {
            *self = Self::text(Bytes::new());
        }
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) {
            self.silence = None;
            let fail = |error: BoxedError| self.fail(UpstreamResult::Broken, format_error_chain(&*error));
            return Poll::Ready(frame.map(|frame| frame.map_err(fail)));
        }
        ready!(self.silence.get_or_insert_with(|| Box::pin(sleep(self.silence_max))).poll_unpin(cx));
        Poll::Ready(Some(Err(self.fail(UpstreamResult::Timeout, SILENT.into()))))
    }

    fn fail(&mut self, result: UpstreamResult, cause: String) -> BoxedError {
        self.request.take().into_iter().for_each(|(_, counters)| counters.count_failure(result, cause.clone()));
        cause.into()
    }
}

impl Body for Download {
    type Data = Bytes;
    type Error = BoxedError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxedError>>> {
        match &mut *self.source.lock() {
            Some(source) => source.poll_frame(cx),
            None => Poll::Ready(Some(Err("the client has stopped reading".into()))),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.source.lock().as_ref().is_some_and(|source| source.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.source.lock().as_ref().map(|source| source.body.size_hint()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn download_ends_only_after_a_whole_period_without_a_read() {
        let [mut read, mut unread] = [(); 2].map(|()| Download::from(Bytes::from("a")).ending_if_unread());
        sleep(IDLE_TIME_MIN * 3 / 4).await;
        assert!(read.frame().await.unwrap().is_ok());
        sleep(IDLE_TIME_MIN * 3 / 4).await;
        assert!(read.frame().await.is_none() && unread.frame().await.unwrap().is_err());
    }
}
