//! The *shape* of a typed group's value: a checksum of the type for which the value was encoded.
//!
//! It follows the media type as a parameter, so it passes through every link, journal and snapshot, also those of a
//! release that knows no shapes. Only nodes need it, so [`Value::content_type`] leaves it out.

use super::{TYPED_MARK, Value};

/// Precedes the shape's hexadecimal digits.
const SHAPE_MARK: &str = ";larder-shape=";

const SHAPE_DIGITS: usize = 16;

#[doc(hidden)]
impl Value {
    /// Returns the value with this shape.
    #[must_use]
    pub fn with_shape(self, shape: u64) -> Value {
        let media_type = self.content_type().unwrap_or("application/octet-stream");
        let version = previous_release::repeated_version(media_type);
        let marked = format!("{media_type}{SHAPE_MARK}{shape:0SHAPE_DIGITS$x}{version}");
        self.with_content_type(marked)
    }

    /// Returns the value's shape as 16 lowercase hexadecimal digits, which a hit can compare without parsing them.
    #[inline]
    #[must_use]
    pub fn shape(&self) -> Option<&str> {
        split_shape(self.shaped_content_type()?).map(|(_, shape)| shape)
    }

    /// Returns the media type with the shape, as a cached value must carry it to another node.
    #[inline]
    #[must_use]
    pub fn shaped_content_type(&self) -> Option<&str> {
        let marked = self.marked_content_type()?;
        Some(marked.strip_suffix(TYPED_MARK).unwrap_or(marked))
    }
}

/// Returns the media type and the shape, if there is one. It looks only at the end, because every hit calls it.
#[inline]
pub(super) fn split_shape(shaped: &str) -> Option<(&str, &str)> {
    if shaped.len() < SHAPE_MARK.len() + SHAPE_DIGITS {
        return None;
    }
    let shaped = previous_release::without_repeated_version(shaped);
    let (rest, shape) = shaped.split_at_checked(shaped.len().checked_sub(SHAPE_DIGITS)?)?;
    Some((rest.strip_suffix(SHAPE_MARK)?, shape))
}

/// Larder 0.1.1 finds a schema version only at the very end of a media type, so the shape is followed by a copy.
mod previous_release {
    const VERSION_MARK: &str = ";larder-schema=";

    pub(super) fn repeated_version(media_type: &str) -> String {
        let version = media_type.rsplit_once("; larder-schema=");
        version.map(|(_, version)| [VERSION_MARK, version].concat()).unwrap_or_default()
    }

    #[inline]
    pub(super) fn without_repeated_version(shaped: &str) -> &str {
        let digits = shaped.bytes().rev().take_while(u8::is_ascii_digit).count();
        shaped[..shaped.len() - digits].strip_suffix(VERSION_MARK).unwrap_or(shaped)
    }
}
