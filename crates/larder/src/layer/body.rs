//! [`CacheBody`], and reading a handler's body without losing any of it.

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use tokio::time::timeout;

/// The body of a response from a [`CacheService`](super::CacheService): cached bytes, or the handler's body `B`.
pub struct CacheBody<B: Body> {
    /// The bytes to send first.
    buffered: Bytes,
    /// The frame or error that ended the buffering.
    held: Option<Result<Frame<Bytes>, B::Error>>,
    /// The unread part of the handler's body.
    rest: Option<Pin<Box<B>>>,
}

// No field is ever pinned in place.
impl<B: Body> Unpin for CacheBody<B> {}

impl<B: Body<Data = Bytes>> CacheBody<B> {
    pub(super) fn whole(bytes: Bytes) -> Self {
        Self { buffered: bytes, held: None, rest: None }
    }

    pub(super) fn unread(body: B) -> Self {
        Self { buffered: Bytes::new(), held: None, rest: Some(Box::pin(body)) }
    }

    /// Buffers an [unread](Self::unread) body and returns its bytes. Returns `None` if it exceeds `len_max`, takes
    /// longer than `time_max`, fails or has trailers. In each case the body still yields everything.
    pub(super) async fn buffer(&mut self, len_max: usize, time_max: Duration) -> Option<Bytes> {
        let (rest, mut bytes) = (self.rest.as_mut()?, Vec::new());
        let read = async {
            while let Some(frame) = rest.frame().await {
                match frame.as_ref().ok().and_then(Frame::data_ref) {
                    Some(data) if data.len() <= len_max - bytes.len() => bytes.extend_from_slice(data),
                    _ => return Some(frame),
                }
            }
            None
        };
        let stopped_at = timeout(time_max, read).await;
        self.buffered = bytes.into();
        self.held = stopped_at.ok()?;
        if self.held.is_some() {
            return None;
        }
        self.rest = None;
        Some(self.buffered.clone())
    }
}

impl<B: Body<Data = Bytes>> Body for CacheBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let Self { buffered, held, rest } = self.get_mut();
        if !buffered.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(buffered)))));
        }
        match rest {
            Some(rest) if held.is_none() => rest.as_mut().poll_frame(cx),
            _ => Poll::Ready(held.take()),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.buffered.is_empty() && self.held.is_none() && self.rest.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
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

    /// Buffers up to four bytes for a second, and returns the result and all that the body then yields.
    async fn buffer(frames: [Item; 3], pause: Duration) -> (Option<Bytes>, String) {
        let frames = stream::iter(frames).then(|frame| async move {
            tokio::time::sleep(pause).await;
            frame
        });
        let mut body = CacheBody::unread(StreamBody::new(frames));
        let (buffered, mut yielded) = (body.buffer(4, Duration::from_secs(1)).await, String::new());
        while let Some(frame) = body.frame().await {
            yielded += match &frame {
                Ok(frame) => frame.data_ref().map_or("<trailers>", |data| str::from_utf8(data).unwrap()),
                Err(error) => error,
            };
        }
        (buffered, yielded)
    }

    #[tokio::test(start_paused = true)]
    async fn body_yields_everything_however_buffering_ends() {
        let (fast, slow) = (Duration::ZERO, Duration::from_millis(400));
        assert_eq!(buffer([data("a"), data("bc"), data("d")], fast).await, (Some("abcd".into()), "abcd".into()));
        assert_eq!(buffer([data("a"), data("bc"), data("d")], slow).await, (None, "abcd".into()));
        assert_eq!(buffer([data("ab"), data("cde"), data("f")], fast).await, (None, "abcdef".into()));
        assert_eq!(buffer([data("a"), data("b"), Err("<error>")], fast).await, (None, "ab<error>".into()));
        let trailers = Ok(Frame::trailers(HeaderMap::new()));
        assert_eq!(buffer([data("a"), data("b"), trailers], fast).await, (None, "ab<trailers>".into()));
    }
}
