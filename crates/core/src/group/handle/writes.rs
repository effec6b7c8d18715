//! The methods of [`Group`] that change or invalidate values.

use std::{sync::Arc, time::Duration};

use super::Group;
use crate::{
    Error, ErrorKind, Key, Value, Version,
    group::{
        editor::{
            Editor,
            built_in::{Increment, SetTtl},
        },
        invalidation::KeyRemoval,
        marks::MARKS_AT_ONCE_MAX,
        write::WriteOptions,
    },
    message::{Condition, WriteOp},
    ports::change_feed::ChangeFeed,
    store::Mark,
};

impl Group {
    /// Stores a value on the key's owner, and in the origin if the group writes to it. `ttl` overrides the group's ttl.
    /// Returns the new version if the peer transport reports it.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::ReadOnly`] if the group has an origin but does not write to it.
    /// - [`ErrorKind::TooLarge`] if the value exceeds the size limit.
    /// - [`ErrorKind::VersionMismatch`] if `condition` is not met.
    /// - [`ErrorKind::OwnerUnreachable`] if no owner accepted the write. Nothing was written.
    /// - [`ErrorKind::Origin`] if the origin rejected the write.
    /// - [`ErrorKind::Indeterminate`] if the write may or may not have been applied.
    pub async fn put(
        &self,
        key: impl AsRef<[u8]>,
        value: Value,
        ttl: Option<Duration>,
        condition: Condition,
        timeout: Duration,
    ) -> Result<Option<Version>, Error> {
        let options = WriteOptions { condition, timeout, ..WriteOptions::default() };
        self.0.paths.writes.write(key.as_ref(), WriteOp::Put { value, ttl }, options).await
    }

    /// Deletes a value from the cache, and from the origin if the group writes to it. If the origin is read-only, the
    /// next get loads the value again.
    ///
    /// # Errors
    ///
    /// As for [`put`](Self::put).
    pub async fn delete(
        &self,
        key: impl AsRef<[u8]>,
        condition: Condition,
        timeout: Duration,
    ) -> Result<Option<Version>, Error> {
        self.write(key, WriteOp::Delete, WriteOptions { condition, timeout, ..WriteOptions::default() }).await
    }

    /// Removes `key` from the cache on all nodes. The origin is not modified.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Indeterminate`] if it was not confirmed in time, or needs a member of a static list that refuses
    ///   connections. Call again until it succeeds. This node also repeats it in the background, as it does if the caller
    ///   cancels, but only for as long as it runs. Without an origin, such a repeat keeps the values that were written
    ///   since.
    /// - [`ErrorKind::Overloaded`] if the group has no origin, and too many invalidations are being repeated.
    /// - [`ErrorKind::NoAuthority`] if this node has no quorum.
    pub async fn invalidate(&self, key: impl AsRef<[u8]>, timeout: Duration) -> Result<(), Error> {
        self.0.paths.invalidations.invalidate_key(key.as_ref(), KeyRemoval::PLAIN, timeout).await.map(drop)
    }

    /// Removes several keys from the cache on all nodes.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Invalid`] and changes nothing if a key is malformed or there are more than
    /// [`INVALIDATE_MANY_MAX`](crate::group::INVALIDATE_MANY_MAX). Otherwise returns the first error, which does not
    /// keep the other keys from being invalidated.
    pub async fn invalidate_many<K: AsRef<[u8]>>(&self, keys: &[K], timeout: Duration) -> Result<(), Error> {
        self.0.paths.invalidations.invalidate_keys(keys, timeout).await
    }

    /// Performs a put, delete or invalidation with the given options.
    ///
    /// # Errors
    ///
    /// As for [`put`](Self::put), and [`ErrorKind::Invalid`] if the idempotency key is too long.
    pub async fn write(
        &self,
        key: impl AsRef<[u8]>,
        op: WriteOp,
        options: WriteOptions,
    ) -> Result<Option<Version>, Error> {
        if self.0.paths.writes.is_invalidation(&op, options.condition) {
            let removal = KeyRemoval { op, idempotency_key: options.idempotency_key };
            return self.0.paths.invalidations.invalidate_key(key.as_ref(), removal, options.timeout).await;
        }
        self.0.paths.writes.write(key.as_ref(), op, options).await
    }

    /// Adds `by` to a counter atomically, and returns the sum. A counter is a signed 64-bit integer in decimal text.
    /// A missing key counts as 0 and gets `ttl_if_new`, or else the group's ttl. An existing key keeps its expiry.
    /// An increment that the caller cancels may still take effect.
    ///
    /// # Errors
    ///
    /// As for [`set_ttl`](Self::set_ttl), and [`ErrorKind::Invalid`] if the value is no counter or the sum overflows.
    pub async fn increment(
        &self,
        key: &Key,
        by: i64,
        ttl_if_new: Option<Duration>,
        timeout: Duration,
    ) -> Result<i64, Error> {
        Increment::sum_of(&self.edits().edit(key, Increment.name(), Increment::steps(by, ttl_if_new), timeout).await?)
    }

    /// Sets the remaining ttl of `key`, and returns `false` if the key is missing. With `None` the key never expires,
    /// and zero removes it.
    ///
    /// # Errors
    ///
    /// As for [`put`](Self::put), and [`ErrorKind::Invalid`] if the group has an origin.
    pub async fn set_ttl(&self, key: &Key, ttl: Option<Duration>, timeout: Duration) -> Result<bool, Error> {
        Ok(SetTtl::has_found(&self.edits().edit(key, SetTtl.name(), SetTtl::steps(ttl), timeout).await?))
    }

    /// Invalidates every cached value that has one of `tags`, on all nodes. The origin is not modified.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Invalid`] if there are more than [`MARKS_AT_ONCE_MAX`] tags, or the peer transport is HTTP.
    /// - Otherwise as for [`invalidate`](Self::invalidate). Every member has to confirm.
    pub async fn invalidate_tags<T: AsRef<[u8]>>(&self, tags: &[T], timeout: Duration) -> Result<(), Error> {
        if tags.len() > MARKS_AT_ONCE_MAX {
            let message = format!("{} tags in one request: the limit is {MARKS_AT_ONCE_MAX}", tags.len());
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        self.0.paths.invalidations.invalidate_tags(tags, timeout).await
    }

    /// Invalidates every cached value of the group, on all nodes. The origin is not modified.
    ///
    /// # Errors
    ///
    /// As for [`invalidate_tags`](Self::invalidate_tags).
    pub async fn invalidate_all(&self, timeout: Duration) -> Result<(), Error> {
        self.0.paths.invalidations.invalidate_marks(vec![Mark::All], timeout).await
    }

    /// Invalidates the changes that `feed` reports, on all nodes, for as long as this future runs.
    ///
    /// Call this on every node, and keep it running until the node has shut down. Two nodes listen. After a period
    /// without a listener the whole group is invalidated, which requires the gRPC transport.
    pub async fn follow_feed(self, feed: Arc<dyn ChangeFeed>) -> ! {
        self.0.parts.origin.note_feed();
        self.0.paths.feed.follow(feed).await
    }

    /// Waits until every commit of the origin from before this call has been applied on all nodes, so that later gets
    /// see it. The origin must follow its query, as PostgreSQL's does with `follow`.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) for another origin, and
    /// [`ErrorKind::NoAuthority`](crate::ErrorKind::NoAuthority) if the group is not followed at present, or is not
    /// current within `timeout`.
    pub async fn sync(&self, timeout: Duration) -> Result<(), Error> {
        self.0.parts.cluster.runtime().run(|| self.0.paths.feed.sync(timeout)).await
    }
}
