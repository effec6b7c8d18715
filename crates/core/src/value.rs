//! [`Value`]: what is cached.

use std::{fmt, sync::Arc};

use bytes::Bytes;

use crate::{
    Reuse,
    store::{Entry, Tags},
};

/// A value: bytes, and what its origin or writer said about them. Cheap to clone; the bytes are never copied on their
/// way to a socket.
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

/// Where the bytes are.
#[derive(Clone)]
enum ValueRepr {
    /// As whoever made the value gave them.
    Bytes { bytes: Bytes, metadata: Option<Arc<ValueMetadata>> },
    /// In a store's entry, shared with it.
    Entry(Entry),
}

/// What is known of a value beside its bytes; most values have none of it.
#[derive(Clone, Default)]
pub(crate) struct ValueMetadata {
    content_type: Option<Box<str>>,
    validator: Option<Box<str>>,
    /// `None` if the origin allows nothing of its own.
    reuse: Option<Box<Reuse>>,
    tags: Tags,
}

impl ValueMetadata {
    /// Whether there is more to it than tags.
    pub(crate) fn has_more_than_tags(&self) -> bool {
        self.content_type.is_some() || self.validator.is_some() || self.reuse.is_some()
    }

    /// What the origin allows beside the ttl.
    pub(crate) fn reuse(&self) -> Reuse {
        self.reuse.as_deref().copied().unwrap_or_default()
    }

    /// What it takes in memory, in bytes.
    pub(crate) fn cost(&self) -> usize {
        let text_len = |text: &Option<Box<str>>| text.as_ref().map_or(0, |text| text.len());
        let reuse = self.reuse.as_ref().map_or(0, |_| size_of::<Reuse>());
        // The allocation holds two counters before the struct.
        size_of::<Self>() + 16 + text_len(&self.content_type) + text_len(&self.validator) + reuse
    }
}

impl Value {
    /// A value of these bytes.
    pub fn new(bytes: impl Into<Bytes>) -> Self {
        Self(ValueRepr::Bytes { bytes: bytes.into(), metadata: None })
    }

    /// The value of an entry, shared with the store.
    pub(crate) const fn from_entry(entry: Entry) -> Self {
        Self(ValueRepr::Entry(entry))
    }

    /// The same value with a media type (RFC 9110, section 8.3).
    #[must_use]
    pub fn with_content_type(self, content_type: impl Into<Box<str>>) -> Self {
        self.with_metadata(|metadata| metadata.content_type = Some(content_type.into()))
    }

    /// The same value with its origin's validator, such as an HTTP `ETag`: a later load hands it back to the origin,
    /// which may then say that nothing changed.
    #[must_use]
    pub fn with_validator(self, validator: impl Into<Box<str>>) -> Self {
        self.with_metadata(|metadata| metadata.validator = Some(validator.into()))
    }

    /// The same value with what its origin allows of it beside the ttl.
    #[must_use]
    pub fn with_reuse(self, reuse: Reuse) -> Self {
        if reuse == self.reuse() {
            return self;
        }
        let reuse = (reuse != Reuse::default()).then(|| Box::new(reuse));
        self.with_metadata(|metadata| metadata.reuse = reuse)
    }

    /// The same value with tags, by which it can be invalidated together with others.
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

    /// The media type, if the origin or the writer gave one.
    #[must_use]
    pub fn content_type(&self) -> Option<&str> {
        self.metadata()?.content_type.as_deref()
    }

    /// Its tags.
    #[must_use]
    pub fn tags(&self) -> Tags {
        match &self.0 {
            ValueRepr::Bytes { metadata, .. } => metadata.as_ref().map_or(Tags::NONE, |metadata| metadata.tags),
            ValueRepr::Entry(entry) => entry.tags().copied().unwrap_or_default(),
        }
    }

    /// The origin's validator, if it gave one.
    #[must_use]
    pub fn validator(&self) -> Option<&str> {
        self.metadata()?.validator.as_deref()
    }

    /// What the origin allows of it beside the ttl.
    #[must_use]
    pub fn reuse(&self) -> Reuse {
        self.metadata().map(|metadata| metadata.reuse()).unwrap_or_default()
    }

    /// The bytes, shared and not copied.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        self.clone().into_bytes()
    }

    /// The bytes, shared and not copied.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        match self.0 {
            ValueRepr::Bytes { bytes, .. } => bytes,
            ValueRepr::Entry(_) => Bytes::from_owner(self),
        }
    }

    /// What the value costs in memory beside its bytes, in bytes; the store counts it.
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

/// What the origin allows of them makes no difference between values, as little as a ttl does.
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

/// Values may be secrets: only the length is shown.
impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Value({} bytes)", self.len())
    }
}
