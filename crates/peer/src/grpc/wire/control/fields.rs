//! The formats of fields that many control messages share.

use std::{marker::PhantomData, sync::Arc, time::Duration};

use bytes::Bytes;
use larder_core::{Error, ErrorKind, Key, Version, placement::SlotSet, version::HybridTime};
use prost::Message;

use super::mapping::Format;
use crate::grpc::{
    proto,
    wire::{
        codec::count_fields,
        convert::{encode_version, millis, millis_ceil, parse_version},
    },
};

/// A type that the core and protobuf share.
trait Scalar: Copy {}

impl Scalar for bool {}
impl Scalar for u32 {}
impl Scalar for u64 {}

impl<T: Scalar> Format for T {
    type Core = T;
    type Wire = T;

    #[inline]
    fn encode(value: &T) -> T {
        *value
    }

    #[inline]
    fn parse(value: T) -> Result<T, Error> {
        Ok(value)
    }
}

impl<F: Format> Format for Option<F> {
    type Core = Option<F::Core>;
    type Wire = Option<F::Wire>;

    fn encode(value: &Self::Core) -> Self::Wire {
        value.as_ref().map(F::encode)
    }

    fn parse(field: Self::Wire) -> Result<Self::Core, Error> {
        field.map(F::parse).transpose()
    }
}

/// A nested message that must be present.
pub(super) struct Required<F>(PhantomData<F>);

impl<F: Format> Format for Required<F> {
    type Core = F::Core;
    type Wire = Option<F::Wire>;

    #[inline]
    fn encode(value: &F::Core) -> Self::Wire {
        Some(F::encode(value))
    }

    #[inline]
    fn parse(field: Self::Wire) -> Result<F::Core, Error> {
        F::parse(field.ok_or_else(|| invalid("a required field is missing"))?)
    }
}

impl<F: Format> Format for Vec<F> {
    type Core = Vec<F::Core>;
    type Wire = Vec<F::Wire>;

    fn encode(list: &Self::Core) -> Self::Wire {
        list.iter().map(F::encode).collect()
    }

    fn parse(list: Self::Wire) -> Result<Self::Core, Error> {
        list.into_iter().map(F::parse).collect()
    }
}

/// A list of up to `MAX` elements.
pub(super) struct AtMost<const MAX: usize, F>(PhantomData<F>);

impl<const MAX: usize, F: Format> Format for AtMost<MAX, F> {
    type Core = Vec<F::Core>;
    type Wire = Vec<F::Wire>;

    fn encode(list: &Self::Core) -> Self::Wire {
        Vec::<F>::encode(list)
    }

    fn parse(list: Self::Wire) -> Result<Self::Core, Error> {
        if list.len() > MAX {
            return Err(invalid("a list is too long"));
        }
        Vec::<F>::parse(list)
    }
}

/// A message with long lists. It travels as bytes, so that [`parse_counted`] can bound its memory.
pub(super) struct Counted<const MAX: usize, F>(PhantomData<F>);

impl<const MAX: usize, F: Format<Wire: Message + Default>> Format for Counted<MAX, F> {
    type Core = F::Core;
    type Wire = Bytes;

    fn encode(value: &F::Core) -> Bytes {
        F::encode(value).encode_to_vec().into()
    }

    fn parse(bytes: Bytes) -> Result<F::Core, Error> {
        F::parse(parse_counted(bytes, MAX)?)
    }
}

impl Format for Version {
    type Core = Self;
    type Wire = proto::Version;

    #[inline]
    fn encode(version: &Self) -> proto::Version {
        encode_version(*version)
    }

    #[inline]
    fn parse(version: proto::Version) -> Result<Self, Error> {
        Ok(parse_version(version))
    }
}

/// A version whose field is absent for [`Version::ZERO`].
pub(super) struct VersionOrZero;

impl Format for VersionOrZero {
    type Core = Version;
    type Wire = Option<proto::Version>;

    fn encode(version: &Version) -> Option<proto::Version> {
        (*version != Version::ZERO).then(|| encode_version(*version))
    }

