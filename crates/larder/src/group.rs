//! [`Group`], the handle for reading and writing values, and its builder.

use std::{fmt, sync::Arc, time::Duration};

use bytesize::ByteSize;
use larder_core::{
    Answer, Error, ErrorKind, GroupConfig, Key, LoadError, Loader, Store, Value,
    group::{GroupEvents, LoadLock},
    internal::OriginWrites,
    peer::Condition,
    store::Policy,
};

use crate::{
    Node,
    node::quorum::missing_quorum_error,
    snapshot::{KeptGroup, older_origins},
};

/// A set of keys that share an origin and a configuration, distributed across all nodes. Cheap to clone.
#[derive(Clone)]
pub struct Group(larder_core::Group);

impl Group {
    /// Returns the value of `key`, or `None` if it does not exist. Times out after 10 s, or a second after a longer
    /// [time limit for loads](GroupBuilder::hard_timeout). Use [`lookup`](Self::lookup) for a different timeout.
    ///
    /// # Errors
    ///
    /// The [`Error`] reports the kind of failure and whether a retry may succeed.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>, Error> {
        let key = key.as_ref();
        if let Some(answer) = self.0.get_now(key) {
            return Ok(answer.value);
        }
        Ok(self.0.fetch(key, self.0.default_timeout()).await?.value)
    }

    /// Returns the value of `key` with its version, age, remaining TTL and source. Waits at most `timeout`.
    ///
    /// # Errors
    ///
    /// As for [`get`](Self::get).
    pub async fn lookup(&self, key: impl AsRef<[u8]>, timeout: Duration) -> Result<Answer, Error> {
        self.0.get(key, timeout).await
    }

    /// Returns the value of `key`, and on a miss runs `load` in this task, once in the whole cluster. Other callers of
    /// `get_with` wait for its value, and [`get`](Self::get) does not. The group must have no loader.
    ///
    /// | If | Then |
    /// |---|---|
    /// | `load` fails | The callers that wait on this node get the same error. A waiter on another node runs its own `load`. |
    /// | `load` panics or is cancelled | The next waiter runs its own `load` at once. |
    /// | `load` fails within [`stale_if_error`](GroupBuilder::stale_if_error) | Those callers get the expired value. |
    /// | `load` exceeds the [time limit](GroupBuilder::hard_timeout), or its process dies | The next waiter runs its own. |
    /// | a write or an invalidation overtakes `load` | This caller gets the value, but it is not cached. |
    /// | the value can't be cached | After a few attempts, the callers on each node share uncached loads. |
    /// | the key's owner is unreachable | The callers on each node share uncached loads. Strong groups fail. |
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder::Error> {
    /// let node = larder::Node::builder().start().await?;
    /// let pages = node.plain_group("pages").open()?;
    /// let page = pages.get_with("/", async || Ok::<_, std::io::Error>(Some("<h1>Hello</h1>"))).await?;
    /// assert_eq!(page, pages.get("/").await?);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Origin`] with the error of the `load` that this caller ran or waited for.
    /// [`ErrorKind::TimedOut`] if other callers were loading
    /// for 10 s longer than the time limit. [`ErrorKind::Invalid`] if the group has a loader,
    /// or the peer transport is HTTP.
    pub async fn get_with<F, V, E>(
        &self,
        key: impl AsRef<[u8]>,
        load: impl FnOnce() -> F,
    ) -> Result<Option<Value>, Error>
    where
        F: Future<Output = Result<Option<V>, E>>,
        V: Into<Value>,
        E: Into<LoadError>,
    {
        let load = move || async move { load().await.map(|value| value.map(Into::into)).map_err(Into::into) };
        Ok(self.0.get_with(key, load).await?.value)
    }

    /// Fetches several keys in one batch and returns their values in the order of `keys`.
    ///
    /// # Errors
    ///
    /// Fails if there are more than 1,000 keys. Otherwise each key has its own result.
    pub async fn get_many<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Result<Option<Value>, Error>>, Error> {
        let keys: Vec<K> = keys.into_iter().collect();
        let answers = self.0.get_many(&keys, self.0.default_timeout()).await?;
        Ok(answers.into_iter().map(|answer| answer.map(|answer| answer.value)).collect())
    }

    /// Stores a value, and writes it to the origin if the group is [configured to](GroupBuilder::write_through). Once
    /// this returns, every node serves the new value.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::ReadOnly`] if the group has an origin, does not write to it and is not
    /// [cache-aside](GroupBuilder::cache_aside); see [`Error`].
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl Into<Value>) -> Result<(), Error> {
        self.0.put(key, value.into(), None, Condition::Always, self.0.default_timeout()).await.map(drop)
    }

    /// Adds `by` to the decimal number under `key`, atomically at its owner, and returns the sum. A missing key counts
    /// as 0 and gets `ttl_if_new`, or else the group's ttl. An existing key keeps its expiry.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder::Error> {
    /// # let node = larder::Node::builder().start().await?;
    /// let attempts = node.plain_group("attempts").open()?;
    /// let window = Some(std::time::Duration::from_secs(60));
    /// assert_eq!(attempts.increment("ada", 1, window).await?, 1);
    /// assert_eq!(attempts.increment("ada", 1, window).await?, 2);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the group has a loader, or the value or the sum is not an `i64`. After
    /// [`ErrorKind::Indeterminate`] the increment may have been applied, so a retry could count twice.
    pub async fn increment(&self, key: impl AsRef<[u8]>, by: i64, ttl_if_new: Option<Duration>) -> Result<i64, Error> {
        self.0.increment(&Key::copy_from(key.as_ref())?, by, ttl_if_new, self.0.default_timeout()).await
    }

    /// Makes the value of `key` expire `ttl` from now, or with `None` never. Returns `false` if there is no value.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the group has a loader; see [`Error`].
    pub async fn set_ttl(&self, key: impl AsRef<[u8]>, ttl: Option<Duration>) -> Result<bool, Error> {
        self.0.set_ttl(&Key::copy_from(key.as_ref())?, ttl, self.0.default_timeout()).await
    }

    /// Deletes a value, also from the origin if the group [writes to it](GroupBuilder::write_through). With a read-only
    /// origin, this is the same as [`invalidate`](Self::invalidate).
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<(), Error> {
        self.0.delete(key, Condition::Always, self.0.default_timeout()).await.map(drop)
    }

    /// Removes `key` from the cache on every node, so that the next get reloads it. In a group without an origin, this
    /// deletes the value.
    ///
    /// # Errors
    ///
    /// See [`Error`]. After [`ErrorKind::Indeterminate`] or a cancellation, call again until it succeeds. The node
    /// repeats the invalidation in the background, but only for as long as it runs. That also holds for tags and the
    /// whole group.
    pub async fn invalidate(&self, key: impl AsRef<[u8]>) -> Result<(), Error> {
        self.0.invalidate(key, self.0.default_timeout()).await
    }

    /// Invalidates all values that have any of these [tags](Value::with_tags), on every node.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn invalidate_tags<T: AsRef<[u8]>>(&self, tags: impl IntoIterator<Item = T>) -> Result<(), Error> {
        let tags: Vec<T> = tags.into_iter().collect();
        self.0.invalidate_tags(&tags, self.0.default_timeout()).await
    }

    /// Invalidates all values in the group, on every node.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn invalidate_all(&self) -> Result<(), Error> {
        self.0.invalidate_all(self.0.default_timeout()).await
    }

    /// Waits until every earlier commit of the origin has been applied on all nodes, so that later gets see it. The
    /// origin must follow its query, as PostgreSQL's does with `follow`.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] for another origin, and [`ErrorKind::NoAuthority`] while the group is not followed.
    pub async fn sync(&self) -> Result<(), Error> {
        self.0.sync(self.0.default_timeout()).await
    }

    /// Subscribes to the loads and removals of the keys that this node owns.
    #[must_use]
    pub fn events(&self) -> GroupEvents {
        self.0.events()
    }

    /// Returns the underlying core group, which exposes counters, settings and lower-level operations.
    #[must_use]
    pub fn core(&self) -> &larder_core::Group {
        &self.0
    }
}

