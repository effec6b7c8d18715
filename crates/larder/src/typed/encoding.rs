//! [`Encoding`]: how a value of the program's own type becomes bytes, and back.

use larder_core::{
    Error, ErrorKind, LoadError, Value,
    store::{TAGS_MAX, Tags},
};
use serde::{Serialize, de::DeserializeOwned};

/// Converts the values of a [`GroupOf`](crate::GroupOf) to and from bytes. Every node must use the same encoding for a
/// group.
///
/// ```
/// use larder::{Encoding, LoadError, Value};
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
}

/// JSON, the default [`Encoding`]. Any language can read it, and it tolerates added fields during a rolling upgrade.
#[derive(Clone, Copy, Default, Debug)]
pub struct Json;

impl<V: Serialize + DeserializeOwned> Encoding<V> for Json {
    fn encode(&self, value: &V) -> Result<Value, LoadError> {
        Ok(encode_json(value)?)
    }

    fn decode(&self, value: &Value) -> Result<V, LoadError> {
        Ok(serde_json::from_slice(value)?)
    }
}

pub(super) fn encode_json<V: Serialize>(value: &V) -> serde_json::Result<Value> {
    Ok(Value::new(serde_json::to_vec(value)?).with_content_type("application/json"))
}

/// A compact binary [`Encoding`] that decodes faster than JSON (feature `postcard`). It stores no field names, so give
/// the group a new name when the type changes.
#[cfg(feature = "postcard")]
#[derive(Clone, Copy, Default, Debug)]
pub struct Postcard;

#[cfg(feature = "postcard")]
impl<V: Serialize + DeserializeOwned> Encoding<V> for Postcard {
    fn encode(&self, value: &V) -> Result<Value, LoadError> {
        Ok(Value::new(postcard::to_stdvec(value)?))
    }

    fn decode(&self, value: &Value) -> Result<V, LoadError> {
        match postcard::take_from_bytes(value)? {
            (value, []) => Ok(value),
            (_, rest) => Err(format!("{} bytes are left over", rest.len()).into()),
        }
    }
}

/// Computes a value's tags, or returns `None` if it has too many.
pub(super) type TagsOf<V> = Box<dyn Fn(&V) -> Option<Tags> + Send + Sync>;

/// A group's encoding and tags. Loads, fills and puts all pass through it, so no value lacks its tags.
pub(super) struct ValueCodec<V> {
    pub(super) encoding: Box<dyn Encoding<V>>,
    pub(super) tags_of: Option<TagsOf<V>>,
}

impl<V: 'static> ValueCodec<V> {
    pub(super) fn encode(&self, value: &V) -> Result<Value, Error> {
        let invalid = |message: String| Error::new(ErrorKind::Invalid, message).about_one_key();
        let encoded = self.encoding.encode(value);
        let encoded = encoded.map_err(|error| invalid(format!("the value can't be encoded: {error}")))?;
        let Some(tags_of) = &self.tags_of else { return Ok(encoded) };
        let tags = tags_of(value).ok_or_else(|| invalid(format!("the value has more than {TAGS_MAX} tags")))?;
        Ok(encoded.with_tags(tags))
    }

    pub(super) fn encode_loaded(&self, value: Option<V>) -> Result<Option<Value>, LoadError> {
        Ok(value.map(|value| self.encode(&value)).transpose()?)
    }

    pub(super) fn decode(&self, value: &Value) -> Result<V, Error> {
        self.encoding.decode(value).map_err(|error| {
            Error::origin(format!(
                "the value is not of the group's type ({error}): invalidate it, or rename the group when its type changes"
            ))
        })
    }
}
