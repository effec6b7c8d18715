//! The *shape* of a typed group's value: a checksum of the type for which the value was encoded.
//!
//! It follows the media type as a parameter, so it passes through every link, journal and snapshot. Only nodes need it,
//! so [`Value::content_type`] leaves it out.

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
        let marked = format!("{media_type}{SHAPE_MARK}{shape:0SHAPE_DIGITS$x}");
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
    let shaped = without_older_suffix(shaped);
    let (rest, shape) = shaped.split_at_checked(shaped.len().checked_sub(SHAPE_DIGITS)?)?;
    Some((rest.strip_suffix(SHAPE_MARK)?, shape))
}

/// Removes the copy of the schema version that follows the shape in the values of 0.2.0, also in its stored files.
#[inline]
fn without_older_suffix(shaped: &str) -> &str {
    let digits = shaped.bytes().rev().take_while(u8::is_ascii_digit).count();
    shaped[..shaped.len() - digits].strip_suffix(";larder-schema=").unwrap_or(shaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_of_0_2_0_has_its_media_type_and_its_shape() {
        let marked = "application/json; larder-schema=12;larder-shape=8e6d66c3363058b9;larder-schema=12";
        let value = Value::from("{}").with_content_type(marked);
        assert_eq!(value.content_type(), Some("application/json; larder-schema=12"));
        assert_eq!(value.shape(), Some("8e6d66c3363058b9"));
    }
}
