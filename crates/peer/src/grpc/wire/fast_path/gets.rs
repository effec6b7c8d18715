//! Decodes a frame of gets without copying their keys.

use bytes::Bytes;

use super::{FIELDS_MAX, FieldReader, Get, frame, read_get, request};

/// A borrowed frame that contains only gets, which is the common case.
pub(crate) struct GetFrame<'a> {
    message: &'a Bytes,
    pub(crate) clock: u64,
    pub(crate) view: u64,
    pub(crate) responder_time: u64,
    pub(crate) groups: Vec<&'a str>,
    pub(crate) count: usize,
}

/// A get request that borrows its key from the frame.
pub(crate) struct GetRef<'a> {
    pub(crate) id: u64,
    pub(crate) group: u32,
    pub(crate) key: &'a [u8],
    pub(crate) left_ms: u64,
    pub(crate) get: Get,
}

impl<'a> GetFrame<'a> {
    /// Scans the top-level fields. Returns `None` if the frame is malformed or carries more than requests.
    pub(crate) fn parse(message: &'a Bytes) -> Option<Self> {
        let mut get_frame = Self { message, clock: 0, view: 0, responder_time: 0, groups: Vec::new(), count: 0 };
        FieldReader::new(message).for_each_field(|key, reader| {
            match key {
                frame::REQUESTS => {
                    reader.length_delimited()?;
                    get_frame.count += 1;
                }
                frame::CLOCK => get_frame.clock = reader.fixed64()?,
                frame::VIEW => get_frame.view = reader.fixed64()?,
                frame::RESPONDER_TIME => get_frame.responder_time = reader.fixed64()?,
                frame::GROUPS if get_frame.groups.len() < FIELDS_MAX => {
                    get_frame.groups.push(str::from_utf8(reader.length_delimited()?).ok()?);
                }
                _ => return None,
            }
            Some(())
        })?;
        (get_frame.count + get_frame.groups.len() <= FIELDS_MAX).then_some(get_frame)
    }

    /// Passes each get to the callback. Returns `None` if a request is not a simple get or the callback rejects it.
    pub(crate) fn try_for_each(&self, mut visit: impl FnMut(GetRef<'a>) -> Option<()>) -> Option<()> {
        FieldReader::new(self.message).for_each_field(|key, reader| match key {
            frame::REQUESTS => visit(read_get_ref(reader.nested()?)?),
            frame::CLOCK | frame::VIEW | frame::RESPONDER_TIME => reader.fixed64().map(|_| ()),
            _ => reader.length_delimited().map(|_| ()),
        })
    }
}

fn read_get_ref(reader: FieldReader<'_>) -> Option<GetRef<'_>> {
    let mut get_ref = GetRef { id: 0, group: 0, key: &[], left_ms: 0, get: Get::default() };
    let mut has_get = false;
    reader.for_each_field(|key, reader| {
        match key {
            request::ID => get_ref.id = reader.fixed64()?,
            // Truncate to 32 bits, as prost does.
            request::GROUP => get_ref.group = reader.varint()? as u32,
            request::KEY => get_ref.key = reader.length_delimited()?,
            request::LEFT_MS => get_ref.left_ms = reader.varint()?,
            request::GET if !has_get => {
                read_get(reader.nested()?, &mut get_ref.get)?;
                has_get = true;
            }
            _ => return None,
        }
        Some(())
    })?;
    has_get.then_some(get_ref)
}
