//! [`GroupOfBuilder`], which configures and opens a [`GroupOf`].

use std::{collections::HashMap, marker::PhantomData, sync::Arc, time::Duration};

use bytesize::ByteSize;
use futures_util::FutureExt;
use larder_core::{Error, ErrorKind, GroupConfig, LoadError, flight::Flights, store::TagList};

use super::{
    Encoding, GroupKey, GroupOf, Json, Shared,
    codec::{TagsOf, TtlOf, ValueCodec},
    decoded::{CloneFn, DECODED_MAX, DecodedValues},
    origin::{LoadFn, TypedLoader, WriteFn, decoding_store},
};
use crate::{Node, untyped::GroupBuilder};

/// Configures and opens a [`GroupOf`]. Every node of a cluster must open the group in the same way, apart from
/// [changes of the value's type](Self::schema_version).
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
    ttl_of: Option<TtlOf<V>>,
    schema_version: u32,
    keep_decoded: Option<(usize, CloneFn<V>)>,
}

impl Node {
    /// Returns a builder for a group with keys of type `K` and values of type `V`. See [`GroupOf`] for an example.
    ///
    /// Give it a [loader](GroupOfBuilder::load), or fill it with [`GroupOf::get_with`] and [`GroupOf::put`].
    pub fn typed_group<K: GroupKey, V>(&self, name: impl Into<String>) -> GroupOfBuilder<'_, K, V> {
        let hooks =
            GroupHooks { load: None, write: None, tags_of: None, ttl_of: None, schema_version: 0, keep_decoded: None };
        GroupOfBuilder { group: self.plain_group(name), encoding: Json, hooks }
    }
}

