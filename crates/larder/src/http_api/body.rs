//! Response bodies, and reading request bodies within a deadline and a memory budget.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::{BodyExt, Full};
use larder_core::{ErrorKind, lock::Delivery};
use larder_peer::{grpc::limits::LONG_MESSAGE_LEN, http::groupcache};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, timeout_at},
};

use super::{encoded_values::EncodedValues, problem::Problem};

/// The memory budget for all large request bodies, including partly received ones. Further uploads wait, up to their
/// deadlines. It fits 32 values of the default `max_value`. Without it, each of ten thousand connections could hold
/// one.
pub const UPLOAD_LEN_MAX: usize = 256 << 20;

/// Bodies up to this size bypass the upload budget, so that lock renewals, invalidations and small values never queue
/// behind slow uploads. gRPC uses the same threshold. The connection limit bounds these bodies to 80 MiB in total.
pub const SHORT_LEN_MAX: usize = LONG_MESSAGE_LEN;

/// How many uploads may wait for the budget: one for each connection that the daemon accepts. Over HTTP/2, a connection
/// can have hundreds, each with a window of unread bytes: 2.5 GiB in all with the daemon's windows.
const WAITING_UPLOADS_MAX: usize = 10_000;

/// The number of bytes of [`UPLOAD_LEN_MAX`] that one semaphore permit represents.
const UPLOAD_UNIT_LEN: usize = 1 << 10;

/// A request body, from hyper or from a web framework.
pub trait RequestBody: HttpBody<Data = Bytes, Error: Send> + Send + Unpin + 'static {}

impl<B: HttpBody<Data = Bytes, Error: Send> + Send + Unpin + 'static> RequestBody for B {}

/// A response body.
#[derive(Debug)]
pub enum Body {
    /// In-memory bytes, written to the socket without copying.
    Whole(Full<Bytes>),
    /// The values of a `get-many`.
    Encoded(Box<EncodedValues>),
    /// A groupcache response to a peer.
    Peer(groupcache::Body),
    /// A lock grant, with a guard that releases the lock if the body never reaches the connection.
    Granted(Box<(Full<Bytes>, Option<Delivery>)>),
}

impl Body {
    /// Creates a body that delivers a lock grant to the client.
    pub(super) fn granted(bytes: Vec<u8>, delivery: Delivery) -> Self {
        Self::Granted(Box::new((Full::new(bytes.into()), Some(delivery))))
    }
}

impl Default for Body {
    fn default() -> Self {
        Self::Whole(Full::default())
    }
}

impl<B: Into<Bytes>> From<B> for Body {
    fn from(bytes: B) -> Self {
        Self::Whole(Full::new(bytes.into()))
    }
}

impl HttpBody for Body {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        match self.get_mut() {
            Self::Whole(body) => Pin::new(body).poll_frame(cx),
            Self::Encoded(body) => Poll::Ready(body.next().map(|chunk| Ok(Frame::data(chunk)))),
            Self::Peer(body) => Pin::new(body).poll_frame(cx),
            Self::Granted(granted) => {
                let (body, delivery) = &mut **granted;
                // hyper writes a frame right after polling it, so the grant counts as delivered.
                if let Some(delivery) = delivery.take() {
                    delivery.delivered();
                }
                Pin::new(body).poll_frame(cx)
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Whole(body) => body.is_end_stream(),
            Self::Encoded(body) => body.len() == 0,
            Self::Peer(body) => body.is_end_stream(),
            Self::Granted(granted) => granted.0.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Whole(body) => body.size_hint(),
            Self::Encoded(body) => SizeHint::with_exact(body.len() as u64),
            Self::Peer(body) => body.size_hint(),
            Self::Granted(granted) => granted.0.size_hint(),
        }
    }
}

/// The most bytes that a request's body may have.
#[derive(Clone, Copy)]
pub(super) enum BodyLimit {
    Fixed(usize),
    /// The group's setting, which an operator can raise.
    MaxValue(usize),
}

/// Reads request bodies while limiting the total memory of large ones.
#[derive(Debug)]
pub(super) struct UploadLimiter {
    budget: Semaphore,
    waiting: Semaphore,
}

impl Default for UploadLimiter {
    fn default() -> Self {
        Self { budget: Semaphore::new(UPLOAD_LEN_MAX / UPLOAD_UNIT_LEN), waiting: Semaphore::new(WAITING_UPLOADS_MAX) }
    }
}

