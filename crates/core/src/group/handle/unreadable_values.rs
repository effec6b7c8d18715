//! What a typed group needs for a value of another release that may be an unflushed write, which nothing may replace.

use super::Group;
use crate::{Error, Value, Version};

#[doc(hidden)]
impl Group {
    /// Reports the value with this `version` to its owner as unreadable, and loads nothing.
    ///
    /// # Errors
    ///
    /// Fails with a retryable error if the value may be an unflushed write.
    pub async fn check_flushed(&self, key: &[u8], version: Version) -> Result<(), Error> {
        self.0.paths.substitutes.check_flushed(key, version).await
    }

    /// Returns what the origin holds for `key`, which may be older than an unflushed write, and caches nothing.
    ///
    /// # Errors
    ///
    /// Fails if the load does.
    pub async fn load_uncached(&self, key: &[u8]) -> Result<Option<Value>, Error> {
        self.0.paths.substitutes.load_uncached(key).await
    }
}
