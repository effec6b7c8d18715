//! The [`Value`] type that the cache stores.

pub(crate) mod directives;
pub(crate) mod shape;
pub(super) mod tag;
mod tree_bytes;

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;

use self::{
    directives::Reuse,
    shape::split_shape,
    tag::{Tag, TagList, Tags},
    tree_bytes::TreeBytes,
};
use crate::store::{Entry, ItemTree};

/// Ends the media type of a typed caller's write. As a parameter, it passes through every link and journal format.
const TYPED_MARK: &str = ";larder=typed";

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
    /// The buffer that the value was created from. It is empty if the metadata holds a tree instead.
    Bytes { bytes: Bytes, metadata: Option<Arc<ValueMetadata>> },
    /// An entry shared with the in-memory store.
    Entry(Entry),
}

/// A value's optional metadata. Most values have none.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct ValueMetadata {
    content_type: Option<Box<str>>,
    validator: Option<Box<str>>,
    /// `None` if the origin gave no caching directives.
    reuse: Option<Box<Reuse>>,
    tags: Box<[Tag]>,
    max_age_seconds: Option<u32>,
    rare: Option<Box<RareMetadata>>,
}

/// The metadata that needs a setting or an unusual origin, and should cost other values nothing.
#[derive(Clone, Default, PartialEq)]
struct RareMetadata {
    header_lines: Box<[u8]>,
    expiry: Option<Duration>,
    tree: Option<Box<TreeBytes>>,
}

impl ValueMetadata {
    #[inline]
    pub(crate) fn tree(&self) -> Option<&ItemTree> {
        self.tree_bytes().map(TreeBytes::tree)
    }

    #[inline]
    fn tree_bytes(&self) -> Option<&TreeBytes> {
        self.rare.as_ref()?.tree.as_deref()
    }

    /// Returns a handle for a new entry. The bytes that a reader makes of a tree must not stay in the store.
    #[inline]
    pub(crate) fn share(self: &Arc<Self>) -> Arc<Self> {
        if self.tree().is_some() { Arc::new(Self::clone(self)) } else { self.clone() }
    }

    /// Returns whether the value is a collection, such as a Redis hash.
    pub(super) fn is_collection(&self) -> bool {
        self.content_type.as_ref().is_some_and(|media_type| media_type.starts_with("application/vnd.larder."))
    }

    pub(super) fn has_validator(&self) -> bool {
        self.validator.is_some()
    }

    pub(crate) fn tags(&self) -> &[Tag] {
        &self.tags
    }

    /// Returns the origin's caching directives.
    pub(crate) fn reuse(&self) -> Reuse {
        self.reuse.as_deref().copied().unwrap_or_default()
    }

    /// Returns the memory used by the metadata, in bytes.
    pub(crate) fn cost(&self) -> usize {
        let text_len = |text: &Option<Box<str>>| text.as_ref().map_or(0, |text| text.len());
        let reuse = self.reuse.as_ref().map_or(0, |_| size_of::<Reuse>());
        let rare = self.rare.as_ref().map_or(0, |rare| size_of::<RareMetadata>() + rare.header_lines.len());
        let texts = text_len(&self.content_type) + text_len(&self.validator);
        // The 16 bytes are the `Arc`'s two reference counts.
        size_of::<Self>() + 16 + texts + reuse + size_of_val(self.tags()) + rare
    }
}

impl Value {
    /// Creates a value without metadata.
    pub fn new(bytes: impl Into<Bytes>) -> Self {
        Self(ValueRepr::Bytes { bytes: bytes.into(), metadata: None })
    }

    /// Creates a value that shares its bytes with a store entry.
    #[inline]
    pub(crate) fn from_entry(entry: Entry) -> Self {
        Self(ValueRepr::Entry(if entry.has_bytes() { entry } else { entry.for_reader() }))
    }

    /// Returns the entry with which the value shares its bytes and its metadata.
    pub(super) fn entry(&self) -> Option<&Entry> {
        match &self.0 {
            ValueRepr::Bytes { .. } => None,
            ValueRepr::Entry(entry) => Some(entry),
        }
    }

