//! [`GroupOfBuilder`], which configures and opens a [`GroupOf`].

use std::{future::ready, marker::PhantomData, sync::Arc, time::Duration};

use bytesize::ByteSize;
use futures_util::{FutureExt, future::BoxFuture};
use larder_core::{
    Change, Error, ErrorKind, GroupConfig, Key, LoadError, Loader, Store, Update, UpdateError, store::Tags,
};

use super::{
    Encoding, GroupKey, GroupOf, Json,
    decoded::{CloneFn, DECODED_MAX, DecodedValues},
    encoding::{TagsOf, ValueCodec},
    key::parse_exact,
};
use crate::{GroupBuilder, Node, loader_fn, store_fn};

type LoadFn<K, V> = Box<dyn Fn(K) -> BoxFuture<'static, Result<Option<V>, LoadError>> + Send + Sync>;
type WriteFn<K, V> = Box<dyn Fn(K, Option<V>) -> BoxFuture<'static, Result<(), LoadError>> + Send + Sync>;

/// Configures and opens a [`GroupOf`]. Every node of a cluster must open the group in the same way.
#[must_use = "a group does nothing until it is opened"]
pub struct GroupOfBuilder<'a, K, V, C = Json> {
    group: GroupBuilder<'a>,
    encoding: C,
    hooks: GroupHooks<K, V>,
}

/// The program's functions. They are wrapped when the group opens, because the encoding may be chosen after them.
struct GroupHooks<K, V> {
    load: Option<LoadFn<K, V>>,
    /// The writer, with its delay if it writes behind.
    write: Option<(WriteFn<K, V>, Option<Duration>)>,
    tags_of: Option<TagsOf<V>>,
    keep_decoded: Option<(usize, CloneFn<V>)>,
}

impl Node {
    /// Returns a builder for a group with keys of type `K` and values of type `V`. See [`GroupOf`] for an example.
    ///
    /// Give it a [loader](GroupOfBuilder::load), or fill it with [`GroupOf::get_with`] and [`GroupOf::put`].
    pub fn typed_group<K: GroupKey, V>(&self, name: impl Into<String>) -> GroupOfBuilder<'_, K, V> {
        let hooks = GroupHooks { load: None, write: None, tags_of: None, keep_decoded: None };
        GroupOfBuilder { group: self.plain_group(name), encoding: Json, hooks }
    }
}