impl fmt::Debug for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Configures and opens a [`Group`]. Defaults come from [`GroupConfig::default`].
#[must_use = "a group does nothing until it is opened"]
pub struct GroupBuilder<'a> {
    node: &'a Node,
    name: String,
    config: GroupConfig,
    loader: Option<Arc<dyn Loader>>,
    writes: OriginWrites,
    restarts_warm: Option<bool>,
    copies: usize,
}

impl<'a> GroupBuilder<'a> {
    pub(crate) fn new(node: &'a Node, name: String, loader: Option<Arc<dyn Loader>>) -> Self {
        Self {
            node,
            name,
            config: GroupConfig::default(),
            loader,
            writes: OriginWrites::None,
            restarts_warm: None,
            copies: 1,
        }
    }

    pub(crate) fn loader(mut self, loader: impl Loader) -> Self {
        self.loader = Some(Arc::new(loader));
        self
    }

    /// Sets the memory budget for keys, values and bookkeeping.
    pub fn capacity(mut self, capacity: ByteSize) -> Self {
        self.config.capacity_bytes = capacity.as_u64();
        self
    }

    /// Sets the eviction policy.
    pub fn policy(mut self, policy: Policy) -> Self {
        self.config.policy = policy;
        self
    }

    /// Sets how long a value stays fresh, counted from the start of its load. The default is five minutes, but a value
    /// that is put into a group without a loader stays until it is evicted or invalidated.
    ///
    /// Each value's ttl is shortened at random by up to 10%, so that values loaded together do not expire together. For
    /// exact ttls, [configure](Self::configure) a [`ttl_jitter`](GroupConfig::ttl_jitter) of 0.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.config.ttl = Some(ttl);
        self
    }

    /// Keeps loaded and filled values until they are evicted or invalidated, in the place of a [`ttl`](Self::ttl). A
    /// missed invalidation is then never repaired, so this suits values that don't change.
    pub fn never_expire(mut self) -> Self {
        self.config.ttl = None;
        self.config.never_expires = true;
        self
    }

    /// Sets how long a "not found" result is cached. Zero disables negative caching. This also limits the lifetime
    /// that an HTTP origin gives a missing key.
    pub fn negative_ttl(mut self, ttl: Duration) -> Self {
        self.config.negative_ttl = ttl;
        self.config.is_negative_ttl_set = true;
        self
    }

    /// Sets how long an expired value may be served while it is reloaded in the background (RFC 5861).
    pub fn stale_while_revalidate(mut self, window: Duration) -> Self {
        self.config.stale_while_revalidate = window;
        self
    }

    /// Sets how long an expired value may be served if reloading it fails (RFC 5861).
    pub fn stale_if_error(mut self, window: Duration) -> Self {
        self.config.stale_if_error = window;
        self
    }

    /// Sets the time limit for one load. Above the default of 10 s, requests wait that much longer too, up to 60 s.
    pub fn hard_timeout(mut self, timeout: Duration) -> Self {
        self.config.hard_timeout = timeout;
        self
    }

    /// Sets how many nodes keep each value: 1, the default, or 2. With 2, a write is acknowledged once a second node
    /// has it in memory, so that it survives the crash of one node. Use it for values that can't be loaded again, such
    /// as sessions.
    ///
    /// The group must have no loader and eventual consistency. The copies count against the
    /// [capacity](Self::capacity), so the cluster holds half as many values. If no other node can hold a copy, writes
    /// succeed without one, and the metric `larder_slots_without_copy` shows it.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder::Error> {
    /// # let node = larder::Node::builder().start().await?;
    /// let sessions = node.plain_group("sessions").copies(2).open()?;
    /// sessions.put("f81d4fae", "ada").await?;
    /// # Ok(()) }
    /// ```
    pub fn copies(mut self, copies: usize) -> Self {
        self.copies = copies;
        self
    }

    /// Makes a write that needs room fail as [`ErrorKind::Overloaded`], instead of evicting other values.
    ///
    /// The group must have no loader. It keeps the values that it takes over from other nodes even beyond its
    /// [capacity](Self::capacity), up to twice that.
    pub fn reject_when_full(mut self) -> Self {
        self.config.rejects_when_full = true;
        self
    }

    /// Sets whether the keys are spread over the nodes, as they are by default. With `false`, one node owns them all, so
    /// that the scripts and transactions of Redis clients are atomic over any of them.
    ///
    /// The group must have no loader. It refuses all requests while the nodes disagree about this setting.
    pub fn sharded(mut self, is_sharded: bool) -> Self {
        self.config.is_unsharded = !is_sharded;
        self
    }

    /// Allows puts that change only the cache, for a program that writes to the origin itself. By default, a group with
    /// a loader rejects them, because the value is lost when it is evicted. HTTP clients can never put here.
    pub fn cache_aside(mut self) -> Self {
        self.writes = OriginWrites::Aside;
        self
    }

    /// Writes each put and delete to `store` before acknowledging it. The key's owner applies changes to that key one
    /// at a time. Use [`store_fn`](crate::untyped::store_fn) to create a store from a closure.
    ///
    /// ```
    /// use std::{collections::HashMap, sync::{Arc, Mutex}};
    /// use larder::{Node, untyped::{Change, Key, Value, loader_fn, store_fn}};
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder::Error> {
    /// let rows: Arc<Mutex<HashMap<Key, Value>>> = Arc::default();
    /// let (read, written) = (rows.clone(), rows.clone());
    /// let loader = loader_fn(move |key| {
    ///     let row = read.lock().unwrap().get(&key).cloned();
    ///     async { Ok::<_, std::io::Error>(row) }
    /// });
    /// let store = store_fn(move |update| {
    ///     match update.change {
    ///         Change::Put(value) => written.lock().unwrap().insert(update.key, value),
    ///         Change::Delete => written.lock().unwrap().remove(&update.key),
    ///     };
    ///     async { Ok(()) }
    /// });
    /// let node = Node::builder().start().await?;
    /// let users = node.group("users", loader).write_through(store).open()?;
    /// users.put("42", "Ada").await?;
    /// assert_eq!(rows.lock().unwrap()[&Key::new("42")?], Value::from("Ada"));
    /// # Ok(()) }
    /// ```
    pub fn write_through(mut self, store: impl Store) -> Self {
        self.writes = OriginWrites::Through(Arc::new(store));
        self
    }

    /// Acknowledges each put and delete once it is in the [journals](crate::NodeBuilder::journal) of two nodes, and
    /// writes it to `store` later.
    ///
    /// Changes to a key are coalesced for `delay`. The newest is then written, with retries until it succeeds, and
    /// reads return it in the meantime. A change that `store` [rejects permanently](crate::UpdateError::Refused)
    /// becomes a dead letter in the journal.
    ///
    /// Every node in a cluster must open the group in the same way.
    pub fn write_behind(mut self, store: impl Store, delay: Duration) -> Self {
        self.writes = OriginWrites::Behind(Arc::new(store), delay);
        self
    }

    /// Sets whether loads acquire a cluster-wide lock, which prevents duplicate loads even while nodes disagree about a
    /// key's owner.
    pub fn load_lock(mut self, load_lock: LoadLock) -> Self {
        self.config.load_lock = load_lock;
        self
    }

    /// Declares that all clients spell each key in one way. Otherwise a group that writes or follows a change feed does
    /// not cache a key that its SQL origin may match in spellings that Larder can't list, such as `Émile` and `émile`.
    pub fn one_spelling(mut self, is_declared: bool) -> Self {
        self.config.has_one_spelling = is_declared;
        self
    }

    /// Sets the maximum number of concurrent loads on this node.
    pub fn origin_concurrency(mut self, loads: usize) -> Self {
        self.config.origin_concurrency = loads;
        self
    }

    /// Sets whether the node keeps the group's entries in its [data directory](crate::NodeBuilder::data_dir) from its
    /// [shutdown](crate::Node::shutdown) to its next start. By default it keeps a group without a loader, unless that
    /// holds the pages of a `CacheLayer`.
    ///
    /// A single node can keep any group, and [`open`](Self::open) then blocks while it reads the saved entries. A member
    /// of a cluster keeps only groups without a loader, and has to open them within ten seconds of its start.
    ///
    /// A single node that does not open a group keeps its saved values for a later start. To drop them, open the group
    /// once with `warm_restart(false)`.
    ///
    /// After a shutdown that saves a group, all groups of the node fail with [`ErrorKind::Draining`], because the saved
    /// entries would miss their writes.
    ///
    /// The group starts empty if a built-in origin has changed. Of your own loader, the node can compare only the
    /// [address](Loader::address) and the [definition](Loader::definition).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let dir = tempfile::tempdir()?;
    /// for run in 1..=2 {
    ///     let node = larder::Node::builder().data_dir(dir.path()).start().await?;
    ///     let counters = node.plain_group("counters").warm_restart(true).open()?;
    ///     assert_eq!(counters.increment("runs", 1, None).await?, run);
    ///     node.shutdown().await;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn warm_restart(mut self, is_enabled: bool) -> Self {
        self.restarts_warm = Some(is_enabled);
        self
    }

    /// Replaces the whole configuration.
    #[expect(clippy::needless_pass_by_value, reason = "programs pass a value")]
    pub fn config(mut self, config: GroupConfig) -> Self {
        self.config.replace_shown(&config);
        self.config.is_negative_ttl_set = false;
        self
    }

    /// Changes settings that have no method of their own, and keeps the others.
    pub fn configure(mut self, change: impl FnOnce(&mut GroupConfig)) -> Self {
        let mut changed = self.config.clone();
        change(&mut changed);
        self.config.replace_shown(&changed);
        self
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Opens the group.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the name is invalid or already in use, or a setting is invalid. A group that has no
    /// loader or that writes behind also needs the node's [`min_members`](crate::NodeBuilder::min_members), if the
    /// members are not a fixed list.
    pub fn open(mut self) -> Result<Group, Error> {
        if !(1..=2).contains(&self.copies) {
            return Err(Error::new(ErrorKind::Invalid, format!("copies must be 1 or 2, not {}", self.copies)));
        }
        self.config.keeps_copies = self.copies == 2;
        self.check_quorum_is_chosen()?;
        let restarts_warm = self.is_kept_through_restarts()?;
        let Self { node, name, .. } = self;
        let older_origins = Vec::from_iter(self.loader.as_deref().map(older_origins::origin_identity));
        let kept = restarts_warm.then(|| KeptGroup { older_origins, is_requested: self.restarts_warm.is_some() });
        let group = node.snapshots.open_group(node.core(), &name, kept, |prepare| {
            node.core().open_group_with(&name, self.config, self.loader, self.writes, prepare)
        })?;
        Ok(Group(group))
    }

    fn check_quorum_is_chosen(&self) -> Result<(), Error> {
        let holds_only_copy = self.loader.is_none() || matches!(self.writes, OriginWrites::Behind(..));
        if holds_only_copy && self.node.lacks_quorum_setting {
            return Err(missing_quorum_error(&format!("group {:?} can lose acknowledged writes", self.name)));
        }
        Ok(())
    }

    fn is_kept_through_restarts(&self) -> Result<bool, Error> {
        let Self { node, name, loader, restarts_warm, .. } = self;
        if *restarts_warm == Some(true) && node.snapshots.lacks_dir() {
            let message = format!("group {name:?} has .warm_restart(true): give the node's builder .data_dir(...) too");
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        let is_possible = node.snapshots.can_keep_any_group() || loader.is_none();
        Ok(is_possible && restarts_warm.unwrap_or(loader.is_none()))
    }
}
