//! The [`Value`] type that the cache stores.

use std::{fmt, sync::Arc};

use bytes::Bytes;

use crate::{
    Reuse,
    store::{Entry, Tags},
};

/// A cached value: bytes plus metadata from the origin or writer. Cheap to clone, and the bytes reach the socket
/// without being copied.
///
/// # Examples
///
/// ```
/// use larder_core::Value;
///
/// let value = Value::from("{}").with_content_type("application/json");
/// assert_eq!(&value[..], b"{}");
/// assert_eq!(value.content_type(), Some("application/json"));
/// ```
#[derive(Clone)]
pub struct Value(ValueRepr);

/// The storage behind a [`Value`].
#[derive(Clone)]
enum ValueRepr {
    /// The buffer that the value was created from.
    Bytes { bytes: Bytes, metadata: Option<Arc<ValueMetadata>> },
    /// An entry shared with the in-memory store.
    Entry(Entry),
}

/// A value's optional metadata. Most values have none.
#[derive(Clone, Default)]
pub(crate) struct ValueMetadata {
    content_type: Option<Box<str>>,
    validator: Option<Box<str>>,
    /// `None` if the origin gave no caching directives.
    reuse: Option<Box<Reuse>>,
    tags: Tags,
}

impl ValueMetadata {
    /// Returns whether any field other than the tags is set.
    pub(crate) fn has_more_than_tags(&self) -> bool {
        self.content_type.is_some() || self.validator.is_some() || self.reuse.is_some()
    }

    /// Returns the origin's caching directives.
    pub(crate) fn reuse(&self) -> Reuse {
        self.reuse.as_deref().copied().unwrap_or_default()
    }

    /// Returns the memory used by the metadata, in bytes.
    pub(crate) fn cost(&self) -> usize {
        let text_len = |text: &Option<Box<str>>| text.as_ref().map_or(0, |text| text.len());
        let reuse = self.reuse.as_ref().map_or(0, |_| size_of::<Reuse>());
        // The 16 bytes are the `Arc`'s two reference counts.
        size_of::<Self>() + 16 + text_len(&self.content_type) + text_len(&self.validator) + reuse
    }
}

impl Value {
    /// Creates a value without metadata.
    pub fn new(bytes: impl Into<Bytes>) -> Self {
        Self(ValueRepr::Bytes { bytes: bytes.into(), metadata: None })
    }

    /// Creates a value that shares its bytes with a store entry.
    pub(crate) const fn from_entry(entry: Entry) -> Self {
        Self(ValueRepr::Entry(entry))
    }

    /// Sets the media type (RFC 9110, section 8.3).
    #[must_use]
    pub fn with_content_type(self, content_type: impl Into<Box<str>>) -> Self {
        self.with_metadata(|metadata| metadata.content_type = Some(content_type.into()))
    }

    /// Sets the origin's validator, such as an HTTP `ETag`. A later load passes it back, so that the origin can report
    /// the value as unchanged.
    #[must_use]
    pub fn with_validator(self, validator: impl Into<Box<str>>) -> Self {
        self.with_metadata(|metadata| metadata.validator = Some(validator.into()))
    }

    /// Sets the origin's caching directives.
    #[must_use]
    pub fn with_reuse(self, reuse: Reuse) -> Self {
        if reuse == self.reuse() {
            return self;
        }
        let reuse = (reuse != Reuse::default()).then(|| Box::new(reuse));
        self.with_metadata(|metadata| metadata.reuse = reuse)
    }

    /// Sets the tags by which the value can be invalidated together with others.
    #[must_use]
    pub fn with_tags(self, tags: Tags) -> Self {
        if tags.is_empty() && self.tags().is_empty() {
            return self;
        }
        self.with_metadata(|metadata| metadata.tags = tags)
    }

    fn with_metadata(self, change: impl FnOnce(&mut ValueMetadata)) -> Self {
        let (mut metadata, tags) = (self.metadata().cloned(), self.tags());
        let fields = Arc::make_mut(metadata.get_or_insert_default());
        fields.tags = tags;
        change(fields);
        Self(ValueRepr::Bytes { bytes: self.into_bytes(), metadata })
    }

    pub(crate) fn metadata(&self) -> Option<&Arc<ValueMetadata>> {
        match &self.0 {
            ValueRepr::Bytes { metadata, .. } => metadata.as_ref(),
            ValueRepr::Entry(entry) => entry.value_metadata(),
        }
    }

    /// Returns the media type, if the origin or writer set one.
    #[must_use]
    pub fn content_type(&self) -> Option<&str> {
        self.metadata()?.content_type.as_deref()
    }

    /// Returns the value's tags.
    #[must_use]
    pub fn tags(&self) -> Tags {
        match &self.0 {
            ValueRepr::Bytes { metadata, .. } => metadata.as_ref().map_or(Tags::NONE, |metadata| metadata.tags),
            ValueRepr::Entry(entry) => entry.tags().copied().unwrap_or_default(),
        }
    }

    /// Returns the origin's validator, if it set one.
    #[must_use]
    pub fn validator(&self) -> Option<&str> {
        self.metadata()?.validator.as_deref()
    }

    /// Returns the origin's caching directives.
    #[must_use]
    pub fn reuse(&self) -> Reuse {
        self.metadata().map(|metadata| metadata.reuse()).unwrap_or_default()
    }

    /// Returns the bytes without copying them.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        self.clone().into_bytes()
    }

    /// Converts the value into its bytes without copying them.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        match self.0 {
            ValueRepr::Bytes { bytes, .. } => bytes,
            ValueRepr::Entry(_) => Bytes::from_owner(self),
        }
    }

    /// Returns the memory used by the value's metadata, in bytes. It counts towards the store's capacity.
    #[must_use]
    pub fn overhead(&self) -> usize {
        self.metadata().map_or(0, |metadata| metadata.cost())
    }
}

impl std::ops::Deref for Value {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match &self.0 {
            ValueRepr::Bytes { bytes, .. } => bytes,
            ValueRepr::Entry(entry) => entry.value(),
        }
    }
}

/// Equality ignores caching directives, just as it ignores the TTL.
impl PartialEq for Value {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
            && self.content_type() == other.content_type()
            && self.validator() == other.validator()
            && self.tags() == other.tags()
    }
}

impl Eq for Value {}

impl AsRef<[u8]> for Value {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

macro_rules! value_from {
    ($($from:ty),*) => {$(
        impl From<$from> for Value {
            fn from(bytes: $from) -> Self {
                Self::new(bytes)
            }
        }
    )*};
}
value_from!(Bytes, Vec<u8>, String, &'static str, &'static [u8]);

/// Shows only the length, because values may be secret.
impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Value({} bytes)", self.len())
    }
}
