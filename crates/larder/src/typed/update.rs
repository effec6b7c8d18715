//! Atomic changes of one value: [`GroupOf::update`] by compare-and-set, and [`GroupOf::increment`] at the owner.

use std::time::Duration;

use larder_core::{Answer, Error, ErrorKind, Key, group::TIMEOUT_MAX, peer::Condition};
use tokio::time::{Instant, sleep, timeout_at};

use super::{AsKey, GroupKey, GroupOf};

/// The pause before the next attempt grows by this with each conflict, up to [`CONFLICT_BACKOFF_MAX`].
const CONFLICT_BACKOFF_STEP: Duration = Duration::from_millis(1);

/// The longest pause between attempts. Each node has only one contender per key, so this can be short.
const CONFLICT_BACKOFF_MAX: Duration = Duration::from_millis(50);

/// The longest pause while the owner can't cache the key, as after a write with an unknown outcome. It then rejects
/// every condition, and each attempt costs the origin a load.
const UNCACHED_BACKOFF_MAX: Duration = Duration::from_secs(1);

/// A newer release may be able to read the value. If none can, only a write replaces it, because there is no loader.
const UNREADABLE_ADVICE: &str = "so use the newer release if a deploy is running. Otherwise a retry fails too: put or \
    delete the key, or raise the schema version, so that old values count as missing";

impl<K: GroupKey, V: 'static> GroupOf<K, V> {
    /// Replaces the value of `key` with what `change` makes of it, atomically, and returns the new value. `None` stands
    /// for a missing value, so returning it deletes the key. The write goes wherever a [`put`](Self::put) would, and
    /// starts the ttl anew.
    ///
    /// If another writer comes first, `change` is called again with that writer's value. A write whose outcome is unknown
    /// is never repeated.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder::Error> {
    /// # let node = larder::Node::builder().start().await?;
    /// let counts = node.typed_group::<String, u64>("counts").open()?;
    /// counts.update("a", |old| Some(old.unwrap_or(0) + 1)).await?;
    /// assert_eq!(counts.update("a", |old| Some(old.unwrap_or(0) + 1)).await?, Some(2));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// As for [`get`](Self::get) and [`put`](Self::put). Only [`ErrorKind::Indeterminate`] may have changed the value.
    ///
    /// - [`ErrorKind::OwnerUnreachable`] if the old value is from a release with other fields. In a group without a
    ///   loader, that lasts until the key is put or deleted, or expires.
    /// - [`ErrorKind::Origin`] if the old value is not a `V` and the group has no loader.
    /// - [`ErrorKind::Overloaded`] if 1,024 updates of the key are waiting on this node.
    /// - [`ErrorKind::TimedOut`] after a minute of conflicts. The owner can only compare values that it caches.
    pub async fn update(
        &self,
        key: impl AsKey<K>,
        mut change: impl FnMut(Option<V>) -> Option<V>,
    ) -> Result<Option<V>, Error> {
        let (key, group, deadline) = (self.checked_key(&key)?, self.group.core(), Instant::now() + TIMEOUT_MAX);
        // The callers on a node take turns. Otherwise all but one of them would lose each round.
        let mut turn = self.shared.updates.write(&Key::copy_from(&key)?).ok_or_else(|| {
            Error::new(ErrorKind::Overloaded, "too many updates of the key are waiting: nothing was written, try again")
        })?;
        let runtime = group.node().runtime();
        runtime.run(|| timeout_at(deadline, turn.turn())).await.map_err(|_| contended_error())?;
        let (mut backoff, mut last_read) = (Duration::ZERO, None);
        while Instant::now() < deadline {
            let read = self.read_for_update(&key).await?;
            let (old, condition) = self.decode_for_update(&read)?;
            let new = change(old);
            let written = match &new {
                Some(value) => self.store(&key, self.encode_put(&key, value)?, condition).await,
                None if condition == Condition::IfAbsent => Ok(()),
                None => group.delete(&*key, condition, group.default_timeout()).await.map(drop),
            };
            match written {
                Err(error) if error.kind() == ErrorKind::VersionMismatch => {}
                written => return written.map(|()| new),
            }
            if !backoff.is_zero() {
                runtime.run(|| sleep(backoff)).await;
            }
            // If the value has not changed, the conflict was with no other writer.
            backoff = if group.has_origin() && read.value.is_some() && read.value == last_read {
                (backoff * 2).clamp(CONFLICT_BACKOFF_MAX, UNCACHED_BACKOFF_MAX)
            } else {
                (backoff + CONFLICT_BACKOFF_STEP).min(CONFLICT_BACKOFF_MAX)
            };
            last_read = read.value;
        }
        Err(contended_error())
    }

    /// Gets the current value, and has it loaded again if it is from another release.
    async fn read_for_update(&self, key: &[u8]) -> Result<Answer, Error> {
        let (group, codec) = (self.group.core(), &*self.shared.codec);
        let is_own = |value: &_| codec.is_own(value);
        let mut answer = group.get(key, group.default_timeout()).await?;
        if group.has_origin() && !answer.value.as_ref().is_none_or(is_own) {
            group.counters().undecodable_values().add(1);
            answer = group.substitutes().replace_unreadable(key, answer, &is_own, false).await?;
        }
        Ok(answer)
    }

    /// Returns the value of `answer`, and the condition that it is still current.
    fn decode_for_update(&self, answer: &Answer) -> Result<(Option<V>, Condition), Error> {
        let (group, codec) = (self.group.core(), &*self.shared.codec);
        let Some(value) = &answer.value else { return Ok((None, Condition::IfAbsent)) };
        let version = answer.version.ok_or_else(|| {
            Error::new(ErrorKind::Invalid, "the key's owner reports no versions, which an update needs: use gRPC")
        })?;
        if !codec.has_own_version(value) {
            return Ok((None, Condition::IfVersion(version)));
        }
        let old = codec.decode_whole(value, UNREADABLE_ADVICE).map_err(|error| {
            // Nothing is going to replace such bytes, so fail as a get does instead of inviting a retry.
            let is_final = !group.has_origin() && !codec.can_decode(value);
            if is_final { Error::origin(error.message()) } else { error }
        })?;
        Ok((Some(old), Condition::IfVersion(version)))
    }
}

impl<K: GroupKey> GroupOf<K, i64> {
    /// Adds `by` to the value of `key` and returns the sum, as [`Group::increment`](crate::untyped::Group::increment) does.
    /// Unlike [`update`](Self::update), it keeps the expiry, and takes one request however many callers contend.
    ///
    /// # Errors
    ///
    /// As for [`Group::increment`](crate::untyped::Group::increment). Also [`ErrorKind::Invalid`] if the group has tags,
    /// `ttl_of`, a schema version or an encoding that does not write decimal text, because the owner applies none.
    pub async fn increment(&self, key: impl AsKey<K>, by: i64, ttl_if_new: Option<Duration>) -> Result<i64, Error> {
        let codec = &*self.shared.codec;
        let is_decimal = codec.encoding.encode(&-10).is_ok_and(|sample| sample[..] == *b"-10");
        if !is_decimal || codec.schema_version != 0 || codec.tags_of.is_some() || codec.ttl_of.is_some() {
            let message = "increment needs a JSON group without tags, ttl_of or a schema version: use update";
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        self.group.increment(self.checked_key(&key)?, by, ttl_if_new).await
    }
}

fn contended_error() -> Error {
    let message = "the key kept changing for a minute, or its value can't be cached: nothing was written";
    Error::new(ErrorKind::TimedOut, message)
}
