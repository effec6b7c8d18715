//! Codecs for client messages and peer frames, with protection against memory amplification.
//!
//! An empty list element takes two bytes on the wire but about a hundred in memory. Lists appear at the top level of
//! these messages, so counting the top-level fields before decoding bounds the decoded size.

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use tonic::{
    Status,
    codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};
use tonic_prost::{ProstCodec, ProstDecoder, ProstEncoder};

use super::fast_path;
use crate::grpc::{limits::FIELDS_MAX, proto::Frame};

/// The codec for client messages in the generated code. Rejects messages with too many fields.
#[derive(Default, Debug)]
pub(crate) struct CountedCodec<T, U>(ProstCodec<T, U>);

impl<T, U> Codec for CountedCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = CountedDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        self.0.encoder()
    }

    fn decoder(&mut self) -> Self::Decoder {
        CountedDecoder(self.0.decoder())
    }
}

/// The codec for peer frames in the generated code.
#[derive(Default, Debug)]
pub(crate) struct FrameCodec(ProstCodec<Frame, Frame>);

impl Codec for FrameCodec {
    type Encode = Frame;
    type Decode = Frame;
    type Encoder = ProstEncoder<Frame>;
    type Decoder = FrameDecoder;

    fn encoder(&mut self) -> Self::Encoder {
        self.0.encoder()
    }

    fn decoder(&mut self) -> Self::Decoder {
        FrameDecoder
    }
}

/// The requester's codec, which passes frames through as encoded bytes in both directions.
#[derive(Debug)]
pub(crate) struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = RawFrame;
    type Encoder = RawEncoder;
    type Decoder = RawDecoder;

    fn encoder(&mut self) -> Self::Encoder {
        RawEncoder
    }

    fn decoder(&mut self) -> Self::Decoder {
        RawDecoder
    }
}

#[derive(Debug)]
pub(crate) struct RawEncoder;

impl Encoder for RawEncoder {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.reserve(message.len());
        out.put(message);
        Ok(())
    }
}

/// A received frame that has not been decoded yet.
pub(crate) struct RawFrame {
    pub(crate) message: Bytes,
}

impl RawFrame {
    /// Decodes the whole frame.
    pub(crate) fn decode(self) -> Result<Frame, Status> {
        let Self { message } = self;
        let fields = checked_count(&message)?;
        let read = fast_path::read_frame(&message, fields).map_or_else(|| Frame::decode(message), Ok);
        read.map_err(|error| Status::internal(error.to_string()))
    }
}

#[derive(Debug)]
pub(crate) struct RawDecoder;

impl Decoder for RawDecoder {
    type Item = RawFrame;
    type Error = Status;

    fn decode(&mut self, bytes: &mut DecodeBuf<'_>) -> Result<Option<RawFrame>, Status> {
        Ok(Some(RawFrame { message: bytes.copy_to_bytes(bytes.remaining()) }))
    }
}

#[derive(Debug)]
pub(crate) struct FrameDecoder;

impl Decoder for FrameDecoder {
    type Item = Frame;
    type Error = Status;

    fn decode(&mut self, bytes: &mut DecodeBuf<'_>) -> Result<Option<Frame>, Status> {
        RawDecoder.decode(bytes)?.map(RawFrame::decode).transpose()
    }
}

#[derive(Debug)]
pub(crate) struct CountedDecoder<U>(ProstDecoder<U>);

impl<U: Message + Default> Decoder for CountedDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, bytes: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        checked_count(bytes.chunk())?;
        self.0.decode(bytes)
    }

    fn buffer_settings(&self) -> BufferSettings {
        self.0.buffer_settings()
    }
}

/// Returns the number of top-level fields, or an error if there are more than [`FIELDS_MAX`].
fn checked_count(bytes: &[u8]) -> Result<usize, Status> {
    let count = count_fields(bytes);
    if count > FIELDS_MAX {
        return Err(Status::invalid_argument(format!("a message carries more than {FIELDS_MAX} fields")));
    }
    Ok(count)
}

/// Counts the top-level fields of a message. Stops at malformed data, which prost reports later.
pub(crate) fn count_fields(mut bytes: &[u8]) -> usize {
    let mut count = 0;
    while let Some(key) = read_varint(&mut bytes) {
        let len = match key & 7 {
            0 => read_varint(&mut bytes).map(|_| 0),
            1 => Some(8),
            2 => read_varint(&mut bytes),
            5 => Some(4),
            _ => None,
        };
        let Some(rest) = len.and_then(|len| bytes.get(usize::try_from(len).ok()?..)) else { break };
        bytes = rest;
        count += 1;
    }
    count
}

fn read_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..70).step_by(7) {
        let (first, rest) = bytes.split_first()?;
        *bytes = rest;
        value |= u64::from(first & 0x7f).checked_shl(shift).unwrap_or_default();
        if *first < 0x80 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grpc::proto::{Answer, Chunk, Frame, Request};

    #[test]
    fn only_top_level_fields_are_counted() {
        let request = || Request { id: 1, left_ms: u64::MAX, key: vec![7; 300].into(), ..Request::default() };
        let frame = Frame {
            clock: 1,
            view: 2,
            groups: vec!["g".into(); 3],
            requests: (0..200).map(|_| request()).collect(),
            answers: vec![Answer::default(); 5],
            chunks: vec![Chunk { id: 1, data: vec![0; 20_000].into() }],
            ..Frame::default()
        };
        let bytes = frame.encode_to_vec();
        assert_eq!(count_fields(&bytes), 2 + 3 + 200 + 5 + 1);
        // Unknown varint and fixed32 fields, as a newer node might send.
        assert_eq!(count_fields(&[0x98, 0x06, 0xff, 0x01, 0x9d, 0x06, 1, 2, 3, 4]), 2);
    }

    #[test]
    fn counting_stops_at_malformed_data() {
        for bytes in [&[0x2a][..], &[0x2a, 5, 0], &[0xff; 20], &[0x2b], &[0x2a, 0xff, 0xff, 0xff, 0xff, 0xff, 1]] {
            assert_eq!(count_fields(bytes), 0, "{bytes:?}");
        }
        assert_eq!(count_fields(&[0x2a, 0, 0x2a, 0, 0x2a]), 2);
    }
}
