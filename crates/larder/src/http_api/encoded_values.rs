//! [`EncodedValues`]: a JSON body whose values are encoded in Base64 only as the client reads them.
//!
//! A whole encoded response would take a third more memory than its values, and take it beside them.

use std::{collections::VecDeque, fmt, io::Write, sync::LazyLock};

use base64::{Engine, engine::general_purpose::PAD};
use bytes::Bytes;
use larder_core::Value;

use super::downloads::Room;

/// The most bytes that are encoded at a time. They stay in the CPU's cache until they are written.
const CHUNK_LEN_MAX: usize = 60 << 10;

#[cfg(any(target_arch = "x86_64", all(target_arch = "aarch64", target_feature = "neon")))]
static BASE64: LazyLock<base64::engine::Simd> = LazyLock::new(|| base64::engine::Simd::standard(PAD));
#[cfg(not(any(target_arch = "x86_64", all(target_arch = "aarch64", target_feature = "neon"))))]
static BASE64: LazyLock<base64::engine::GeneralPurpose> =
    LazyLock::new(|| base64::engine::GeneralPurpose::new(&base64::alphabet::STANDARD, PAD));

/// Yields the body in chunks.
#[derive(Default, Debug)]
pub struct EncodedValues {
    /// The body without its values, and how much of that has been yielded.
    text: Vec<u8>,
    text_done: usize,
    /// Each value with its place in the text, and how much of the first has been yielded.
    values: VecDeque<(usize, Value)>,
    value_done: usize,
    /// The encoded length of what is left of the values.
    values_len: usize,
    _room: Option<Room>,
}

impl EncodedValues {
    /// Appends JSON.
    pub(super) fn push_text(&mut self, text: impl fmt::Display) {
        let _always_fits = write!(self.text, "{text}");
    }

    /// Appends a field of an object.
    pub(super) fn push_field(&mut self, name: &str, value: Value) {
        let _always_fits = serde_json::to_writer(&mut self.text, name);
        self.text.extend_from_slice(br#":"""#);
        self.values_len += encoded_len(value.len());
        self.values.push_back((self.text.len() - 1, value));
    }

    /// Keeps a part of the download budget until the body is dropped.
    pub(super) fn holding(self, room: Option<Room>) -> Self {
        Self { _room: room, ..self }
    }

    /// Returns how many bytes are left.
    pub(super) fn len(&self) -> usize {
        self.text.len() - self.text_done + self.values_len
    }

    /// Fills the start of `chunk` with the next text or value, and returns how many bytes that is.
    fn write_next(&mut self, chunk: &mut [u8]) -> usize {
        let text_end = self.values.front().map_or(self.text.len(), |(place, _)| *place);
        let Some((_, value)) = self.values.front().filter(|_| self.text_done == text_end) else {
            let len = chunk.len().min(text_end - self.text_done);
            chunk[..len].copy_from_slice(&self.text[self.text_done..][..len]);
            self.text_done += len;
            return len;
        };
        let rest = &value[self.value_done..];
        let piece = &rest[..rest.len().min(chunk.len() / 4 * 3)];
        // The piece was cut to fit.
        let len = BASE64.encode_slice(piece, chunk).unwrap_or(0);
        self.values_len -= len;
        self.value_done += piece.len();
        if self.value_done == value.len() {
            self.value_done = 0;
            self.values.pop_front();
        }
        len
    }
}

impl Iterator for EncodedValues {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let (mut chunk, mut len) = (vec![0; self.len().min(CHUNK_LEN_MAX)], 0);
        // Unless this is the last chunk, its last three bytes may be too few for a group of Base64.
        let end = if self.len() > CHUNK_LEN_MAX { CHUNK_LEN_MAX - 3 } else { chunk.len() };
        while len < end {
            len += self.write_next(&mut chunk[len..]);
        }
        chunk.truncate(len);
        (len > 0).then(|| chunk.into())
    }
}

fn encoded_len(len: usize) -> usize {
    len.div_ceil(3) * 4
}

#[cfg(test)]
mod tests {
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    #[test]
    fn chunks_add_up_to_the_body_wherever_they_end() {
        let mut rng = fastrand::Rng::with_seed(1);
        for first_len in (CHUNK_LEN_MAX / 4 * 3 - 24..).take(30) {
            let (mut body, mut expected) = (EncodedValues::default(), String::new());
            for (name, len) in [("a", first_len), ("\"", 0), ("b", 1), ("c", 100_001), ("d", rng.usize(..9))] {
                let value = Vec::from_iter((0..len).map(|_| rng.u8(..)));
                expected += &format!("{}:\"{}\"", serde_json::json!(name), STANDARD.encode(&value));
                body.push_field(name, value.into());
            }
            assert_eq!(body.len(), expected.len());
            assert!(body.collect::<Vec<_>>().concat() == expected.as_bytes(), "{first_len}");
        }
    }
}