    fn parse(version: Option<proto::Version>) -> Result<Version, Error> {
        Ok(version.map_or(Version::ZERO, parse_version))
    }
}

impl Format for HybridTime {
    type Core = Self;
    type Wire = u64;

    fn encode(time: &Self) -> u64 {
        time.to_bits()
    }

    fn parse(bits: u64) -> Result<Self, Error> {
        Ok(Self::from_bits(bits))
    }
}

/// Milliseconds, rounded down.
pub(super) struct Millis;

impl Format for Millis {
    type Core = Duration;
    type Wire = u64;

    fn encode(time: &Duration) -> u64 {
        millis(*time)
    }

    fn parse(ms: u64) -> Result<Duration, Error> {
        Ok(Duration::from_millis(ms))
    }
}

/// Milliseconds, rounded up.
pub(super) struct MillisCeil;

impl Format for MillisCeil {
    type Core = Duration;
    type Wire = u64;

    fn encode(time: &Duration) -> u64 {
        millis_ceil(*time)
    }

    fn parse(ms: u64) -> Result<Duration, Error> {
        Millis::parse(ms)
    }
}

/// A bitmap with a bit for every slot.
pub(super) struct Slots;

impl Format for Slots {
    type Core = SlotSet;
    type Wire = Bytes;

    fn encode(slots: &SlotSet) -> Bytes {
        slots.to_bytes().into()
    }

    fn parse(bitmap: Bytes) -> Result<SlotSet, Error> {
        SlotSet::from_bytes(&bitmap).ok_or_else(|| invalid("the slot bitmap has the wrong length"))
    }
}

/// Like [`Slots`], but the empty set takes no bytes.
pub(super) struct SlotsOrEmpty;

impl Format for SlotsOrEmpty {
    type Core = SlotSet;
    type Wire = Bytes;

    fn encode(slots: &SlotSet) -> Bytes {
        if slots.is_empty() { Bytes::new() } else { Slots::encode(slots) }
    }

    fn parse(bitmap: Bytes) -> Result<SlotSet, Error> {
        if bitmap.is_empty() { Ok(SlotSet::default()) } else { Slots::parse(bitmap) }
    }
}

/// A received key is copied, so that it does not keep its frame in memory.
impl Format for Key {
    type Core = Self;
    type Wire = Bytes;

    fn encode(key: &Self) -> Bytes {
        key.to_bytes()
    }

    fn parse(bytes: Bytes) -> Result<Self, Error> {
        Self::copy_from(&bytes)
    }
}

/// Bytes that the receiver copies, so that they do not keep their frame in memory.
pub(super) struct CopiedBytes;

impl Format for CopiedBytes {
    type Core = Bytes;
    type Wire = Bytes;

    fn encode(bytes: &Bytes) -> Bytes {
        bytes.clone()
    }

    fn parse(bytes: Bytes) -> Result<Bytes, Error> {
        Ok(Bytes::copy_from_slice(&bytes))
    }
}

/// Any string.
pub(super) struct Text;

impl Format for Text {
    type Core = Arc<str>;
    type Wire = String;

    fn encode(text: &Arc<str>) -> String {
        text.to_string()
    }

    fn parse(text: String) -> Result<Arc<str>, Error> {
        Ok(text.into())
    }
}

/// A string that must not be empty.
pub(super) struct RequiredText;

impl Format for RequiredText {
    type Core = Arc<str>;
    type Wire = String;

    fn encode(text: &Arc<str>) -> String {
        Text::encode(text)
    }

    fn parse(text: String) -> Result<Arc<str>, Error> {
        TextOrNone::parse(text)?.ok_or_else(|| invalid("a required field is missing"))
    }
}

/// A string that is empty for `None`.
pub(super) struct TextOrNone;

impl Format for TextOrNone {
    type Core = Option<Arc<str>>;
    type Wire = String;

    fn encode(text: &Self::Core) -> String {
        text.as_ref().map(Text::encode).unwrap_or_default()
    }

    fn parse(text: String) -> Result<Self::Core, Error> {
        Ok((!text.is_empty()).then(|| text.into()))
    }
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
