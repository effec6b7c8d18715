//! [`ResponseFrame`]: a frame of nothing but answers, read a few at a time.
//!
//! An answer takes some 200 bytes once it is read, and a frame has hundreds. Read all at once, they would push the requests that
//! they answer out of the processor's cache.

use bytes::Bytes;

use super::{Answer, FIELDS_MAX, FieldReader, frame, read_response};

/// A frame that carries nothing but answers, which most do.
pub(in crate::grpc) struct ResponseFrame<'a> {
    reader: FieldReader<'a>,
    pub(in crate::grpc) clock: u64,
    pub(in crate::grpc) view: u64,
    /// How many answers have not been read yet.
    pub(in crate::grpc) unread: usize,
}

impl<'a> ResponseFrame<'a> {
    /// `None`: the frame carries something else, or something is wrong with it.
    pub(in crate::grpc) fn parse(message: &'a Bytes) -> Option<Self> {
        let (mut responses, mut fields) = (Self { reader: FieldReader::new(message), clock: 0, view: 0, unread: 0 }, 0);
        FieldReader::new(message).for_each_field(|key, reader| {
            match key {
                frame::ANSWERS => {
                    reader.length_delimited()?;
                    responses.unread += 1;
                }
                frame::CLOCK => responses.clock = reader.fixed64()?,
                frame::VIEW => responses.view = reader.fixed64()?,
                _ => return None,
            }
            fields += 1;
            Some(())
        })?;
        (fields <= FIELDS_MAX).then_some(responses)
    }

    /// Replaces the contents of `list` with the next `count` answers. `None`: one is malformed, or there are fewer.
    pub(in crate::grpc) fn read(&mut self, list: &mut Vec<Answer>, count: usize) -> Option<()> {
        list.clear();
        while list.len() < count {
            if self.reader.varint()? == frame::ANSWERS {
                self.reader.push_element(list, count, read_response)?;
                self.unread -= 1;
            } else {
                // The clock or the view.
                self.reader.fixed64()?;
            }
        }
        Some(())
    }
}
