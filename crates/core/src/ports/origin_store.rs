//! The [`Store`] trait, which writes changes to an origin.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::origin_scope::OriginScope;
use crate::{Change, Key, UpdateError, Version};

/// A request to apply one change at an origin.
#[derive(Clone, Debug)]
pub struct Update {
    /// The key to change.
    pub key: Key,
    /// The put or delete to apply.
    pub change: Change,
    /// Orders the changes to the key. If the origin rejects older versions (*fencing*), a node that was paused cannot
    /// undo a newer write.
    pub version: Version,
    /// The writer's `Idempotency-Key`, which identifies retries. If it is absent and the origin needs one, use the
    /// version string, which is unique in the cluster.
    pub idempotency_key: Option<Arc<str>>,
    /// The time at which the update's future is dropped.
    pub deadline: Instant,
}

/// What is known of a change that an origin has accepted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Applied {
    /// The origin has taken the change.
    Confirmed,
    /// The origin may have skipped the change on purpose. It is acknowledged, but its value must leave the cache.
    Unconfirmed,
}

/// Writes changes to an origin. Write-through and write-behind groups need one in addition to their
/// [`Loader`](crate::Loader).
///
/// Changes to a key are applied one at a time in version order, unless its owner is replaced. A panic counts as
/// [`UpdateError::Unknown`].
///
/// ```
/// use std::{collections::HashMap, sync::Mutex};
///
/// use futures_util::future::BoxFuture;
/// use larder_core::{Change, Key, Store, Update, UpdateError, Value};
///
/// /// An in-memory origin.
/// #[derive(Default)]
/// struct Memory(Mutex<HashMap<Key, Value>>);
///
/// impl Store for Memory {
///     fn update(&self, update: Update) -> BoxFuture<'_, Result<(), UpdateError>> {
///         Box::pin(async move {
///             let mut values = self.0.lock().map_err(UpdateError::unreached)?;
///             match update.change {
///                 Change::Put(value) => values.insert(update.key, value),
///                 Change::Delete => values.remove(&update.key),
///             };
///             Ok(())
///         })
///     }
/// }
/// ```
pub trait Store: Send + Sync + 'static {
    /// Applies one change. Deleting a missing key is not an error.
    fn update(&self, update: Update) -> BoxFuture<'_, Result<(), UpdateError>>;

    /// Like [`Loader::attach_loader`](crate::Loader::attach_loader).
    #[doc(hidden)]
    fn attach_store(&self, _scope: &OriginScope) {}

    /// Returns the maximum batch size for [`update_many`](Self::update_many). The default, 1, disables batching.
    fn update_batch_len_max(&self) -> usize {
        1
    }

    /// Applies changes to distinct keys in one origin request and returns the results in request order.
    ///
    /// Called only with 2 to [`update_batch_len_max`](Self::update_batch_len_max) updates. A rejected update must not
    /// prevent the others.
    fn update_many(&self, updates: Vec<Update>) -> BoxFuture<'_, Vec<Result<(), UpdateError>>> {
        Box::pin(async move {
            let mut results = Vec::with_capacity(updates.len());
            for update in updates {
                results.push(self.update(update).await);
            }
            results
        })
    }

    /// Like [`update`](Self::update), for a write-through.
    #[doc(hidden)]
    fn update_and_confirm(&self, update: Update) -> BoxFuture<'_, Result<Applied, UpdateError>> {
        Box::pin(async move { self.update(update).await.map(|()| Applied::Confirmed) })
    }

    /// Applies a write-behind flush of one or more updates. Failures are retried, so it need not wait out an obstacle.
    #[doc(hidden)]
    fn flush_and_confirm(&self, updates: Vec<Update>) -> BoxFuture<'_, Vec<Result<Applied, UpdateError>>> {
        Box::pin(async move {
            match <[Update; 1]>::try_from(updates) {
                Ok([update]) => vec![self.update_and_confirm(update).await],
                Err(updates) => {
                    let results = self.update_many(updates).await;
                    results.into_iter().map(|result| result.map(|()| Applied::Confirmed)).collect()
                }
            }
        })
    }

    /// Returns whether the origin rejects changes that are older than its current version.
    fn fences(&self) -> bool {
        false
    }

    /// Returns whether the origin deletes a value when the [expiry](crate::Value::expiry) of its put has passed. Only
    /// then do Redis clients get to set one.
    fn applies_expiry(&self) -> bool {
        false
    }

    /// Returns whether the origin may store other bytes than it is given, as a database with defaults or triggers does.
    /// A write-through put then loads the key again and caches what it finds, and a write-behind flush invalidates it.
    /// Either way, the value that is loaded keeps the put's ttl and tags.
    fn reads_back(&self) -> bool {
        false
    }
}
