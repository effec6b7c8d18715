//! [`FillTicket`]: the right to load a missing key for the whole cluster.

use std::{fmt, sync::Arc, time::Duration};

use super::FillPath;
use crate::{
    Error, ErrorKind, Key, Value, Version,
    group::{limits::TIMEOUT_DEFAULT, write::WriteOptions},
    message::{Condition, WriteOp},
};

/// The right to load a missing key, from [`Group::get_or_ticket`](crate::Group::get_or_ticket). Dropping it lets the
/// next waiter load.
///
/// ```
/// use std::time::Duration;
/// use larder_core::{Error, Group, Value, group::Fill};
///
/// async fn greeting(group: &Group) -> Result<Option<Value>, Error> {
///     match group.get_or_ticket("greeting", Duration::from_secs(1), Duration::from_secs(5)).await? {
///         Fill::Found(answer) => Ok(answer.value),
///         Fill::Ticket(ticket) => {
///             let value = Value::from("hello");
///             ticket.fill(value.clone(), None).await?;
///             Ok(Some(value))
///         }
///     }
/// }
/// ```
#[must_use = "other callers wait until the ticket is used or dropped"]
pub struct FillTicket {
    fills: Arc<FillPath>,
    key: Key,
    id: Version,
    fill_time: Duration,
    /// Whether dropping the ticket must close it at the owner.
    is_held: bool,
}

impl FillTicket {
    pub(super) fn new(fills: Arc<FillPath>, key: Key, id: Version, fill_time: Duration) -> Self {
        Self { fills, key, id, fill_time, is_held: true }
    }

    pub(super) fn fill_time(&self) -> Duration {
        self.fill_time
    }

    /// Stores the loaded value and wakes the waiters. `ttl` overrides the group's.
    /// Returns `false` and stores nothing if the ticket has expired, or if a write, an invalidation or a change
    /// of owner overtook it (F2).
    ///
    /// # Errors
    ///
    /// As for [`Group::put`](crate::Group::put). The next waiter then loads the key.
    pub async fn fill(self, value: Value, ttl: Option<Duration>) -> Result<bool, Error> {
        self.complete(Some(value), ttl).await
    }

    /// Tells the waiters that the key does not exist, and caches that for the group's `negative_ttl`. Returns `false`
    /// in the same cases as [`fill`](Self::fill).
    ///
    /// # Errors
    ///
    /// As for [`Group::delete`](crate::Group::delete). The next waiter then loads the key.
    pub async fn not_found(self) -> Result<bool, Error> {
        self.complete(None, None).await
    }

    /// Returns the ticket's ID for a client to use later, and leaves the ticket open. The client fills the key with a
    /// put, or reports "not found" with a delete, under [`Condition::IfVersion`] of the ID. It can also
    /// [abandon](crate::Group::abandon_ticket) the ticket.
    #[must_use]
    pub fn into_id(mut self) -> Version {
        self.is_held = false;
        self.id
    }

    pub(super) async fn complete(mut self, value: Option<Value>, ttl: Option<Duration>) -> Result<bool, Error> {
        let op = value.map_or(WriteOp::Delete, |value| WriteOp::Put { value, ttl });
        let options = WriteOptions { condition: Condition::IfVersion(self.id), ..WriteOptions::default() };
        let is_stored = match self.fills.writes.write(self.key.as_bytes(), op, options).await {
            Ok(_) => true,
            Err(error) if error.kind() == ErrorKind::VersionMismatch => false,
            Err(error) => return Err(error),
        };
        self.is_held = false;
        Ok(is_stored)
    }
}

impl Drop for FillTicket {
    fn drop(&mut self) {
        if !self.is_held {
            return;
        }
        let (fills, key, id) = (self.fills.clone(), self.key.clone(), self.id);
        // If the owner is unreachable, the ticket expires by itself.
        self.fills.cluster.runtime().spawn(async move {
            if let Err(error) = fills.abandon_ticket(key.as_bytes(), id, TIMEOUT_DEFAULT).await {
                tracing::debug!(group = %fills.cache.name(), %error, "failed to give back a fill ticket");
            }
        });
    }
}

impl fmt::Debug for FillTicket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FillTicket").field("key", &self.key).field("id", &self.id).finish_non_exhaustive()
    }
}
