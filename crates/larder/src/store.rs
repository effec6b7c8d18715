//! [`store_fn`], which turns a closure into a store.

use std::future::Future;

use futures_util::future::BoxFuture;
use larder_core::{Store, Update, UpdateError};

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
