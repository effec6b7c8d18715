//! [`ValueCodec`]: encodes a typed group's values and derives their tags, TTL, schema version and shape. Loads, fills
//! and puts all pass through it, so no value lacks that metadata.

use std::time::Duration;

use larder_core::{Error, ErrorKind, Excerpt, UpdateError, Value, store::TagList};

use super::{Encoding, Shape, json_completion, json_loss::has_added_field};

/// The media type's last parameter, which holds the schema version unless that is 0.
const SCHEMA_PARAMETER: &str = "larder-schema=";

/// How long a caller should wait for a deploy to get further.
const OTHER_RELEASE_RETRY: Duration = Duration::from_secs(1);

const DEPLOY_ADVICE: &str = "try again after the deploy";

/// Computes a value's tags, or returns `None` if it has too many.
pub(super) type TagsOf<V> = Box<dyn Fn(&V) -> Option<TagList> + Send + Sync>;

/// Computes a value's ttl from it and its key's bytes.
pub(super) type TtlOf<V> = Box<dyn Fn(&[u8], &V) -> Option<Duration> + Send + Sync>;

pub(super) struct ValueCodec<V> {
    pub(super) encoding: Box<dyn Encoding<V>>,
    pub(super) tags_of: Option<TagsOf<V>>,
    pub(super) ttl_of: Option<TtlOf<V>>,
    pub(super) schema_version: u32,
    /// `None` without a loader, because a value of another shape is then the only copy.
    pub(super) shape: Option<Shape<V>>,
}

/// A JSON value that a release with another shape has written.
pub(super) struct IncompleteWrite {
    written: Value,
    /// The same value as this release encodes it.
    again: Value,
}

