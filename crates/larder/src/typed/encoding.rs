//! [`Encoding`]: how a value of the program's own type becomes bytes, and back.

use larder_core::{LoadError, Value};
use serde::{Serialize, de::DeserializeOwned};

use super::{
    Shape,
    inspect::{Format, check},
    json_loss, unwritten,
};

/// Converts the values of a [`GroupOf`](crate::GroupOf) to and from bytes. Every node must use the same encoding for a
/// group.
///
/// ```
/// use larder::{LoadError, encoding::Encoding, untyped::Value};
///
/// struct Utf8;
///
/// impl Encoding<String> for Utf8 {
///     fn encode(&self, text: &String) -> Result<Value, LoadError> {
///         Ok(Value::from(text.clone()).with_content_type("text/plain; charset=utf-8"))
///     }
///
///     fn decode(&self, value: &Value) -> Result<String, LoadError> {
///         Ok(str::from_utf8(value)?.to_owned())
///     }
/// }
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder::Error> {
/// # let node = larder::Node::builder().start().await?;
/// let pages = node.typed_group::<String, String>("pages").encoding(Utf8).open()?;
/// # Ok(()) }
/// ```
pub trait Encoding<V>: Send + Sync + 'static {
    /// Converts a value to bytes. HTTP clients see the content type that it sets.
    ///
    /// # Errors
    ///
    /// Fails if the encoding can't represent the value.
    fn encode(&self, value: &V) -> Result<Value, LoadError>;

    /// Restores a value. [`Value::to_bytes`] shares the cache's memory, so a `V` can hold parts of it without a copy.
    ///
    /// # Errors
    ///
    /// Fails if the bytes are not a `V`.
    fn decode(&self, value: &Value) -> Result<V, LoadError>;

    /// Describes the structure of `V`. In a group with a loader, a value that was encoded for another shape counts as
    /// missing.
    ///
    /// The default knows only the size of `V`, which most new fields change, but not those behind a pointer or in a
    /// collection. So return [`Shape::from_serde`] for a serde format, or else [`Shape::from_description`].
    fn shape(&self) -> Shape<V> {
        Shape::from_description(&format!("{} bytes", size_of::<V>()))
    }

    /// Returns whether [`encode`](Self::encode) can succeed for a value that would not come back, as serde's attributes
    /// allow. The group then decodes each value before it stores it.
    fn needs_read_back(&self) -> bool {
        false
    }

    /// Names a part of `encoded` that `decoded` lacks, such as a field of a later release. The group then does not
    /// write `decoded` in its place. Implement this if [`decode`](Self::decode) skips what it does not know, as
    /// protobuf does.
    fn lost_in_decoding(&self, _encoded: &Value, _decoded: &V) -> Option<String> {
        None
    }

    /// Names a field of `value` that `encoded` lacks, whatever the field holds. A group with a writer refuses such a
    /// value, because the writer would get the field's default.
    fn lost_in_encoding(&self, _value: &V, _encoded: &Value) -> Option<String> {
        None
    }
}

/// JSON, the default [`Encoding`]. Any language can read it, and it tolerates added fields during a rolling upgrade.
///
/// It refuses NaN and the infinities. It can't tell `Some(None)` or `Some(())` from `None`, nor untagged variants of
/// the same shape from each other.
///
/// In the checks for lost fields, a field that is read but not written, such as an `alias`, counts as lost if it occurs
/// more than 64 times in a value, and that count times the value's size exceeds 16 MiB.
#[derive(Clone, Copy, Default, Debug)]
pub struct Json;

impl<V: Serialize + DeserializeOwned> Encoding<V> for Json {
    fn encode(&self, value: &V) -> Result<Value, LoadError> {
        check(value, Format::Json)?;
        Ok(Value::new(serde_json::to_vec(value)?).with_content_type("application/json"))
    }

    fn decode(&self, value: &Value) -> Result<V, LoadError> {
        Ok(serde_json::from_slice(value)?)
    }

    fn shape(&self) -> Shape<V> {
        Shape::from_serde(true)
    }

    fn needs_read_back(&self) -> bool {
        true
    }

    fn lost_in_decoding(&self, encoded: &Value, decoded: &V) -> Option<String> {
        json_loss::find(encoded, decoded)
    }

    fn lost_in_encoding(&self, value: &V, encoded: &Value) -> Option<String> {
        unwritten::find(value, encoded).map(Into::into)
    }
}

/// A compact binary [`Encoding`] that decodes faster than JSON (feature `postcard`). It stores no field names, so in
/// a group without a loader, raise the [schema version](crate::GroupOfBuilder::schema_version) whenever the type
/// changes.
///
/// It refuses what it could not read back: skipped and flattened fields, and enums with `tag` or `untagged`.
#[cfg(feature = "postcard")]
#[derive(Clone, Copy, Default, Debug)]
pub struct Postcard;

#[cfg(feature = "postcard")]
impl<V: Serialize + DeserializeOwned> Encoding<V> for Postcard {
    fn encode(&self, value: &V) -> Result<Value, LoadError> {
        check(value, Format::Positional)?;
        Ok(Value::new(postcard::to_vec(value)?))
    }

    fn decode(&self, value: &Value) -> Result<V, LoadError> {
        use postcard::DeserializerError::{UnsupportedDeserAny, UnsupportedDeserIdent, UnsupportedDeserIgnoredAny};

        match postcard::take_from_bytes(value) {
            Ok((value, [])) => Ok(value),
            Ok((_, rest)) => Err(format!("{} bytes are left over", rest.len()).into()),
            Err(UnsupportedDeserAny | UnsupportedDeserIdent | UnsupportedDeserIgnoredAny) => {
                Err("postcard can't read enums with `tag` or `untagged`, nor values of any type: use JSON".into())
            }
            Err(error) => Err(format!("the bytes are not postcard of this type: {error:?}").into()),
        }
    }

    fn shape(&self) -> Shape<V> {
        Shape::from_serde(false)
    }

    fn needs_read_back(&self) -> bool {
        true
    }
}
