//! [`Replaceable`]: an origin that is exchanged for another when its secrets change. Requests in flight finish on the
//! old one.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use larder::{
    core::{
        Key, LoadError, LoadRequest, Loaded, Loader, Store, Update, UpdateError, Value,
        internal::{Applied, KeySpelling, KeyTags, OriginScope, QueryFeed},
    },
    origin::internal::{FeedSource, FeedSubscription},
};
use parking_lot::RwLock;

use super::{
    OriginInterfaces,
    origins::{OriginParts, SqlOrigin},
};

pub(super) struct ReplaceableOrigin {
    loader: Option<Arc<Replaceable<dyn Loader>>>,
    store: Option<Arc<Replaceable<dyn Store>>>,
    changes: Option<Arc<Replaceable<dyn FeedSource>>>,
    pub(super) sql: Option<Arc<Replaceable<dyn SqlOrigin>>>,
}

impl ReplaceableOrigin {
    pub(super) fn new(OriginParts { loader, store, changes, sql }: OriginParts) -> Self {
        let address = loader.as_ref().and_then(|loader| loader.address().map(Box::from));
        Self {
            loader: loader.map(|it| Replaceable::new(it, address)),
            store: store.map(|it| Replaceable::new(it, None)),
            changes: changes.map(|it| Replaceable::new(it, None)),
            sql: sql.map(|it| Replaceable::new(it, None)),
        }
    }

    /// Returns interfaces that always use the latest origin.
    pub(super) fn interfaces(&self) -> OriginInterfaces {
        let parts = OriginParts {
            loader: self.loader.clone().map(|it| it as _),
            store: self.store.clone().map(|it| it as _),
            changes: self.changes.clone().map(|it| it as _),
            sql: None,
        };
        parts.into_origin()
    }

    pub(super) fn replace(&self, OriginParts { loader, store, changes, sql }: OriginParts) {
        self.loader.iter().zip(loader).for_each(|(it, new)| *it.current.write() = new);
        self.store.iter().zip(store).for_each(|(it, new)| *it.current.write() = new);
        self.changes.iter().zip(changes).for_each(|(it, new)| *it.current.write() = new);
        self.sql.iter().zip(sql).for_each(|(it, new)| *it.current.write() = new);
    }
}

pub(super) struct Replaceable<T: ?Sized> {
    current: RwLock<Arc<T>>,
    address: Option<Box<str>>,
}

impl<T: ?Sized> Replaceable<T> {
    fn new(first: Arc<T>, address: Option<Box<str>>) -> Arc<Self> {
        Arc::new(Self { current: RwLock::new(first), address })
    }

    pub(super) fn get(&self) -> Arc<T> {
        self.current.read().clone()
    }
}

#[warn(clippy::missing_trait_methods)]
impl Loader for Replaceable<dyn Loader> {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async { self.get().load(request).await })
    }

    fn load_many(
        &self,
        requests: Vec<LoadRequest>,
    ) -> BoxFuture<'_, Result<Vec<Result<Loaded, LoadError>>, LoadError>> {
        Box::pin(async { self.get().load_many(requests).await })
    }

    fn attach_loader(&self, scope: &OriginScope) {
        self.get().attach_loader(scope);
    }

    fn address(&self) -> Option<&str> {
        self.address.as_deref()
    }

    fn definition(&self) -> Option<String> {
        self.get().definition()
    }

    fn source_id(&self, salt: u64) -> Option<Vec<u8>> {
        self.get().source_id(salt)
    }

    fn accepts_from_older_snapshot(&self, value: &Value, age: Duration, was_put: bool) -> bool {
        self.get().accepts_from_older_snapshot(value, age, was_put)
    }

    fn blocking_cookies(&self) -> Option<String> {
        self.get().blocking_cookies()
    }

    fn sets_stale_windows(&self) -> bool {
        self.get().sets_stale_windows()
    }

    fn has_queries_in_keys(&self) -> bool {
        self.get().has_queries_in_keys()
    }

    fn yields_to_zero_negative_ttl(&self) -> bool {
        self.get().yields_to_zero_negative_ttl()
    }

    fn only_shortens_lifetimes(&self) -> bool {
        self.get().only_shortens_lifetimes()
    }

    fn batch_len_max(&self) -> usize {
        self.get().batch_len_max()
    }

    fn key_spelling(&self, key: &Key) -> KeySpelling {
        self.get().key_spelling(key)
    }

    fn unknown_spellings(&self) -> Option<&'static str> {
        self.get().unknown_spellings()
    }

    fn has_unknown_spellings(&self, key: &Key) -> bool {
        self.get().has_unknown_spellings(key)
    }

    fn tag_spellings(&self, tag: &[u8]) -> Vec<Vec<u8>> {
        self.get().tag_spellings(tag)
    }

    fn learn_key_spellings(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { self.get().learn_key_spellings().await })
    }

    fn key_tags(&self) -> Option<Arc<dyn KeyTags>> {
        self.get().key_tags()
    }

    fn query_feed(&self) -> Option<Arc<dyn QueryFeed>> {
        self.get().query_feed()
    }

    fn can_read(&self, value: &Value) -> bool {
        self.get().can_read(value)
    }
}

#[warn(clippy::missing_trait_methods)]
impl Store for Replaceable<dyn Store> {
    fn update(&self, update: Update) -> BoxFuture<'_, Result<(), UpdateError>> {
        Box::pin(async { self.get().update(update).await })
    }

    fn update_many(&self, updates: Vec<Update>) -> BoxFuture<'_, Vec<Result<(), UpdateError>>> {
        Box::pin(async { self.get().update_many(updates).await })
    }

    fn update_and_confirm(&self, update: Update) -> BoxFuture<'_, Result<Applied, UpdateError>> {
        Box::pin(async { self.get().update_and_confirm(update).await })
    }

    fn flush_and_confirm(&self, updates: Vec<Update>) -> BoxFuture<'_, Vec<Result<Applied, UpdateError>>> {
        Box::pin(async { self.get().flush_and_confirm(updates).await })
    }

    fn attach_store(&self, scope: &OriginScope) {
        self.get().attach_store(scope);
    }

    fn update_batch_len_max(&self) -> usize {
        self.get().update_batch_len_max()
    }

    fn fences(&self) -> bool {
        self.get().fences()
    }

    fn applies_expiry(&self) -> bool {
        self.get().applies_expiry()
    }

    fn reads_back(&self) -> bool {
        self.get().reads_back()
    }
}

impl FeedSource for Replaceable<dyn FeedSource> {
    fn subscribe(&self) -> BoxFuture<'_, Result<FeedSubscription, LoadError>> {
        Box::pin(async { self.get().subscribe().await })
    }

    fn blind_spot(&self) -> Option<String> {
        self.get().blind_spot()
    }
}