impl<'a, K: GroupKey, V: Send + 'static, C> GroupOfBuilder<'a, K, V, C> {
    /// Loads missing keys with `load`, which runs on the key's owner. `Ok(None)` means "not found". An error's message
    /// is passed on to the callers that requested the key.
    pub fn load<F, E>(mut self, load: impl Fn(K) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Option<V>, E>> + Send + 'static,
        E: Into<LoadError>,
    {
        self.hooks.load = Some(Box::new(move |key| load(key).map(|loaded| loaded.map_err(Into::into)).boxed()));
        self
    }

    /// Derives up to 15 tags from each value that is loaded or put, for [`GroupOf::invalidate_tags`].
    pub fn tags<I>(mut self, tags_of: impl Fn(&V) -> I + Send + Sync + 'static) -> Self
    where
        I: IntoIterator<Item: AsRef<[u8]>>,
    {
        self.hooks.tags_of = Some(Box::new(move |value| Tags::from_names(tags_of(value))));
        self
    }

    /// Passes each put and delete to `write` before acknowledging it. The value is `None` for a delete. It runs on the
    /// key's owner, one change of a key at a time. The group also needs a [loader](Self::load).
    ///
    /// An error counts as an unknown outcome, so the key is reloaded. Return an [`UpdateError`] to say that the origin
    /// is unchanged.
    pub fn write_through<F, E>(self, write: impl Fn(K, Option<V>) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<LoadError>,
    {
        self.write_with(write, None)
    }

    /// Like [`write_through`](Self::write_through), but acknowledges from the journal and calls `write` after `delay`,
    /// as [`GroupBuilder::write_behind`] describes.
    pub fn write_behind<F, E>(self, write: impl Fn(K, Option<V>) -> F + Send + Sync + 'static, delay: Duration) -> Self
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<LoadError>,
    {
        self.write_with(write, Some(delay))
    }

    /// Sets how values are converted to bytes. The default is [`Json`].
    pub fn encoding<D: Encoding<V>>(self, encoding: D) -> GroupOfBuilder<'a, K, V, D> {
        GroupOfBuilder { group: self.group, encoding, hooks: self.hooks }
    }

    /// Keeps the decoded values of about `len` hot keys on this node, so that a hit clones a value instead of decoding
    /// it. With an [`Arc`] as `V`, a hit copies nothing. Freshness is not affected.
    ///
    /// These values do not count towards the [capacity](Self::capacity), and stay in memory until others replace them.
    pub fn keep_decoded(mut self, len: usize) -> Self
    where
        V: Clone,
    {
        self.hooks.keep_decoded = (len > 0).then_some((len, V::clone));
        self
    }

    /// Sets the memory budget on this node for keys, encoded values and bookkeeping. The default is 256 MiB.
    pub fn capacity(self, capacity: ByteSize) -> Self {
        self.with(|group| group.capacity(capacity))
    }

    /// Sets how long a value stays fresh, counted from the start of its load. By default, a value stays fresh until it
    /// is evicted or invalidated.
    pub fn ttl(self, ttl: Duration) -> Self {
        self.with(|group| group.ttl(ttl))
    }

    /// Sets how long a "not found" result is cached. The default is 5 s, and zero disables negative caching.
    pub fn negative_ttl(self, ttl: Duration) -> Self {
        self.with(|group| group.negative_ttl(ttl))
    }

    /// Sets how long an expired value may be served while the [loader](Self::load) reloads it (RFC 5861).
    pub fn stale_while_revalidate(self, window: Duration) -> Self {
        self.with(|group| group.stale_while_revalidate(window))
    }

    /// Sets how long an expired value may be served if the [loader](Self::load) fails (RFC 5861).
    pub fn stale_if_error(self, window: Duration) -> Self {
        self.with(|group| group.stale_if_error(window))
    }

    /// Sets the time limit for one load, by the loader or by [`GroupOf::get_with`]. The default is 10 s.
    pub fn hard_timeout(self, timeout: Duration) -> Self {
        self.with(|group| group.hard_timeout(timeout))
    }

    /// Changes any other setting.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder::Error> {
    /// # let node = larder::Node::builder().start().await?;
    /// let counts = node.typed_group::<String, u64>("counts").configure(|config| config.ttl_jitter = 0.0).open()?;
    /// # Ok(()) }
    /// ```
    pub fn configure(self, change: impl FnOnce(&mut GroupConfig)) -> Self {
        self.with(|group| group.configure(change))
    }

    /// Opens the group.
    ///
    /// # Errors
    ///
    /// As for [`GroupBuilder::open`].
    pub fn open(self) -> Result<GroupOf<K, V>, Error>
    where
        C: Encoding<V>,
    {
        let Self { mut group, encoding, hooks: GroupHooks { load, write, tags_of, keep_decoded } } = self;
        if keep_decoded.is_some_and(|(len, _)| len > DECODED_MAX) {
            return Err(Error::new(ErrorKind::Invalid, format!("keep_decoded must be at most {DECODED_MAX}")));
        }
        let codec = Arc::new(ValueCodec { encoding: Box::new(encoding), tags_of });
        if let Some(load) = load {
            group = group.loader(encoding_loader(load, codec.clone())).cache_aside();
        }
        group = match write {
            None => group,
            Some((write, None)) => group.write_through(decoding_store(write, codec.clone())),
            Some((write, Some(delay))) => group.write_behind(decoding_store(write, codec.clone()), delay),
        };
        let decoded = keep_decoded.map(|(len, clone)| Arc::new(DecodedValues::new(len, clone)));
        Ok(GroupOf { group: group.open()?, codec, decoded, key: PhantomData })
    }

    fn with(mut self, change: impl FnOnce(GroupBuilder<'a>) -> GroupBuilder<'a>) -> Self {
        self.group = change(self.group);
        self
    }

    fn write_with<F, E>(
        mut self,
        write: impl Fn(K, Option<V>) -> F + Send + Sync + 'static,
        delay: Option<Duration>,
    ) -> Self
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<LoadError>,
    {
        let write = move |key, value| write(key, value).map(|written| written.map_err(Into::into)).boxed();
        self.hooks.write = Some((Box::new(write), delay));
        self
    }
}

fn encoding_loader<K: GroupKey, V: Send + 'static>(load: LoadFn<K, V>, codec: Arc<ValueCodec<V>>) -> impl Loader {
    loader_fn(move |key: Key| {
        // An HTTP client can ask for any bytes. If they are not a `K`, no such key exists.
        let loading = parse_exact(key.as_bytes()).map_or_else(|| ready(Ok(None)).boxed(), &load);
        let codec = codec.clone();
        async move { codec.encode_loaded(loading.await?) }
    })
}

fn decoding_store<K: GroupKey, V: Send + 'static>(write: WriteFn<K, V>, codec: Arc<ValueCodec<V>>) -> impl Store {
    store_fn(move |update: Update| {
        let key = parse_exact(update.key.as_bytes());
        let key = key.ok_or_else(|| UpdateError::refused("the key is not of the group's type"));
        let value = match &update.change {
            Change::Put(value) => codec.decode(value).map(Some).map_err(|error| UpdateError::Refused(error.into())),
            Change::Delete => Ok(None),
        };
        let writing = key.and_then(|key| Ok(write(key, value?)));
        async move { writing?.await.map_err(|error| error.downcast().map_or_else(UpdateError::Unknown, |known| *known)) }
    })
}
