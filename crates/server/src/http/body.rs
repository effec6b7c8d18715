//! Bodies: an answer's, which are at hand whole; and a request's, which take time and room to come.

use std::{
    convert::Infallible,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use larder::peer::{grpc::limits::LONG_MESSAGE_LEN, http::groupcache};
use larder_core::{ErrorKind, lock::Delivery};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, timeout_at},
};

use super::problem::Problem;

/// The most bytes of requests' longer bodies that are held at once, those that are still coming included. Clients beyond it
/// wait, within their deadlines. Enough for 32 values of the default `max_value`; without it, ten thousand connections
/// could bring as many.
pub(super) const UPLOAD_LEN_MAX: usize = 256 << 20;

/// Up to which length a body takes no room and waits for nobody: those of lock renewals, invalidations and small values must not wait behind
/// uploads that take their time. The same as over gRPC. Such bodies are bounded by the number of connections, to 80 MiB in all.
pub(super) const SHORT_LEN_MAX: usize = LONG_MESSAGE_LEN;

/// What [`UPLOAD_LEN_MAX`] is counted in, in bytes: a semaphore can't count single ones.
const UPLOAD_UNIT_LEN: usize = 1 << 10;

/// An answer's body.
#[derive(Debug)]
pub enum Body {
    /// Its bytes. They go to the socket without being copied.
    Whole(Full<Bytes>),
    /// A message to another node.
    Peer(groupcache::Body),
    /// What its client was granted, and what takes that back if these bytes don't get as far as the connection.
    Granted(Box<(Full<Bytes>, Option<Delivery>)>),
}

impl Body {
    /// A body that brings a lock to who asked for it.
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
    type Error = Infallible;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        match self.get_mut() {
            Self::Whole(body) => Pin::new(body).poll_frame(cx),
            Self::Peer(body) => Pin::new(body).poll_frame(cx),
            Self::Granted(granted) => {
                let (body, delivery) = &mut **granted;
                // The connection takes it, and writes it at once.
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
            Self::Peer(body) => body.is_end_stream(),
            Self::Granted(granted) => granted.0.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Whole(body) => body.size_hint(),
            Self::Peer(body) => body.size_hint(),
            Self::Granted(granted) => granted.0.size_hint(),
        }
    }
}

/// Reads requests' bodies, within a limit on all longer ones together.
#[derive(Debug)]
pub(super) struct UploadLimiter(Semaphore);

impl Default for UploadLimiter {
    fn default() -> Self {
        Self(Semaphore::new(UPLOAD_LEN_MAX / UPLOAD_UNIT_LEN))
    }
}

impl UploadLimiter {
    /// Reads `body` whole and hands it to `then`; its room, if it is long, is given back when that is done.
    ///
    /// # Errors
    ///
    /// Those of `then`; else `too-large` if it is longer than `len_max`, before it is read where its length is told;
    /// `overloaded` if there was no room for it by `deadline`, `timed-out` if it had not come by then, `bad-request` if it
    /// broke off.
    pub(super) async fn read<R>(
        &self,
        body: &mut Incoming,
        len_max: usize,
        deadline: Instant,
        then: impl AsyncFnOnce(Bytes) -> Result<R, Problem>,
    ) -> Result<R, Problem> {
        let declared_len = body.size_hint().exact().map(|len| usize::try_from(len).unwrap_or(usize::MAX));
        if declared_len.is_some_and(|len| len > len_max) {
            return Err(too_large(len_max));
        }
        let mut upload = Upload { body, bytes: Vec::new(), len_max, deadline };
        let _permit = match declared_len {
            Some(len) if len <= SHORT_LEN_MAX => None,
            Some(len) => Some(self.reserve(len, deadline).await?),
            // Whether it is long is seen when it comes.
            None if upload.read_beyond(SHORT_LEN_MAX).await? => Some(self.reserve(len_max, deadline).await?),
            None => None,
        };
        upload.bytes.reserve_exact(declared_len.unwrap_or(0));
        upload.read_beyond(len_max).await?;
        then(upload.bytes.into_boxed_slice().into()).await
    }

    /// Room for a body of this length, once there is some.
    async fn reserve(&self, len: usize, deadline: Instant) -> Result<SemaphorePermit<'_>, Problem> {
        let units = len.min(UPLOAD_LEN_MAX).div_ceil(UPLOAD_UNIT_LEN);
        // It fits: there are far fewer units than the type holds.
        let acquired = self.0.acquire_many(u32::try_from(units).unwrap_or(u32::MAX));
        match timeout_at(deadline, acquired).await {
            Ok(Ok(permit)) => Ok(permit),
            _ => Err(Problem::new(ErrorKind::Overloaded, "Too much is being sent at once: try again.")),
        }
    }
}

/// A body that is on its way.
struct Upload<'a> {
    body: &'a mut Incoming,
    /// What has come of it, in memory of its own: what hyper hands out are parts of its buffers, and one small value that is kept would keep
    /// a whole buffer.
    bytes: Vec<u8>,
    len_max: usize,
    deadline: Instant,
}

impl Upload<'_> {
    /// Reads on, to the body's end or until there are more than `len` bytes, and says whether there are.
    async fn read_beyond(&mut self, len: usize) -> Result<bool, Problem> {
        let Self { body, bytes, len_max, deadline } = self;
        let read = async {
            while bytes.len() <= len {
                let Some(frame) = body.frame().await else { return Ok(false) };
                let frame =
                    frame.map_err(|_| Problem::bad_request("The body broke off, or its chunks are malformed."))?;
                let Ok(data) = frame.into_data() else { continue };
                if data.len() > *len_max - bytes.len() {
                    return Err(too_large(*len_max));
                }
                bytes.extend_from_slice(&data);
            }
            Ok(true)
        };
        timeout_at(*deadline, read).await.unwrap_or_else(|_| {
            Err(Problem::new(
                ErrorKind::TimedOut,
                "The body had not come by the deadline: send it faster, or allow more time with Larder-Timeout-Ms.",
            ))
        })
    }
}

fn too_large(len_max: usize) -> Problem {
    Problem::new(ErrorKind::TooLarge, format!("The body is longer than the {len_max} bytes that are allowed here."))
}
