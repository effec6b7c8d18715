//! Decodes a frame of responses incrementally.
//!
//! A decoded response takes about 200 bytes, and a frame holds hundreds. Decoding them all at once would push the
//! matching requests out of the CPU cache.

use bytes::Bytes;

use super::{Answer, FIELDS_MAX, FieldReader, frame, read_response};

/// A borrowed frame that contains only responses, which is the common case.
pub(crate) struct ResponseFrame<'a> {
    reader: FieldReader<'a>,
    pub(crate) clock: u64,
    pub(crate) view: u64,
    pub(crate) responder_time: u64,
    /// The number of responses not decoded yet.
    pub(crate) unread: usize,
}

impl<'a> ResponseFrame<'a> {
    /// Scans the top-level fields. Returns `None` if the frame is malformed or carries more than responses.
    pub(crate) fn parse(message: &'a Bytes) -> Option<Self> {
        let (mut responses, mut fields) =
            (Self { reader: FieldReader::new(message), clock: 0, view: 0, responder_time: 0, unread: 0 }, 0);
        FieldReader::new(message).for_each_field(|key, reader| {
            match key {
                frame::ANSWERS => {
                    reader.length_delimited()?;
                    responses.unread += 1;
                }
                frame::CLOCK => responses.clock = reader.fixed64()?,
                frame::VIEW => responses.view = reader.fixed64()?,
                frame::RESPONDER_TIME => responses.responder_time = reader.fixed64()?,
                _ => return None,
            }
            fields += 1;
            Some(())
        })?;
        (fields <= FIELDS_MAX).then_some(responses)
    }

    /// Replaces the contents of `list` with the next `count` responses. Returns `None` if one is malformed or fewer
    /// remain.
    pub(crate) fn read(&mut self, list: &mut Vec<Answer>, count: usize) -> Option<()> {
        list.clear();
        while list.len() < count {
            if self.reader.varint()? == frame::ANSWERS {
                self.reader.push_element(list, count, read_response)?;
                self.unread -= 1;
            } else {
                // Skip a field of the header.
                self.reader.fixed64()?;
            }
        }
        Some(())
    }
}
