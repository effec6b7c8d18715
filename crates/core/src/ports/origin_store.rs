//! The [`Store`] trait, which writes changes to an origin.

use std::{error::Error as StdError, fmt, sync::Arc};

use futures_util::future::BoxFuture;
use tokio::time::Instant;

use crate::{
    Change, Error, Key, LoadError, Version,
    types::{WriteVerdict, sources_of, write_with_causes},
};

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

/// The error of a failed origin write. Its text is shown to the writer, so it must not contain secrets.
/// `{error:#}` adds its causes.
///
/// The writer of a typed group may return any error type. Larder looks for this one among that error's causes, also
/// inside an `anyhow::Error`, and takes every other error for an [unknown outcome](Self::Unknown).
#[derive(Debug)]
pub enum UpdateError {
    /// The origin rejected the change, for example because of a constraint. Nothing changed. Write-behind retries only
    /// if the change was [premature](Self::premature).
    Refused(LoadError),
    /// The origin was unreachable, overloaded or denied access. Nothing changed, and a retry may succeed.
    Unreached(LoadError),
    /// The origin has a newer version of the key. Nothing changed, but the cached value is stale.
    Conflict,
    /// There was no conclusive response. The change may have been applied, or may still be.
    Unknown(LoadError),
}

impl UpdateError {
    /// Creates an error for a permanent rejection.
    pub fn refused(message: impl fmt::Display) -> Self {
        Self::Refused(Error::origin(message).into())
    }

    /// Creates an error for a temporary failure that changed nothing.
    pub fn unreached(message: impl fmt::Display) -> Self {
        Self::Unreached(Error::origin(message).into())
    }

    /// Creates an error for a write whose outcome is unknown.
    pub fn unknown(message: impl fmt::Display) -> Self {
        Self::Unknown(Error::origin(message).into())
    }

    /// Creates a rejection that depends on other data, such as a row that a foreign key refers to. Write-behind retries
    /// the change for five minutes before it becomes a dead letter.
    #[must_use]
    pub fn premature(error: Error) -> Self {
        Self::Refused(error.into_premature().into())
    }

    /// Returns whether this is the rejection of a [premature](Self::premature) change.
    #[must_use]
    pub fn is_premature(&self) -> bool {
        matches!(self, Self::Refused(_)) && self.cause().is_some_and(Error::is_premature)
    }

    /// Returns [the origin's own words](Error::with_reason), for the log.
    #[must_use]
    pub fn reason(&self) -> Option<&str> {
        self.cause()?.reason()
    }

    fn verdict(&self) -> &'static WriteVerdict {
        match self {
            Self::Refused(_) if self.is_premature() => &WriteVerdict::Premature,
            Self::Refused(_) => &WriteVerdict::Refused,
            Self::Unreached(_) => &WriteVerdict::Unreached,
            Self::Conflict => &WriteVerdict::Conflict,
            Self::Unknown(_) => &WriteVerdict::Unknown,
        }
    }

    fn cause(&self) -> Option<&Error> {
        match self {
            Self::Refused(error) | Self::Unreached(error) | Self::Unknown(error) => error.downcast_ref(),
            Self::Conflict => None,
        }
    }
}

impl fmt::Display for UpdateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused(error) | Self::Unreached(error) | Self::Unknown(error)
                if f.alternate() && !error.is::<Error>() =>
            {
                write_with_causes(f, &error.to_string(), sources_of(&**error))
            }
            Self::Refused(error) | Self::Unreached(error) | Self::Unknown(error) => error.fmt(f),
            Self::Conflict => f.write_str("the origin has a newer version of the key"),
        }
    }
}

impl StdError for UpdateError {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        match self {
            // One step of a change may have been rejected after another was applied.
            Self::Unknown(error) if verdict_among_causes(&**error).is_some() => Some(self.verdict()),
            Self::Unknown(error) => error.source(),
            Self::Refused(error) | Self::Unreached(error) => error.source().or(Some(self.verdict())),
            Self::Conflict => Some(self.verdict()),
        }
    }
}

/// Returns the verdict of the outermost [`UpdateError`] under `error`.
fn verdict_among_causes(error: &dyn StdError) -> Option<WriteVerdict> {
    let mut causes = sources_of(error);
    causes.find_map(|cause| cause.downcast_ref().map(UpdateError::verdict).or(cause.downcast_ref())).copied()
}

/// Converts the error of a program's writer, which may have wrapped an [`UpdateError`].
pub fn to_update_error(error: LoadError) -> UpdateError {
    let error = match error.downcast::<UpdateError>() {
        Ok(error) => return *error,
        Err(error) => error,
    };
    let described = || Error::from_texts_of(&*error);
    match verdict_among_causes(&*error) {
        Some(WriteVerdict::Refused) => UpdateError::Refused(described().into()),
        Some(WriteVerdict::Premature) => UpdateError::premature(described()),
        Some(WriteVerdict::Unreached) => UpdateError::Unreached(described().into()),
        Some(WriteVerdict::Conflict) => UpdateError::Conflict,
        Some(WriteVerdict::Unknown) | None => UpdateError::Unknown(error),
    }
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

    /// Returns whether the origin may store other bytes than it is given, as a database with defaults or triggers does.
    /// A write-through put then loads the key again, and caches what it finds.
    fn reads_back(&self) -> bool {
        false
    }
}