impl<V: 'static> ValueCodec<V> {
    /// Encodes a loaded value, and returns it with its own ttl.
    pub(super) fn encode_loaded(
        &self,
        key: &[u8],
        value: Option<V>,
    ) -> Result<(Option<Value>, Option<Duration>), Error> {
        let Some(value) = value else { return Ok((None, None)) };
        // The fault lies with the loader, and not with the caller's request.
        let (encoded, _) = self.encode(&value).map_err(|error| Error::origin(error.message()).about_one_key())?;
        Ok((Some(encoded), self.ttl(key, &value)))
    }

    /// Encodes a value for a put, unless it would not come back whole.
    pub(super) fn encode_put(&self, value: &V) -> Result<Value, Error> {
        let (encoded, decoded) = self.encode(value)?;
        match decoded.and_then(|decoded| self.encoding.lost_in_decoding(&encoded, &decoded)) {
            None => Ok(encoded),
            Some(part) => Err(invalid(format!("{} would not be read back as it was put", Excerpt(part)))),
        }
    }

    /// Like [`encode_put`](Self::encode_put), for a value that a writer will decode and store in the origin.
    pub(super) fn encode_for_writer(&self, value: &V) -> Result<Value, Error> {
        let encoded = self.encode_put(value)?;
        match self.encoding.lost_in_encoding(value, &encoded) {
            None => Ok(encoded.marked_as_typed()),
            Some(field) => Err(unwritten_field_error(&field)),
        }
    }

    pub(super) fn ttl(&self, key: &[u8], value: &V) -> Option<Duration> {
        self.ttl_of.as_ref()?(key, value)
    }

    /// Returns the encoded value, and what a get would make of it if that needs checking.
    fn encode(&self, value: &V) -> Result<(Value, Option<V>), Error> {
        let encoded = self.encoding.encode(value);
        let mut encoded = encoded.map_err(|error| invalid(format!("the value can't be encoded: {error}")))?;
        let needs_decoded = self.encoding.needs_read_back() || self.shape.as_ref().is_some_and(Shape::depends_on_value);
        let decoded = needs_decoded.then(|| self.encoding.decode(&encoded)).transpose();
        let decoded = decoded.map_err(|error| invalid(format!("the value could not be read back: {error}")))?;
        if self.schema_version != 0 {
            let media_type = encoded.content_type().unwrap_or("application/octet-stream");
            let versioned = format!("{media_type}; {SCHEMA_PARAMETER}{}", self.schema_version);
            encoded = encoded.with_content_type(versioned);
        }
        if let Some(shape) = &self.shape {
            encoded = encoded.with_shape(shape.mark_of(decoded.as_ref().unwrap_or(value)));
        }
        if let Some(tags_of) = &self.tags_of {
            let tags =
                tags_of(value).ok_or_else(|| invalid(format!("the value has more than {} tags", TagList::LEN_MAX)))?;
            encoded = encoded.with_tag_list(tags);
        }
        Ok((encoded, decoded))
    }

    #[inline]
    pub(super) fn decode(&self, value: &Value) -> Result<V, Error> {
        match self.unknown_mark(value) {
            None => self.decode_any_shape(value),
            Some(_) => self.decode_and_verify(value),
        }
    }

    #[cold]
    fn decode_and_verify(&self, value: &Value) -> Result<V, Error> {
        let decoded = self.decode_any_shape(value)?;
        if self.has_other_shape(value, &decoded) {
            return Err(Error::origin("the value was written for another shape of the group's type: invalidate it"));
        }
        Ok(decoded)
    }

    /// Returns the value's shape, unless it has none or it is known to be this release's.
    #[inline]
    fn unknown_mark<'a>(&self, value: &'a Value) -> Option<&'a str> {
        let shape = self.shape.as_ref()?;
        value.shape().filter(|mark| !shape.knows(mark))
    }

    pub(super) fn has_other_shape(&self, value: &Value, decoded: &V) -> bool {
        self.shape.as_ref().zip(self.unknown_mark(value)).is_some_and(|(shape, mark)| !shape.verify(mark, decoded))
    }

    #[inline]
    fn decode_any_shape(&self, value: &Value) -> Result<V, Error> {
        if !self.has_own_version(value) {
            return Err(self.other_version_error(value));
        }
        self.encoding.decode(value).map_err(|error| {
            Error::origin(format!(
                "the value is not of the group's type ({error}): invalidate it, or raise the schema version"
            ))
        })
    }

    #[inline]
    pub(super) fn has_own_version(&self, value: &Value) -> bool {
        schema_version_of(value) == self.schema_version
    }

    pub(super) fn can_decode(&self, value: &Value) -> bool {
        self.decode(value).is_ok()
    }

    /// Decodes a value that will be written again, and so must lose nothing. `advice` ends the error's message.
    pub(super) fn decode_whole(&self, value: &Value, advice: &str) -> Result<V, Error> {
        let problem = match self.decode_any_shape(value) {
            Ok(decoded) => match self.encoding.lost_in_decoding(value, &decoded) {
                None => return Ok(decoded),
                Some(part) => format!("lose {}", Excerpt(part)),
            },
            Err(_) if !self.has_own_version(value) => format!("misread schema version {}", schema_version_of(value)),
            Err(_) => "fail to decode the value".to_owned(),
        };
        Err(other_release_error(&problem, advice))
    }

    /// Returns whether this release could have loaded `value` itself. A value without a shape shows that it could not
    /// if decoding adds a field, for which the origin may have more than the default.
    pub(super) fn is_own(&self, value: &Value) -> bool {
        let decoded = self.decode_whole(value, "").ok().filter(|decoded| !self.has_other_shape(value, decoded));
        let again = decoded.and_then(|decoded| self.encoding.encode(&decoded).ok());
        again.is_some_and(|again| again[..] == value[..] || !has_added_field(value, &again))
    }

    /// Prepares to give a write of another shape the fields that it lacks. Only JSON names its fields, so this fails
    /// for other encodings.
    pub(super) fn begin_completion(&self, written: &Value) -> Result<IncompleteWrite, Error> {
        let misread = || other_release_error("misread a value of another shape", DEPLOY_ADVICE);
        if !written.content_type().is_some_and(|media_type| media_type.starts_with("application/json")) {
            return Err(misread());
        }
        let again = self.encoding.encode(&self.decode_any_shape(written)?).map_err(|_| misread())?;
        Ok(IncompleteWrite { written: written.clone(), again })
    }

    /// Returns the write in this release's shape. The fields that its release does not know come from `stored`, which
    /// is what the origin holds.
    pub(super) fn complete(&self, write: &IncompleteWrite, stored: Option<&Value>) -> Result<Value, Error> {
        let parse = |value: &Value| {
            let document = serde_json::from_slice::<serde_json::Value>(value);
            document.map_err(|error| other_release_error(&format!("fail to parse the value ({error})"), DEPLOY_ADVICE))
        };
        let mut completed = write.written.clone();
        if let Some(stored) = stored {
            let written = parse(&write.written)?;
            let mut document = written.clone();
            json_completion::complete(&mut document, &parse(&write.again)?, &parse(stored)?)
                .map_err(|part| other_release_error(&format!("overwrite {}", Excerpt(part)), DEPLOY_ADVICE))?;
            // Parsing rounds a number beyond 64 bits, so keep the bytes if possible.
            if document != written {
                let media_type = completed.content_type().unwrap_or_default();
                completed = Value::from(document.to_string()).with_content_type(media_type);
            }
        }
        let decoded = self.decode_any_shape(&completed);
        let decoded = decoded.map_err(|_| other_release_error("fail to complete the value", DEPLOY_ADVICE))?;
        let (completed, _) = self.encode(&decoded)?;
        Ok(completed)
    }

    /// Decodes a value for the writer. What another release's typed caller wrote waits for a node that understands it.
    pub(super) fn decode_written(&self, value: &Value) -> Result<V, UpdateError> {
        if value.is_typed() {
            return self.decode_whole(value, DEPLOY_ADVICE).map_err(UpdateError::premature);
        }
        if !self.has_own_version(value) {
            // During a deploy, the client may be right and this node outdated.
            return Err(UpdateError::Refused(self.other_version_error(value).into()));
        }
        let decoded = self.encoding.decode(value);
        decoded.map_err(|error| malformed_write_error(&format!("the value is not of the group's type: {error}")))
    }

    #[cold]
    fn other_version_error(&self, value: &Value) -> Error {
        let (theirs, own) = (schema_version_of(value), self.schema_version);
        Error::origin(format!(
            "the value has schema version {theirs} and this node has {own}: HTTP clients end the content type with \
             \"; {SCHEMA_PARAMETER}{own}\""
        ))
    }
}

