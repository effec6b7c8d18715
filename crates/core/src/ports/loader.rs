//! The [`Loader`] trait, which reads values from an origin.

use std::{future::ready, slice, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::{origin_scope::OriginScope, query_feed::QueryFeed};
use crate::{Key, LoadError, Value, store::KeyTags};

/// A request to load one key from an origin.
#[derive(Clone, Debug)]
pub struct LoadRequest {
    /// The key to load.
    pub key: Key,
    /// The previously loaded value, if it is still cached. If its [validator](Value::validator) is still current, the
    /// loader may return [`Found::Unchanged`].
    pub previous: Option<Value>,
    /// The maximum value size in bytes. Loaders should reject larger values before reading them.
    pub value_len_max: usize,
    /// The time at which the load's future is dropped.
    pub deadline: Instant,
}

/// The origin's response for a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Found {
    /// The key has this value.
    Value(Value),
    /// The key does not exist.
    Nothing,
    /// The value is the same as [`LoadRequest::previous`].
    Unchanged,
}

/// The result of a successful load.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Loaded {
    /// The origin's response.
    pub found: Found,
    /// How long to cache the result. `None` uses the group's TTL, and [`Duration::ZERO`] disables caching.
    pub ttl: Option<Duration>,
}

impl Loaded {
    /// Creates a result with a value that is cached for the group's TTL.
    pub fn value(value: impl Into<Value>) -> Self {
        Self { found: Found::Value(value.into()), ttl: None }
    }

    /// Creates a result for a key that does not exist.
    #[must_use]
    pub const fn nothing() -> Self {
        Self { found: Found::Nothing, ttl: None }
    }

    /// Overrides the group's TTL for this result.
    #[must_use]
    pub const fn with_ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }
}

/// Whether an origin takes a key for another spelling of a *canonical* one, as PostgreSQL does a UUID in capitals.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum KeySpelling {
    /// The key is cached as it is.
    Canonical,
    /// The key stands for another.
    Alias {
        /// The key under which the value is cached. It must be no alias itself.
        canonical: Key,
        /// Whether the origin stores a new key as it is spelled, so that it must get the writer's spelling.
        is_stored: bool,
    },
    /// The key may stand for one of these. The origin has not been reached yet, or its rule is not known.
    Unknown(Vec<Key>),
}

impl KeySpelling {
    /// Returns the other keys that this one may stand for.
    pub(crate) fn candidates(&self) -> &[Key] {
        match self {
            Self::Canonical => &[],
            Self::Alias { canonical, .. } => slice::from_ref(canonical),
            Self::Unknown(candidates) => candidates,
        }
    }
}

