//! [`CacheBody`], and buffering a handler's body while its client already reads it.

use std::{
    mem,
    panic::{AssertUnwindSafe, RefUnwindSafe, UnwindSafe},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use tokio::{sync::mpsc, time::timeout};

/// What a piece of a body costs beyond its bytes while it waits for the client.
const PIECE_OVERHEAD: usize = 64;

/// From this size, a body does not fit into a socket's buffer, so a slow client keeps it in memory.
pub const LARGE_BODY_LEN: usize = 64 << 10;

/// The body of a response from a [`CacheService`](super::CacheService): cached bytes, or the handler's body `B`.
pub struct CacheBody<B: Body> {
    /// The bytes to send first.
    buffered: Bytes,
    /// The task that buffers the handler's body. Its last piece replaces this whole value.
    relay: Option<BodyRelay<B>>,
    /// The frame or error that ended the buffering.
    held: Option<Result<Frame<Bytes>, B::Error>>,
    /// The unread part of the handler's body.
    rest: Option<Pin<Box<B>>>,
}

/// The receiver of a channel, behind a type that leaves the auto traits of [`CacheBody`] to `B`.
type PollPiece<B> =
    dyn FnMut(&mut Context<'_>) -> Poll<Option<BodyPiece<B>>> + Send + Sync + UnwindSafe + RefUnwindSafe;

struct BodyRelay<B: Body> {
    poll_piece: Box<PollPiece<B>>,
    len_left: Option<u64>,
}

enum BodyPiece<B: Body> {
    Data(Bytes),
    /// What the task has not read. The buffer comes along, so that it counts until the client has had all pieces.
    End {
        rest: Box<CacheBody<B>>,
        _buffer: Bytes,
    },
}

/// The result of buffering a body.
pub(super) enum BufferedBody {
    Whole(Bytes),
    /// The body exceeded the size limit, or the memory that was left.
    TooLarge,
    /// The body took too long, or has trailers.
    Stream,
    Failed,
}

// No field is ever pinned in place.
impl<B: Body> Unpin for CacheBody<B> {}

impl<B: Body<Data = Bytes>> CacheBody<B> {
    pub(super) fn whole(bytes: Bytes) -> Self {
        Self { buffered: bytes, relay: None, held: None, rest: None }
    }

    pub(super) fn unread(body: B) -> Self {
        Self { rest: Some(Box::pin(body)), ..Self::whole(Bytes::new()) }
    }

    /// Returns a future that buffers up to `len_max` bytes for up to `time_max`. The future must run to its end.
    /// Whatever its result, this body still yields every frame as soon as it arrives.
    pub(super) fn tee(
        &mut self,
        mut space: BufferSpace,
        len_max: usize,
        time_max: Duration,
    ) -> impl Future<Output = BufferedBody> + use<B>
    where
        B: Body<Error: Send> + Send + 'static,
    {
        // `space` bounds the channel.
        let (pieces, receiver) = mpsc::unbounded_channel();
        let mut receiver = AssertUnwindSafe(receiver);
        let len_left = self.size_hint().exact();
        let poll_piece = Box::new(move |cx: &mut Context<'_>| (*receiver).poll_recv(cx));
        let relayed = Self { relay: Some(BodyRelay { poll_piece, len_left }), ..Self::whole(Bytes::new()) };
        let mut source = Box::new(mem::replace(self, relayed));
        async move {
            let mut bytes = Vec::new();
            let read = async {
                while let Some(frame) = source.frame().await {
                    let Some(data) = frame.as_ref().ok().and_then(Frame::data_ref) else { return Some(frame) };
                    let is_too_large = data.len() > len_max - bytes.len();
                    // The bytes are held twice, in the buffer and in the channel.
                    if is_too_large || !space.grow(2 * data.len() + PIECE_OVERHEAD) {
                        return Some(frame);
                    }
                    bytes.extend_from_slice(data);
                    // The waiters need the body even if its client has left.
                    drop(pieces.send(BodyPiece::Data(data.clone())));
                }
                None
            };
            let stopped_at = timeout(time_max, read).await;
            let buffer = Bytes::from_owner(CountedBytes { bytes: bytes.into(), _space: space });
            let result = match stopped_at {
                Ok(None) => {
                    source.rest = None;
                    BufferedBody::Whole(buffer.clone())
                }
                Ok(Some(frame)) => {
                    let result = match &frame {
                        Ok(frame) if frame.is_data() => BufferedBody::TooLarge,
                        Ok(_trailers) => BufferedBody::Stream,
                        Err(_) => BufferedBody::Failed,
                    };
                    source.held = Some(frame);
                    result
                }
                Err(_timed_out) => BufferedBody::Stream,
            };
            drop(pieces.send(BodyPiece::End { rest: source, _buffer: buffer }));
            result
        }
    }
}

impl<B: Body<Data = Bytes>> Body for CacheBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = self.get_mut();
        if let Some(relay) = &mut this.relay {
            match ready!((relay.poll_piece)(cx)) {
                Some(BodyPiece::Data(data)) => {
                    relay.len_left = relay.len_left.map(|len| len.saturating_sub(data.len() as u64));
                    return Poll::Ready(Some(Ok(Frame::data(data))));
                }
                Some(BodyPiece::End { rest, .. }) => *this = *rest,
                // Ending the body would pass it off as complete, and only the handler can make one of its errors.
                None => panic!("the body of a response panicked, or the node's runtime has stopped"),
            }
        }
        if !this.buffered.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(mem::take(&mut this.buffered)))));
        }
        match &mut this.rest {
            Some(rest) if this.held.is_none() => rest.as_mut().poll_frame(cx),
            _ => Poll::Ready(this.held.take()),
        }
    }

    fn is_end_stream(&self) -> bool {
        let is_empty = self.buffered.is_empty() && self.relay.is_none() && self.held.is_none();
        is_empty && self.rest.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        if let Some(relay) = &self.relay {
            return relay.len_left.map_or_else(SizeHint::new, SizeHint::with_exact);
        }
        let held = self.held.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());
        let read = (self.buffered.len() + held.map_or(0, Bytes::len)) as u64;
        let rest = self.rest.as_ref().map_or(SizeHint::with_exact(0), Body::size_hint);
        let mut hint = SizeHint::new();
        hint.set_lower(rest.lower().saturating_add(read));
        if let Some(upper) = rest.upper() {
            hint.set_upper(upper.saturating_add(read));
        }
        hint
    }
}

