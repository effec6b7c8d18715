//! [`Shape`]: tells the values of this release's type from those of a release whose type has other fields.
//!
//! A group with a loader marks each value with a checksum, and a hit compares that mark with its own. For most types,
//! `definition.rs` finds all fields when the group opens, so there is one checksum. Serde hides some parts of a type
//! from that search, such as those behind `flatten`. The checksum then also covers the value's *outline*
//! (`outline.rs`), and the group remembers the checksums that it has verified.
//!
//! Releases compare these checksums, so a change in how they are computed makes every program load its values again.

mod definition;
mod outline;

use std::{
    fmt,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use larder_core::internal::crc_64;
use serde::{Serialize, de::DeserializeOwned};

/// How many sets of verified checksums a group has. A type has few outlines, and a forgotten one is verified again.
const VERIFIED_SETS: usize = 256;

/// The checksums per set, which fill a cache line.
const VERIFIED_WAYS: usize = 8;

/// The structure of a value's type, as an [`Encoding`](super::Encoding) reports it. In a group with a loader, a value
/// that was encoded for another shape counts as missing.
///
/// ```
/// use larder::{LoadError, encoding::{Encoding, Shape}, untyped::Value};
/// use serde::{Serialize, de::DeserializeOwned};
///
/// struct PrettyJson;
///
/// impl<V: Serialize + DeserializeOwned> Encoding<V> for PrettyJson {
///     fn encode(&self, value: &V) -> Result<Value, LoadError> {
///         Ok(Value::new(serde_json::to_vec_pretty(value)?).with_content_type("application/json"))
///     }
///
///     fn decode(&self, value: &Value) -> Result<V, LoadError> {
///         Ok(serde_json::from_slice(value)?)
///     }
///
///     fn shape(&self) -> Shape<V> {
///         Shape::from_serde(true)
///     }
/// }
/// ```
pub struct Shape<V> {
    of_type: u64,
    /// `of_type` as it appears in a value's mark.
    digits: Box<str>,
    /// `None` if `of_type` covers the whole type.
    outlines: Option<Outlines<V>>,
}

struct Outlines<V> {
    checksum_of: fn(&V, bool) -> u64,
    is_human_readable: bool,
    /// Marks that this release has found to be its own. An empty place holds 0.
    verified: Box<[[AtomicU64; VERIFIED_WAYS]]>,
}

impl<V> Shape<V> {
    /// Returns the names, order and types of the fields and variants that serde reports for `V`, at any depth.
    /// `is_human_readable` is what the format's serializer says of itself, because some types depend on it.
    #[must_use]
    pub fn from_serde(is_human_readable: bool) -> Self
    where
        V: Serialize + DeserializeOwned,
    {
        let definition = definition::describe::<V>(is_human_readable);
        let outlines = definition.has_hidden_parts.then(|| Outlines {
            checksum_of: outline::checksum::<V>,
            is_human_readable,
            verified: std::iter::repeat_with(Default::default).take(VERIFIED_SETS).collect(),
        });
        Self { outlines, ..Self::from_description(&definition.text) }
    }

    /// Returns the shape that `description` stands for, such as the text of a protobuf schema.
    #[must_use]
    pub fn from_description(description: &str) -> Self {
        let of_type = crc_64(description.as_bytes());
        Self { of_type, digits: format!("{of_type:016x}").into(), outlines: None }
    }

    pub(super) fn depends_on_value(&self) -> bool {
        self.outlines.is_some()
    }

    /// Returns the mark for a value. Pass the value as it is decoded, because that is what a reader has.
    pub(super) fn mark_of(&self, decoded: &V) -> u64 {
        match &self.outlines {
            None => self.of_type,
            Some(outlines) => mix(self.of_type, (outlines.checksum_of)(decoded, outlines.is_human_readable)),
        }
    }

    /// Returns whether `mark` is known to be this release's. If not, [`verify`](Self::verify) decides.
    #[inline]
    pub(super) fn knows(&self, mark: &str) -> bool {
        let Some(outlines) = &self.outlines else { return *mark == *self.digits };
        let Ok(mark @ 1..) = u64::from_str_radix(mark, 16) else { return false };
        outlines.set_of(mark).iter().any(|place| place.load(Relaxed) == mark)
    }

    /// Returns whether this release would have given the value the same mark.
    pub(super) fn verify(&self, mark: &str, decoded: &V) -> bool {
        let own = self.mark_of(decoded);
        if u64::from_str_radix(mark, 16) != Ok(own) {
            return false;
        }
        if let Some(outlines) = &self.outlines {
            outlines.remember(own);
        }
        true
    }
}

impl<V> Outlines<V> {
    #[inline]
    fn set_of(&self, mark: u64) -> &[AtomicU64; VERIFIED_WAYS] {
        &self.verified[mark as usize % VERIFIED_SETS]
    }

    fn remember(&self, mark: u64) {
        let set = self.set_of(mark);
        let free = set.iter().find(|place| [0, mark].contains(&place.load(Relaxed)));
        let replaced = &set[(mark >> 32) as usize % VERIFIED_WAYS];
        free.unwrap_or(replaced).store(mark, Relaxed);
    }
}

impl<V> fmt::Debug for Shape<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Shape").field(&self.digits).finish()
    }
}

/// Adds `part` to a checksum, so that the order of the parts matters.
fn mix(checksum: u64, part: u64) -> u64 {
    // An odd multiplier loses no information. This one is 2^64 divided by the golden ratio.
    (checksum.rotate_left(29) ^ part).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