fn other_release_error(problem: &str, advice: &str) -> Error {
    let message = format!("a node's release would {problem}: nothing was written, {advice}");
    Error::new(ErrorKind::OwnerUnreachable, message).with_retry_after(OTHER_RELEASE_RETRY)
}

/// Refuses a write for the client's mistake, so that it is not reported as a failure of the origin.
pub(super) fn malformed_write_error(message: &str) -> UpdateError {
    UpdateError::Refused(Error::new(ErrorKind::Invalid, message).into())
}

fn unwritten_field_error(field: &str) -> Error {
    invalid(format!(
        "the field {field:?} is not serialized, so the writer would get its default: remove `skip_serializing`, or \
         if the writer ignores the field, use a `skip_serializing_if` that is always true"
    ))
}

#[inline]
fn schema_version_of(value: &Value) -> u32 {
    let media_type = value.content_type().unwrap_or_default();
    let digits = media_type.bytes().rev().take_while(u8::is_ascii_digit).count();
    let (rest, number) = media_type.split_at(media_type.len() - digits);
    if digits > 0 && rest.ends_with(SCHEMA_PARAMETER) { number.parse().unwrap_or(u32::MAX) } else { 0 }
}

fn invalid(message: String) -> Error {
    Error::new(ErrorKind::Invalid, message).about_one_key()
}