/// Takes the bytes out of a body that is in memory as a whole.
pub fn take_whole_body<B: Body>(body: &mut CacheBody<B>) -> Option<Bytes> {
    let is_whole = body.relay.is_none() && body.held.is_none() && body.rest.is_none();
    is_whole.then(|| mem::take(&mut body.buffered))
}

/// A share of the limited space for bodies outside the cache. Dropping it frees the share.
pub struct BufferSpace {
    total: Arc<AtomicUsize>,
    total_max: usize,
    len: usize,
}

impl BufferSpace {
    /// Creates an empty share, which counts towards `total`.
    pub fn new(total: Arc<AtomicUsize>, total_max: usize) -> Self {
        Self { total, total_max, len: 0 }
    }

    /// Adds `len` bytes to the share, whether or not there is room.
    pub(super) fn beyond_limit(mut self, len: usize) -> Self {
        self.total.fetch_add(len, Relaxed);
        self.len += len;
        self
    }

    /// Adds `len` bytes to the share. Returns `false` if there is no room.
    pub fn grow(&mut self, len: usize) -> bool {
        let add = |total: usize| Some(total + len).filter(|total| *total <= self.total_max);
        let has_room = self.total.try_update(Relaxed, Relaxed, add).is_ok();
        if has_room {
            self.len += len;
        }
        has_room
    }
}

impl Drop for BufferSpace {
    fn drop(&mut self) {
        self.total.fetch_sub(self.len, Relaxed);
    }
}

struct CountedBytes {
    bytes: Bytes,
    _space: BufferSpace,
}

impl AsRef<[u8]> for CountedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{StreamExt, stream};
    use http::HeaderMap;
    use http_body_util::StreamBody;

    use super::*;

    type Item = Result<Frame<Bytes>, &'static str>;

    fn data(text: &'static str) -> Item {
        Ok(Frame::data(text.into()))
    }

    /// Buffers up to four bytes in three pieces for a second, and returns the result and all that the body yields.
    async fn buffer<const N: usize>(frames: [Item; N], pause: Duration) -> (Option<Bytes>, String) {
        let frames = stream::iter(frames).then(move |frame| async move {
            tokio::time::sleep(pause).await;
            frame
        });
        let mut body = CacheBody::unread(StreamBody::new(frames));
        let total = Arc::<AtomicUsize>::default();
        let space = BufferSpace::new(total.clone(), 4 * PIECE_OVERHEAD);
        let whole = match body.tee(space, 4, Duration::from_secs(1)).await {
            BufferedBody::Whole(whole) => Some(Bytes::copy_from_slice(&whole)),
            _ => None,
        };
        assert!(total.load(Relaxed) > 0, "pieces that wait for the client are not counted");
        let mut yielded = String::new();
        while let Some(frame) = body.frame().await {
            yielded += match &frame {
                Ok(frame) => frame.data_ref().map_or("<trailers>", |data| str::from_utf8(data).unwrap()),
                Err(error) => error,
            };
        }
        assert_eq!(total.load(Relaxed), 0);
        (whole, yielded)
    }

    #[tokio::test(start_paused = true)]
    async fn body_yields_everything_however_buffering_ends() {
        let fast = Duration::ZERO;
        let slow = Duration::from_millis(400);
        assert_eq!(buffer([data("a"), data("bc"), data("d")], fast).await, (Some("abcd".into()), "abcd".into()));
        assert_eq!(buffer([data("a"), data("bc"), data("d")], slow).await, (None, "abcd".into()));
        assert_eq!(buffer([data("ab"), data("cde"), data("f")], fast).await, (None, "abcdef".into()));
        assert_eq!(buffer(["a", "b", "c", "d"].map(data), fast).await, (None, "abcd".into()));
        assert_eq!(buffer([data("a"), data("b"), Err("<error>")], fast).await, (None, "ab<error>".into()));
        let trailers = Ok(Frame::trailers(HeaderMap::new()));
        assert_eq!(buffer([data("a"), data("b"), trailers], fast).await, (None, "ab<trailers>".into()));
    }
}