/// Loads values from an origin on a cache miss.
///
/// Among nodes that share a view, at most one load per key is in flight, unless the loader returns a private value:
/// one with `no_store` and a ttl of zero. A panic counts as a failed load. The future runs until its deadline even if
/// all callers have left, because the origin would keep working on it and could exceed its concurrency limit.
///
/// Errors count against the origin's health and may suspend loads for a while, unless they are an
/// [`Error`](crate::Error) marked as [specific to one key](crate::Error::for_one_key).
///
/// ```
/// use futures_util::future::BoxFuture;
/// use larder_core::{LoadError, LoadRequest, Loaded, Loader};
///
/// /// Maps each key to its length.
/// struct Lengths;
///
/// impl Loader for Lengths {
///     fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
///         Box::pin(async move { Ok(Loaded::value(request.key.as_bytes().len().to_string())) })
///     }
/// }
/// ```
pub trait Loader: Send + Sync + 'static {
    /// Loads one key.
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>>;

    /// Lets the loader share connections with the other origins of a node. It stays in the first scope that it gets.
    #[doc(hidden)]
    fn attach_loader(&self, _scope: &OriginScope) {}

    /// Returns the origin's host or file, without credentials, for the log.
    fn address(&self) -> Option<&str> {
        None
    }

    /// Describes what this loader loads, such as its query, without addresses and secrets. A node takes over no cached
    /// values from a peer with another definition. The default, `None`, matches every definition.
    fn definition(&self) -> Option<String> {
        None
    }

    /// Identifies the server and the secrets with which this loader loads. Like the [definition](Self::definition), it
    /// must be equal on two nodes for values to move between them. Secrets appear in it only hashed with `salt`.
    #[doc(hidden)]
    fn source_id(&self, _salt: u64) -> Option<Vec<u8>> {
        self.address().map(Vec::from)
    }

    /// Returns whether to restore a value that 0.1.1 or an earlier release has saved, from a put or else from a load.
    #[doc(hidden)]
    fn accepts_from_older_snapshot(&self, _value: &Value, _age: Duration, _was_put: bool) -> bool {
        true
    }

    /// Returns the names of the cookies that have lately kept one of the origin's responses from being cached.
    #[doc(hidden)]
    fn blocking_cookies(&self) -> Option<String> {
        None
    }

    /// Returns whether the origin decides for each value whether it may be served stale. A written value then never is,
    /// unless it has been read back.
    fn sets_stale_windows(&self) -> bool {
        false
    }

    /// Returns whether a key is a path with an optional query. The HTTP API then takes a request's query as part of the
    /// key.
    fn has_queries_in_keys(&self) -> bool {
        false
    }

    /// Returns whether a `negative_ttl` that was set, to zero or any other time, limits the TTL of a
    /// [`Found::Nothing`]. That suits a TTL which is only the origin's advice, such as HTTP's `max-age`.
    fn yields_to_zero_negative_ttl(&self) -> bool {
        false
    }

    /// Returns whether the group's stated `ttl`, its stale windows and its `negative_ttl` limit the lifetimes that this
    /// loader returns.
    #[doc(hidden)]
    fn only_shortens_lifetimes(&self) -> bool {
        false
    }

    /// Returns whether this node's program can decode all of a cached value. If a caller can't either, the value is
    /// loaded again.
    #[doc(hidden)]
    fn can_read(&self, _value: &Value) -> bool {
        true
    }

    /// Returns whether `key` is another spelling of a canonical key. Every miss and every write calls this.
    #[doc(hidden)]
    fn key_spelling(&self, _key: &Key) -> KeySpelling {
        KeySpelling::Canonical
    }

    /// Asks the origin how it compares keys, unless it has lately. Every request for a key that may be an alias calls
    /// this, because the answer can change. It gives up soon if the origin is down.
    #[doc(hidden)]
    fn learn_key_spellings(&self) -> BoxFuture<'_, ()> {
        Box::pin(ready(()))
    }

    /// Returns why the origin may match several spellings of a key by a rule that the loader does not know, if it may.
    #[doc(hidden)]
    fn unknown_spellings(&self) -> Option<&'static str> {
        None
    }

    /// Returns whether the origin may match `key` in spellings that [`key_spelling`](Self::key_spelling) does not map to
    /// one key. Every load calls this.
    #[doc(hidden)]
    fn has_unknown_spellings(&self, _key: &Key) -> bool {
        false
    }

    /// Returns the spellings in which cached keys may have `tag`, if it names a part of theirs.
    #[doc(hidden)]
    fn tag_spellings(&self, _tag: &[u8]) -> Vec<Vec<u8>> {
        Vec::new()
    }

    /// Returns the tags that follow from a key. The loader's values must then have no others.
    #[doc(hidden)]
    fn key_tags(&self) -> Option<Arc<dyn KeyTags>> {
        None
    }

    /// Returns the feed that the group must follow in order to serve from the cache, if any.
    #[doc(hidden)]
    fn query_feed(&self) -> Option<Arc<dyn QueryFeed>> {
        None
    }

    /// Returns the maximum batch size for [`load_many`](Self::load_many). The default, 1, disables batching.
    fn batch_len_max(&self) -> usize {
        1
    }

    /// Loads several keys in one origin request and returns the results in request order.
    ///
    /// Called only with 2 to [`batch_len_max`](Self::batch_len_max) requests. If the whole batch fails, it is retried
    /// in halves, since a single key may be the cause. Single keys are retried with [`load`](Self::load).
    fn load_many(
        &self,
        requests: Vec<LoadRequest>,
    ) -> BoxFuture<'_, Result<Vec<Result<Loaded, LoadError>>, LoadError>> {
        Box::pin(async move {
            let mut results = Vec::with_capacity(requests.len());
            for request in requests {
                results.push(self.load(request).await);
            }
            Ok(results)
        })
    }
}