// The compiler quotes a parameter's line when a closure does not meet its bound, so those lines end with advice.
impl<'a, K: GroupKey, V: Send + 'static, C> GroupOfBuilder<'a, K, V, C> {
    /// Loads missing keys with `load`, which runs on the key's owner. `Ok(None)` means "not found". It may get other
    /// keys from the cache, but not its own. Its future can't borrow what the closure has captured, so pass it a pool or
    /// other state with [`load_with`](Self::load_with).
    ///
    /// An error's message is passed on to the callers that requested the key. Errors for several keys in a row count as
    /// an outage, and all loads back off. So wrap an error that says nothing about the origin's health, such as "the
    /// user is suspended", with [`Error::for_one_key`].
    ///
    /// Callers on all nodes see the error's causes with `{error:#}`. On the node that ran `load`, `source()` is its own
    /// error, which you can downcast unless an `anyhow::Error` hides it. HTTP and gRPC clients see only the message,
    /// and so do other nodes with the HTTP transport. If `load` panics, the waiting callers get an error.
    ///
    /// While `load` waits for another key, it does not count against `origin_concurrency`. A request that would wait
    /// for its own key fails at once, and a longer cycle times out. These protections do not apply in a task that it
    /// spawns. A loader whose state holds its own group keeps that group in memory.
    ///
    /// On the caller's node, `load` runs in the first caller's `tracing` span, and a background refresh in its own
    /// span, `larder.refresh`. Spans don't reach other nodes.
    pub fn load<F, E>(
        mut self,
        load: impl Fn(K) -> F + Send + Sync + 'static, // To pass it a pool or other state, use `load_with`.
    ) -> Self
    where
        F: Future<Output = Result<Option<V>, E>> + Send + 'static,
        E: Into<LoadError>,
    {
        self.hooks.load =
            Some(LoadFn::One(Box::new(move |key| load(key).map(|result| result.map_err(Into::into)).boxed())));
        self
    }

    /// Like [`load`](Self::load), and passes each call a clone of `state`, such as a connection pool.
    pub fn load_with<S, F, E>(self, state: S, load: impl Fn(S, K) -> F + Send + Sync + 'static) -> Self
    where
        S: Clone + Send + Sync + 'static,
        F: Future<Output = Result<Option<V>, E>> + Send + 'static,
        E: Into<LoadError>,
    {
        self.load(move |key| load(state.clone(), key))
    }

    /// Like [`load`](Self::load), in its place, for up to 500 keys at once: those of a [`GroupOf::get_many`] that one
    /// node owns, or those that it refreshes together. A key that the map lacks is "not found". A batch that fails is tried again in halves.
    ///
    /// Several bad keys can look like an outage, so wrap an error that concerns one key in [`Error::for_one_key`].
    ///
    /// If `load` gets an uncached key of its own group, the batch is loaded key by key. If it reaches such a key
    /// through another group or a spawned task, it may wait for its own batch and time out.
    pub fn load_many<F, E>(
        mut self,
        load: impl Fn(Vec<K>) -> F + Send + Sync + 'static, // To pass it a pool or other state, use `load_many_with`.
    ) -> Self
    where
        F: Future<Output = Result<HashMap<K, V>, E>> + Send + 'static,
        E: Into<LoadError>,
    {
        self.hooks.load =
            Some(LoadFn::Many(Box::new(move |keys| load(keys).map(|result| result.map_err(Into::into)).boxed())));
        self
    }

    /// Like [`load_many`](Self::load_many), and passes each call a clone of `state`.
    ///
    /// ```
    /// use std::{collections::HashMap, sync::Arc};
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder::Error> {
    /// # let node = larder::Node::builder().start().await?;
    /// let table = Arc::new(HashMap::from([(1, 100), (2, 250)]));
    /// let prices = node
    ///     .typed_group::<u32, u64>("prices")
    ///     .load_many_with(table, async |table, ids: Vec<_>| {
    ///         Ok::<_, std::io::Error>(ids.into_iter().filter_map(|id| Some((id, *table.get(&id)?))).collect())
    ///     })
    ///     .open()?;
    /// assert_eq!(prices.get(2).await?, Some(250));
    /// # Ok(()) }
    /// ```
    pub fn load_many_with<S, F, E>(self, state: S, load: impl Fn(S, Vec<K>) -> F + Send + Sync + 'static) -> Self
    where
        S: Clone + Send + Sync + 'static,
        F: Future<Output = Result<HashMap<K, V>, E>> + Send + 'static,
        E: Into<LoadError>,
    {
        self.load_many(move |keys| load(state.clone(), keys))
    }

    /// Marks the meaning of the values. Raise it when a value of the last release would be misread, as after a change
    /// of unit. The default is 0. A group with a loader notices a change of the type's fields by itself.
    ///
    /// No call returns a value of another version, and no writer gets one. Invalidations reach all versions.
    ///
    /// If the key's owner has another version or shape, the caller's node loads the value itself, and keeps
    /// it for up to 10 s or until the key changes. A strong group fails instead.
    pub fn schema_version(mut self, version: u32) -> Self {
        self.hooks.schema_version = version;
        self
    }

    /// Derives a ttl from each value that is loaded, filled or put. `None` leaves the group's [`ttl`](Self::ttl).
    /// The ttl of a loaded value is shortened at random, as the group's is.
    pub fn ttl_of(mut self, ttl_of: impl Fn(&K, &V) -> Option<Duration> + Send + Sync + 'static) -> Self {
        self.hooks.ttl_of = Some(Box::new(move |key, value| ttl_of(&K::parse_key(key)?, value)));
        self
    }

    /// Derives up to 1,024 tags from each value that is loaded or put, for [`GroupOf::invalidate_tags`].
    ///
    /// The tags can't borrow from the value, so write `|user| user.roles.clone()` in the place of `|user| &user.roles`.
    pub fn tags<I>(mut self, tags_of: impl Fn(&V) -> I + Send + Sync + 'static) -> Self
    where
        I: IntoIterator<Item: AsRef<[u8]>>,
    {
        self.hooks.tags_of = Some(Box::new(move |value| TagList::from_names(tags_of(value))));
        self
    }

    /// Passes each put and delete to `write` before acknowledging it. The value is `None` for a delete. It runs on the
    /// key's owner, one change of a key at a time. The group also needs a [loader](Self::load).
    ///
    /// If the database rejects the change, as for a violated constraint, return
    /// [`UpdateError::refused`](crate::UpdateError::refused), alone or inside your own error. Any other error counts as
    /// an unknown outcome: the key is not cached for [`hard_timeout`](Self::hard_timeout), because the change may still
    /// be applied.
    ///
    /// If the owner runs a release that would lose a part of the value, the put fails and may be retried. If the
    /// owner's type has more fields, it calls the loader first, so that they keep their data.
    ///
    /// `UpdateError::refused_by(error)` passes on your driver's error with its causes, which may quote a row. The log
    /// shows them, but HTTP clients see only the outermost message. Create an `UpdateError` with such a function,
    /// because `anyhow` can hide a variant that you construct around an error with a source, and the outcome then
    /// counts as unknown.
    ///
    /// With JSON, a put fails if a field has `skip_serializing`, because `write` would get its default. If `write`
    /// ignores the field, use a `skip_serializing_if` whose function always returns true. A hand-written `Serialize`
    /// must call `skip_field` for a field that it leaves out of a struct. Larder can't notice `#[serde(skip)]`. Nor can
    /// it notice `skip_serializing` in a tuple struct, in or beside a field with `flatten`, in an enum with `tag` or
    /// `untagged`, or in a type that is read by hand or through another type.
    pub fn write_through<F, E>(
        self,
        write: impl Fn(K, Option<V>) -> F + Send + Sync + 'static, // To pass it a pool, use `write_through_with`.
    ) -> Self
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<LoadError>,
    {
        self.writer(write, None)
    }

    /// Like [`write_through`](Self::write_through), and passes each call a clone of `state`.
    pub fn write_through_with<S, F, E>(
        self,
        state: S,
        write: impl Fn(S, K, Option<V>) -> F + Send + Sync + 'static,
    ) -> Self
    where
        S: Clone + Send + Sync + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<LoadError>,
    {
        self.write_through(move |key, value| write(state.clone(), key, value))
    }

    /// Like [`write_through`](Self::write_through), but acknowledges from the journal and calls `write` after `delay`,
    /// as [`GroupBuilder::write_behind`] describes. A value that the owner's release would not keep whole waits five
    /// minutes for another owner, and then becomes a dead letter.
    ///
    /// A change for which `write` returns [`UpdateError::refused`](crate::UpdateError::refused) becomes a dead letter
    /// too. After any other error, it is retried until it succeeds.
    pub fn write_behind<F, E>(
        self,
        write: impl Fn(K, Option<V>) -> F + Send + Sync + 'static, // To pass it a pool, use `write_behind_with`.
        delay: Duration,
    ) -> Self
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<LoadError>,
    {
        self.writer(write, Some(delay))
    }

    /// Like [`write_behind`](Self::write_behind), and passes each call a clone of `state`.
    pub fn write_behind_with<S, F, E>(
        self,
        state: S,
        write: impl Fn(S, K, Option<V>) -> F + Send + Sync + 'static,
        delay: Duration,
    ) -> Self
    where
        S: Clone + Send + Sync + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<LoadError>,
    {
        self.write_behind(move |key, value| write(state.clone(), key, value), delay)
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

    /// Sets how long a value stays fresh, counted from the start of its load. The default is five minutes, but a value
    /// that is put into a group without a loader stays until it is evicted or invalidated.
    ///
    /// Each value's ttl is shortened at random by up to 10%, so that values loaded together do not expire together. For
    /// exact ttls, [configure](Self::configure) a [`ttl_jitter`](GroupConfig::ttl_jitter) of 0.
    pub fn ttl(self, ttl: Duration) -> Self {
        self.with(|group| group.ttl(ttl))
    }

    /// Keeps loaded and filled values until they are evicted or invalidated. See [`GroupBuilder::never_expire`].
    pub fn never_expire(self) -> Self {
        self.with(GroupBuilder::never_expire)
    }

    /// Sets how long a "not found" result is cached. The default is 5 s, and zero disables negative caching.
    pub fn negative_ttl(self, ttl: Duration) -> Self {
        self.with(|group| group.negative_ttl(ttl))
    }

    /// Sets how long an expired value may be served while the [loader](Self::load) reloads it (RFC 5861).
    pub fn stale_while_revalidate(self, window: Duration) -> Self {
        self.with(|group| group.stale_while_revalidate(window))
    }

    /// Sets how long an expired value may be served if the [loader](Self::load) or [`GroupOf::get_with`] fails (RFC 5861).
    ///
    /// A value that was put is served stale too, unless it got a ttl from `put_with_ttl` or `ttl_of`.
    pub fn stale_if_error(self, window: Duration) -> Self {
        self.with(|group| group.stale_if_error(window))
    }

    /// Sets the time limit for one load, by the loader or by [`GroupOf::get_with`]. The default is 10 s. Above that,
    /// requests wait longer too, up to 60 s.
    pub fn hard_timeout(self, timeout: Duration) -> Self {
        self.with(|group| group.hard_timeout(timeout))
    }

    /// Sets whether the node keeps the entries through a restart, as [`GroupBuilder::warm_restart`] describes.
    pub fn warm_restart(self, is_enabled: bool) -> Self {
        self.with(|group| group.warm_restart(is_enabled))
    }

    /// Sets how many nodes keep each value: 1, the default, or 2, with which a group without a [loader](Self::load)
    /// survives the crash of one node. See [`GroupBuilder::copies`].
    pub fn copies(self, copies: usize) -> Self {
        self.with(|group| group.copies(copies))
    }

    /// Makes a write that needs room fail instead of evicting other values. The group must have no
    /// [loader](Self::load). See [`GroupBuilder::reject_when_full`].
    pub fn reject_when_full(self) -> Self {
        self.with(GroupBuilder::reject_when_full)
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
        let Self { mut group, encoding, hooks } = self;
        let GroupHooks { load, write, tags_of, ttl_of, schema_version, keep_decoded } = hooks;
        if keep_decoded.is_some_and(|(len, _)| len > DECODED_MAX) {
            return Err(Error::new(ErrorKind::Invalid, format!("keep_decoded must be at most {DECODED_MAX}")));
        }
        let parses_keys = load.is_some() || ttl_of.is_some();
        let shape = load.is_some().then(|| encoding.shape());
        let codec = Arc::new(ValueCodec { encoding: Box::new(encoding), tags_of, ttl_of, schema_version, shape });
        let load = load.map(Arc::new);
        if let Some(load) = load.clone() {
            group = group.loader(TypedLoader { load, codec: codec.clone() }).cache_aside();
        }
        if let Some((write, delay)) = write {
            let store = decoding_store(group.name(), write, load, codec.clone());
            group = match delay {
                None => group.write_through(store),
                Some(delay) => group.write_behind(store, delay),
            };
        }
        let decoded = keep_decoded.map(|(len, clone)| DecodedValues::new(len, clone));
        let shared = Arc::new(Shared { codec, decoded, updates: Flights::new(), parses_keys });
        Ok(GroupOf { group: group.open()?, shared, key: PhantomData })
    }

    fn with(mut self, change: impl FnOnce(GroupBuilder<'a>) -> GroupBuilder<'a>) -> Self {
        self.group = change(self.group);
        self
    }

    fn writer<F, E>(
        mut self,
        write: impl Fn(K, Option<V>) -> F + Send + Sync + 'static,
        delay: Option<Duration>,
    ) -> Self
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<LoadError>,
    {
        let write = move |(key, value)| write(key, value).map(|result| result.map_err(Into::into)).boxed();
        self.hooks.write = Some((Box::new(write), delay));
        self
    }
}
