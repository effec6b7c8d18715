//! The edits that every node has: an increment and a change of ttl. Their numbers are encoded as 64 bits, big-endian.

use std::time::Duration;

use bytes::Bytes;

use super::{Editor, draft::Draft};
use crate::{Error, ErrorKind, Value};

pub(in crate::group) struct Increment;

impl Increment {
    pub(in crate::group) fn steps(by: i64, ttl_if_new: Option<Duration>) -> Bytes {
        by.to_be_bytes().into_iter().chain(encode_ttl(ttl_if_new)).collect()
    }

    pub(in crate::group) fn sum_of(results: &[u8]) -> Result<i64, Error> {
        results.try_into().map(i64::from_be_bytes).map_err(|_| {
            Error::new(ErrorKind::Indeterminate, "the owner's response is malformed: read the key to see its value")
        })
    }
}

impl Editor for Increment {
    fn name(&self) -> &'static str {
        "larder.increment"
    }

    fn apply(&self, steps: &[u8], drafts: &mut [Draft]) -> Result<Bytes, Error> {
        let draft = &mut drafts[0];
        let (by, ttl_if_new) = steps.split_first_chunk().ok_or_else(malformed_error)?;
        let ttl = parse_ttl(ttl_if_new)?.filter(|_| draft.value().is_none());
        let count = draft.value().map_or(Some(0), |value| parse_counter(value)).ok_or_else(|| {
            Error::new(ErrorKind::Invalid, "the value is not a 64-bit integer in decimal: delete it or use another key")
        })?;
        let sum = count.checked_add(i64::from_be_bytes(*by)).ok_or_else(|| {
            Error::new(ErrorKind::Invalid, "the sum would overflow a signed 64-bit integer: nothing was written")
        })?;
        let mut value = Value::from(sum.to_string());
        if let Some(content_type) = draft.value().and_then(Value::marked_content_type) {
            value = value.with_content_type(content_type);
        }
        draft.update(value);
        if ttl.is_some() {
            draft.set_ttl(ttl);
        }
        Ok(Bytes::copy_from_slice(&sum.to_be_bytes()))
    }
}

pub(in crate::group) struct SetTtl;

impl SetTtl {
    pub(in crate::group) fn steps(ttl: Option<Duration>) -> Bytes {
        encode_ttl(ttl).collect()
    }

    pub(in crate::group) fn has_found(results: &[u8]) -> bool {
        results == [1]
    }
}

impl Editor for SetTtl {
    fn name(&self) -> &'static str {
        "larder.set-ttl"
    }

    fn apply(&self, steps: &[u8], drafts: &mut [Draft]) -> Result<Bytes, Error> {
        let draft = &mut drafts[0];
        let exists = draft.value().is_some();
        draft.set_ttl(parse_ttl(steps)?);
        Ok(Bytes::from_static(if exists { &[1] } else { &[0] }))
    }
}

/// Accepts only the form that an increment writes, so that text such as `007` or `+49` is left alone.
fn parse_counter(value: &[u8]) -> Option<i64> {
    let text = std::str::from_utf8(value).ok()?;
    text.parse().ok().filter(|count: &i64| count.to_string() == text)
}

/// Encodes a ttl in nanoseconds, and `None` as no bytes.
fn encode_ttl(ttl: Option<Duration>) -> impl Iterator<Item = u8> {
    ttl.into_iter().flat_map(|ttl| u64::try_from(ttl.as_nanos()).unwrap_or(u64::MAX).to_be_bytes())
}

fn parse_ttl(bytes: &[u8]) -> Result<Option<Duration>, Error> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let nanos = bytes.try_into().map_err(|_| malformed_error())?;
    Ok(Some(Duration::from_nanos(u64::from_be_bytes(nanos))))
}

fn malformed_error() -> Error {
    Error::new(ErrorKind::Invalid, "the steps are malformed: use increment or set_ttl")
}