    pub(super) fn of_metadata(metadata: Arc<ValueMetadata>) -> Self {
        Self(ValueRepr::Bytes { bytes: Bytes::new(), metadata: Some(metadata) })
    }

    /// Returns the number of bytes.
    #[inline]
    #[must_use]
    pub fn len(&self) -> usize {
        match self.plain_bytes().len() {
            0 => self.tree().map_or(0, ItemTree::encoded_len),
            len => len,
        }
    }

    /// Returns whether the value has no bytes.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the bytes, unless the value is a tree.
    #[inline]
    pub(crate) fn plain_bytes(&self) -> &[u8] {
        match &self.0 {
            ValueRepr::Bytes { bytes, .. } => bytes,
            ValueRepr::Entry(entry) => entry.value(),
        }
    }

    /// Returns the tree of a value that has one. Reading its bytes instead would encode the whole collection.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn tree(&self) -> Option<&ItemTree> {
        self.tree_bytes().map(TreeBytes::tree)
    }

    #[inline]
    fn tree_bytes(&self) -> Option<&TreeBytes> {
        if self.plain_bytes().is_empty() { self.metadata()?.tree_bytes() } else { None }
    }

    #[cold]
    fn encoded_tree(&self) -> &[u8] {
        self.tree_bytes().map_or(&[], TreeBytes::bytes)
    }

    /// Returns a value with the bytes of `tree` and the same metadata.
    #[doc(hidden)]
    #[must_use]
    pub fn with_tree(&self, tree: ItemTree) -> Self {
        self.with_bytes(Bytes::new()).with_rare_metadata(|rare| rare.tree = Some(Box::new(TreeBytes::new(tree))))
    }

    /// Sets the media type (RFC 9110, section 8.3).
    #[must_use]
    pub fn with_content_type(self, content_type: impl Into<Box<str>>) -> Self {
        self.with_metadata(|metadata| metadata.content_type = Some(content_type.into()))
    }

    pub(crate) fn with_optional_content_type(self, content_type: Option<Box<str>>) -> Self {
        self.with_metadata(|metadata| metadata.content_type = content_type)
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
        self.with_tag_list(TagList(tags.iter().collect()))
    }

    /// Like [`with_tags`](Self::with_tags), for up to [`TagList::LEN_MAX`] tags.
    #[must_use]
    pub fn with_tag_list(self, TagList(tags): TagList) -> Self {
        if tags.is_empty() && self.tags().is_empty() {
            return self;
        }
        self.with_metadata(|metadata| metadata.tags = tags)
    }

    /// Replaces the value's tags with all those of `other`.
    #[must_use]
    #[inline]
    pub fn with_tags_of(self, other: &Self) -> Self {
        if self.metadata().is_none() && other.metadata().is_none() {
            return self;
        }
        self.with_tag_list(TagList(other.tags().into()))
    }

    /// Sets the HTTP headers to serve with the value, as lines of the form `name: value\n`.
    #[must_use]
    pub fn with_header_lines(self, lines: &[u8]) -> Self {
        if lines == self.header_lines() {
            return self;
        }
        self.with_rare_metadata(|rare| rare.header_lines = lines.into())
    }

    /// Sets how long the value exists at its origin.
    ///
    /// A [`Loader`](crate::Loader) sets it to shorten the group's TTL and stale windows, counted from the start of the
    /// load. A [`Store`](crate::Store) finds in it what remains of a put's own TTL. Gets do not report it.
    #[must_use]
    pub fn with_expiry(self, expiry: Option<Duration>) -> Self {
        if expiry == self.expiry() {
            return self;
        }
        self.with_rare_metadata(|rare| rare.expiry = expiry)
    }

    /// Notes the lifetime that an HTTP origin gave the value, for a revalidation that does not repeat it.
    #[doc(hidden)]
    #[must_use]
    pub fn with_max_age_seconds(self, seconds: Option<u32>) -> Self {
        if seconds == self.max_age_seconds() {
            return self;
        }
        self.with_metadata(|metadata| metadata.max_age_seconds = seconds)
    }

    fn with_rare_metadata(self, change: impl FnOnce(&mut RareMetadata)) -> Self {
        self.with_metadata(|metadata| {
            change(metadata.rare.get_or_insert_default());
            metadata.rare.take_if(|rare| **rare == RareMetadata::default());
        })
    }

    fn with_metadata(self, change: impl FnOnce(&mut ValueMetadata)) -> Self {
        let (mut metadata, bytes) = match self.0 {
            ValueRepr::Bytes { bytes, metadata } => (metadata, bytes),
            ValueRepr::Entry(ref entry) if !entry.has_bytes() => (self.metadata().cloned(), Bytes::new()),
            ValueRepr::Entry(_) => (self.metadata().cloned(), Bytes::from_owner(self)),
        };
        change(Arc::make_mut(metadata.get_or_insert_default()));
        metadata.take_if(|metadata| **metadata == ValueMetadata::default());
        Self(ValueRepr::Bytes { bytes, metadata })
    }

    /// Returns a value with these bytes that shares this one's metadata, which saves two allocations.
    #[doc(hidden)]
    #[must_use]
    pub fn with_bytes(&self, bytes: Bytes) -> Self {
        let value = Self(ValueRepr::Bytes { bytes, metadata: self.metadata().cloned() });
        if value.tree().is_some() { value.with_rare_metadata(|rare| rare.tree = None) } else { value }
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
        let shaped = self.shaped_content_type()?;
        Some(split_shape(shaped).map_or(shaped, |(media_type, _)| media_type))
    }

    /// Marks the value as written by a typed caller, so that no writer may drop a part of it.
    #[doc(hidden)]
    #[must_use]
    pub fn marked_as_typed(self) -> Self {
        let marked = [self.shaped_content_type().unwrap_or("application/octet-stream"), TYPED_MARK].concat();
        self.with_content_type(marked)
    }

    /// Returns whether the value is [marked](Self::marked_as_typed).
    #[doc(hidden)]
    #[must_use]
    pub fn is_typed(&self) -> bool {
        self.marked_content_type().is_some_and(|marked| marked.ends_with(TYPED_MARK))
    }

    /// Returns the media type with the [mark](Self::marked_as_typed), as writes and journals must carry it.
    #[doc(hidden)]
    #[must_use]
    pub fn marked_content_type(&self) -> Option<&str> {
        self.metadata()?.content_type.as_deref()
    }

    /// Returns all of the value's tags. [`with_tags_of`](Self::with_tags_of) copies them to another value.
    #[must_use]
    pub fn tags(&self) -> &[Tag] {
        self.metadata().map_or(&[], |metadata| metadata.tags())
    }

    /// The same as [`tags`](Self::tags).
    #[must_use]
    pub fn tag_list(&self) -> &[Tag] {
        self.tags()
    }

    /// Returns the length of the bytes and the tags, by which batches and queues of values are limited.
    pub(crate) fn len_with_tags(&self) -> usize {
        self.len() + size_of_val(self.tags())
    }

    /// Returns the [HTTP headers](Self::with_header_lines) to serve with the value.
    #[must_use]
    pub fn header_lines(&self) -> &[u8] {
        self.metadata().and_then(|metadata| metadata.rare.as_ref()).map_or(&[], |rare| &rare.header_lines)
    }

    /// Returns the name and the value of each [header line](Self::header_lines).
    pub fn headers(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.header_lines().split(|byte| *byte == b'\n').filter_map(|line| {
            let (name, value) = line.split_at(line.iter().position(|byte| *byte == b':')?);
            Some((name, value[1..].trim_ascii()))
        })
    }

    /// Returns [how long the value exists](Self::with_expiry) at its origin, if that is limited.
    #[must_use]
    pub fn expiry(&self) -> Option<Duration> {
        self.metadata()?.rare.as_ref()?.expiry
    }

    #[doc(hidden)]
    #[must_use]
    pub fn max_age_seconds(&self) -> Option<u32> {
        self.metadata()?.max_age_seconds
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
            ValueRepr::Bytes { .. } if self.tree().is_some() => Bytes::from_owner(self),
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
        match self.plain_bytes() {
            [] => self.encoded_tree(),
            bytes => bytes,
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
            && self.header_lines() == other.header_lines()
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