impl UploadLimiter {
    /// Reads all of `body` and passes it to `then`. A large body counts against the budget until `then` completes.
    ///
    /// # Errors
    ///
    /// - `too-large` if the body exceeds `limit`. A declared length is checked before reading.
    /// - `overloaded` if the budget is still exhausted at `deadline`, or too many uploads wait for it.
    /// - `timed-out` if the body has not arrived by `deadline`.
    /// - `bad-request` if the body is truncated.
    /// - Any error from `then`.
    pub(super) async fn read<R>(
        &self,
        body: &mut impl RequestBody,
        limit: BodyLimit,
        deadline: Instant,
        then: impl AsyncFnOnce(Bytes) -> Result<R, Problem>,
    ) -> Result<R, Problem> {
        let (BodyLimit::Fixed(len_max) | BodyLimit::MaxValue(len_max)) = limit;
        let declared_len = body.size_hint().exact().map(|len| usize::try_from(len).unwrap_or(usize::MAX));
        if declared_len.is_some_and(|len| len > len_max) {
            return Err(too_large(limit));
        }
        let mut upload = Upload { body, bytes: Vec::new(), limit, deadline };
        let _permit = match declared_len {
            Some(len) if len <= SHORT_LEN_MAX => None,
            Some(len) => Some(self.reserve(len, deadline).await?),
            // The length is unknown, so reserve the maximum once the body turns out to be large.
            None if upload.read_beyond(SHORT_LEN_MAX).await? => Some(self.reserve(len_max, deadline).await?),
            None => None,
        };
        upload.bytes.reserve_exact(declared_len.unwrap_or(0));
        upload.read_beyond(len_max).await?;
        then(upload.bytes.into_boxed_slice().into()).await
    }

    /// Waits until `len` bytes of the budget are free and reserves them.
    async fn reserve(&self, len: usize, deadline: Instant) -> Result<SemaphorePermit<'_>, Problem> {
        let overloaded = || Problem::new(ErrorKind::Overloaded, "Too much is being sent at once: try again.");
        let _place = self.waiting.try_acquire().map_err(|_| overloaded())?;
        let units = len.min(UPLOAD_LEN_MAX).div_ceil(UPLOAD_UNIT_LEN);
        // The conversion cannot fail, because the budget is far below `u32::MAX` units.
        let acquired = self.budget.acquire_many(u32::try_from(units).unwrap_or(u32::MAX));
        timeout_at(deadline, acquired).await.ok().and_then(Result::ok).ok_or_else(overloaded)
    }
}

/// A request body that is being received.
struct Upload<'a, B> {
    body: &'a mut B,
    /// A copy of the bytes received so far. hyper returns slices of its buffers, so caching a small value without
    /// copying would pin a whole buffer.
    bytes: Vec<u8>,
    limit: BodyLimit,
    deadline: Instant,
}

impl<B: RequestBody> Upload<'_, B> {
    /// Reads until the body ends or more than `len` bytes have arrived. Returns `true` in the second case.
    async fn read_beyond(&mut self, len: usize) -> Result<bool, Problem> {
        let Self { body, bytes, limit, deadline } = self;
        let (BodyLimit::Fixed(len_max) | BodyLimit::MaxValue(len_max)) = *limit;
        let read = async {
            while bytes.len() <= len {
                let Some(frame) = body.frame().await else { return Ok(false) };
                let frame =
                    frame.map_err(|_| Problem::bad_request("The body is truncated, or its chunks are malformed."))?;
                let Ok(data) = frame.into_data() else { continue };
                if data.len() > len_max - bytes.len() {
                    return Err(too_large(*limit));
                }
                bytes.extend_from_slice(&data);
            }
            Ok(true)
        };
        timeout_at(*deadline, read).await.unwrap_or_else(|_| {
            Err(Problem::new(
                ErrorKind::TimedOut,
                "The body did not arrive by the deadline: send it faster, or allow more time with Larder-Timeout-Ms.",
            ))
        })
    }
}

fn too_large(limit: BodyLimit) -> Problem {
    let (len_max, reason) = match limit {
        BodyLimit::Fixed(len_max) => (len_max, "are allowed here"),
        BodyLimit::MaxValue(len_max) => (len_max, "the group's max_value allows"),
    };
    Problem::new(ErrorKind::TooLarge, format!("The body is longer than the {len_max} bytes that {reason}."))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn upload_is_refused_at_once_if_too_many_are_waiting() {
        let (limiter, deadline) = (UploadLimiter::default(), Instant::now() + Duration::from_secs(1));
        let reserve = || Box::pin(limiter.reserve(UPLOAD_LEN_MAX, deadline));
        let _held = reserve().await.unwrap();
        let mut waiting: Vec<_> = (0..WAITING_UPLOADS_MAX).map(|_| reserve()).collect();
        assert!(waiting.iter_mut().all(|upload| upload.now_or_never().is_none()));
        assert!(reserve().now_or_never().is_some_and(|reserved| reserved.is_err()));
    }
}
