//! The [row format](crate::SqlFormat::Row). The server builds the JSON, so that every column type works.

use bytes::Bytes;
use serde_json::{Deserializer, Value as Json};

pub(super) use crate::sql::unterminated;

/// Wraps a query so that it returns each row as one JSON column.
pub(super) fn as_json(sql: &str) -> String {
    format!("WITH larder_row AS ({}) SELECT row_to_json(larder_row.*) FROM larder_row", unterminated(sql))
}

/// Wraps a query for keys and values so that the server converts the keys to text.
pub(super) fn with_key_as_text(sql: &str) -> String {
    format!("WITH larder_row (key, value) AS ({}) SELECT key::text, value FROM larder_row", unterminated(sql))
}

/// Describes the first member of a row from `select_many`, which is the key.
#[derive(Clone, Copy)]
pub(super) struct RowKey {
    /// Whether the member is no part of the value.
    pub(super) is_extra: bool,
    pub(super) is_bytea: bool,
}

impl RowKey {
    /// Returns a row's key and its value. Returns `None` if the first member can't be a key.
    pub(super) fn split(self, row: &Bytes) -> Option<(Bytes, Bytes)> {
        let (_name, rest) = take_json(row.strip_prefix(b"{")?)?;
        let member = rest.strip_prefix(b":")?;
        let (key, rest) = take_json(member)?;
        let key = match key {
            Json::String(hex) if self.is_bytea => {
                data_encoding::HEXLOWER.decode(hex.strip_prefix("\\x")?.as_bytes()).ok()?.into()
            }
            Json::String(text) => text.into(),
            // The parsed number may have lost digits.
            Json::Number(_) => row.slice_ref(&member[..member.len() - rest.len()]),
            _ => return None,
        };
        Some((key, if self.is_extra { [b"{", rest.strip_prefix(b",")?].concat().into() } else { row.clone() }))
    }
}

/// Parses the JSON value at the start of `text`, and returns it with the rest.
fn take_json(text: &[u8]) -> Option<(Json, &[u8])> {
    let mut values = Deserializer::from_slice(text).into_iter();
    Some((values.next()?.ok()?, &text[values.byte_offset()..]))
}
