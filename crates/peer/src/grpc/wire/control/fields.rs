//! Field types that many control messages share.

use bytes::Bytes;
use larder_core::{Error, ErrorKind, Version, placement::SlotSet};
use prost::Message;

use crate::grpc::{
    proto,
    wire::{
        codec::count_fields,
        convert::{encode_version, parse_version},
    },
};

/// Encodes a version, mapping [`Version::ZERO`] to an absent field.
pub(super) fn encode_optional_version(version: Version) -> Option<proto::Version> {
    (version != Version::ZERO).then(|| encode_version(version))
}

pub(super) fn parse_optional_version(version: Option<proto::Version>) -> Version {
    version.map_or(Version::ZERO, parse_version)
}

pub(super) fn parse_term(term: Option<proto::Version>) -> Result<Version, Error> {
    term.map(parse_version).ok_or_else(|| invalid("the term is missing"))
}

pub(super) fn encode_slots(slots: &SlotSet) -> Bytes {
    slots.to_bytes().into()
}

pub(super) fn parse_slots(bytes: &[u8]) -> Result<SlotSet, Error> {
    SlotSet::from_bytes(bytes).ok_or_else(|| invalid("the slot bitmap has the wrong length"))
}

/// Encodes a set of slots that is usually empty, using zero bytes for the empty set.
pub(super) fn encode_optional_slots(slots: &SlotSet) -> Bytes {
    if slots.is_empty() { Bytes::new() } else { encode_slots(slots) }
}

pub(super) fn parse_optional_slots(bytes: &[u8]) -> Result<SlotSet, Error> {
    if bytes.is_empty() { Ok(SlotSet::default()) } else { parse_slots(bytes) }
}

/// Decodes a message with a list of up to `max` elements. The fields are counted first, because empty elements are
/// small on the wire but large in memory. Twice `max` fields are allowed, to leave room for fields from newer nodes.
pub(super) fn parse_counted<T: Message + Default>(list: Bytes, max: usize) -> Result<T, Error> {
    if count_fields(&list) > 2 * max {
        return Err(invalid("a list is too long"));
    }
    T::decode(list).map_err(|error| invalid(&error.to_string()))
}

pub(super) fn invalid(message: &str) -> Error {
    Error::new(ErrorKind::Invalid, message)
}
