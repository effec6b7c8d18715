//! [`store_fn`], which turns a closure into a store.

use std::{fmt::Display, future::Future};

use futures_util::future::BoxFuture;
use larder_core::{Change, Error, ErrorKind, Store, Update, UpdateError};
use serde::de::DeserializeOwned;

/// A store that calls a closure; see [`store_fn`].
pub struct StoreFn<F>(F);

/// Creates a store from an async closure that applies an [`Update`]. Return [`UpdateError::Refused`] only if the origin
/// is certainly unchanged. If the outcome is uncertain, return [`UpdateError::Unknown`].
///
/// ```
/// use larder::{UpdateError, untyped::{Change, store_fn}};
///
/// let reads_only = store_fn(|update| async move {
///     match update.change {
///         Change::Put(value) => Err(UpdateError::refused(format!("{} bytes are too many", value.len()))),
///         Change::Delete => Ok(()),
///     }
/// });
/// # let _ = reads_only;
/// ```
pub fn store_fn<F, Fut>(update: F) -> StoreFn<F>
where
    F: Fn(Update) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<(), UpdateError>> + Send + 'static,
{
    StoreFn(update)
}

impl<F, Fut> Store for StoreFn<F>
where
    F: Fn(Update) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<(), UpdateError>> + Send + 'static,
{
    fn update(&self, update: Update) -> BoxFuture<'_, Result<(), UpdateError>> {
        Box::pin((self.0)(update))
    }
}

/// Like [`store_fn`], but also passes the closure the value, decoded from JSON into `T`. The value is `None` for a
/// delete.
///
/// ```
/// #[derive(serde::Deserialize)]
/// struct User { name: String }
///
/// let store = larder::typed_store_fn(|update, user: Option<User>| async move {
///     println!("{:?} is {:?} as of {}", update.key, user.map(|user| user.name), update.version);
///     Ok(())
/// });
/// # let _ = store;
/// ```
pub fn typed_store_fn<F, Fut, T>(update: F) -> impl Store
where
    F: Fn(Update, Option<T>) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<(), UpdateError>> + Send + 'static,
    T: DeserializeOwned + Send + 'static,
{
    store_fn(move |change: Update| {
        let value = match &change.change {
            Change::Put(value) => serde_json::from_slice(value).map(Some),
            Change::Delete => Ok(None),
        };
        // Do not call the origin if the value failed to decode.
        let decoded = value.map(|value| update(change, value));
        async move {
            match decoded {
                Ok(updating) => updating.await,
                Err(error) => Err(malformed_value_error(error)),
            }
        }
    })
}

/// Refuses a write for the client's mistake, so that it is not reported as a failure of the origin.
pub(crate) fn malformed_write_error(message: &str) -> UpdateError {
    UpdateError::Refused(Error::new(ErrorKind::Invalid, message).into())
}

pub(crate) fn malformed_value_error(problem: impl Display) -> UpdateError {
    malformed_write_error(&format!("the value is not of the group's type: {problem}"))
}
