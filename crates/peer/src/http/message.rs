//! The `groupcachepb.GetResponse` message, and a response body that sends it without copying the value.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::{Bytes, BytesMut};
use hyper::body::{Frame, SizeHint};
use prost::{
    DecodeError, Message,
    encoding::{WireType, encode_key, encode_varint},
};

/// The media type that golang/groupcache uses for the message.
pub(super) const MEDIA_TYPE: &str = "application/x-protobuf";

/// Maximum size of the message excluding the value, in bytes. The known fields need 31, and forks may add more.
pub(super) const OVERHEAD_LEN_MAX: usize = 1024;

/// Omits field 2 (`minute_qps`), which the golang/groupcache server never sets.
#[derive(Clone, PartialEq, Message)]
struct GetResponse {
    #[prost(bytes = "bytes", optional, tag = "1")]
    value: Option<Bytes>,
    /// The expiry time used by groupcache forks, in Unix nanoseconds. 0 means no expiry.
    #[prost(int64, optional, tag = "3")]
    expire: Option<i64>,
}

/// Extracts the value from an encoded message without copying it.
pub(super) fn decode(message: Bytes) -> Result<Bytes, DecodeError> {
    Ok(GetResponse::decode(message)?.value.unwrap_or_default())
}

/// A response body that holds a groupcache message or an error text. The value is stored separately from the bytes
/// before it, to avoid a copy.
#[derive(Clone, Debug)]
pub struct Body {
    pieces: [Bytes; 2],
}

impl Body {
    /// Creates a groupcache message that shares the buffer of `value`.
    pub(super) fn value(value: Bytes, expire_unix_ns: Option<i64>) -> Self {
        // Protobuf allows any field order. Put the value last so that the other bytes form a single prefix.
        let mut head = BytesMut::with_capacity(32);
        head.extend_from_slice(&GetResponse { value: None, expire: expire_unix_ns }.encode_to_vec());
        encode_key(1, WireType::LengthDelimited, &mut head);
        encode_varint(value.len() as u64, &mut head);
        Self { pieces: [head.freeze(), value] }
    }

    /// Creates a plain-text body.
    pub(super) fn text(text: String) -> Self {
        Self { pieces: [Bytes::new(), text.into()] }
    }

    fn len(&self) -> usize {
        self.pieces.iter().map(Bytes::len).sum()
    }
}

impl hyper::body::Body for Body {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        let next = self.pieces.iter_mut().find(|piece| !piece.is_empty());
        Poll::Ready(next.map(|piece| Ok(Frame::data(std::mem::take(piece)))))
    }

    fn is_end_stream(&self) -> bool {
        self.len() == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.len() as u64)
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    async fn bytes_of(body: Body) -> Bytes {
        let len = body.len();
        let bytes = body.collect().await.unwrap().to_bytes();
        assert_eq!(bytes.len(), len);
        bytes
    }

    #[tokio::test]
    async fn encoding_matches_go() {
        // proto.Marshal(&pb.GetResponse{Value: []byte("abc")})
        assert_eq!(bytes_of(Body::value("abc".into(), None)).await, &b"\x0a\x03abc"[..]);
        assert_eq!(bytes_of(Body::value("abc".into(), Some(300))).await, &b"\x18\xac\x02\x0a\x03abc"[..]);
    }

    #[tokio::test]
    async fn value_round_trips_without_a_copy() {
        for len in [0, 1, 127, 128, 70_000] {
            let value = Bytes::from(vec![7; len]);
            let message = bytes_of(Body::value(value.clone(), Some(i64::MAX))).await;
            assert!(message.len() - len <= OVERHEAD_LEN_MAX);
            let decoded = decode(message.clone()).unwrap();
            assert_eq!(decoded, value);
            assert!(len == 0 || message.as_ptr_range().contains(&decoded.as_ptr()));
        }
    }

    #[test]
    fn unknown_fields_are_ignored_and_garbage_is_rejected() {
        // Value "v", minute_qps 1.0, and an unknown field 9.
        let foreign = Bytes::from_static(b"\x0a\x01v\x11\0\0\0\0\0\0\xf0\x3f\x48\x05");
        assert_eq!(decode(foreign).unwrap(), "v");
        assert_eq!(decode(Bytes::new()).unwrap(), "", "Go leaves an empty value out");
        assert!(decode(Bytes::from_static(b"\x0a\xffabc")).is_err());
        assert!(decode(Bytes::from_static(b"<html>")).is_err());
    }
}
