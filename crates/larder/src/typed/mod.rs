//! [`GroupOf`]: a group with keys and values of the program's own types.
//!
//! The cache holds bytes, so that any node and any language can read them. `key.rs` and `encoding.rs` convert to and
//! from them, and `decoded.rs` saves the conversion for hot keys.

mod builder;
mod decoded;
mod encoding;
mod events;
mod json_view;
mod key;
#[cfg(test)]
mod tests;

use std::{fmt, sync::Arc, time::Duration};

use larder_core::{
    Answer, Error, LoadError, Outcome, Value,
    group::{GET_MANY_MAX, TIMEOUT_DEFAULT},
    peer::Condition,
};

#[cfg(feature = "postcard")]
pub use self::encoding::Postcard;
pub use self::{
    builder::GroupOfBuilder,
    encoding::{Encoding, Json},
    events::Events,
    json_view::{TypedGroup, typed_loader_fn},
    key::{AsKey, GroupKey, KeyBuffer},
};
use self::{decoded::DecodedValues, encoding::ValueCodec};
use crate::Group;

/// A [`Group`] with keys of type `K` and values of type `V`, from [`Node::typed_group`](crate::Node::typed_group). Cheap
/// to clone.
///
/// ```
/// use std::time::Duration;
///
/// #[derive(serde::Serialize, serde::Deserialize, PartialEq, Debug)]
/// struct User { name: String, team: String }
///
/// async fn find_user(id: i64) -> Result<Option<User>, std::io::Error> {
///     Ok((id == 42).then(|| User { name: "Ada".into(), team: "red".into() }))
/// }
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder::Error> {
/// let node = larder::Node::builder().start().await?;
/// let users = node
///     .typed_group::<i64, User>("users")
///     .ttl(Duration::from_secs(300))
///     .tags(|user: &User| [format!("team:{}", user.team)])
///     .load(find_user)
///     .open()?;
/// assert_eq!(users.get(42).await?.map(|user| user.name), Some("Ada".into()));
/// assert_eq!(users.get(7).await?, None);
/// users.invalidate_tags(["team:red"]).await?;
/// # Ok(()) }
/// ```
pub struct GroupOf<K, V> {
    group: Group,
    codec: Arc<ValueCodec<V>>,
    decoded: Option<Arc<DecodedValues<V>>>,
    key: std::marker::PhantomData<fn(K) -> K>,
}

impl<K: GroupKey, V: 'static> GroupOf<K, V> {
    /// Returns the value of `key`, or `None` if it does not exist.
    ///
    /// # Errors
    ///
    /// See [`Group::get`]. Also [`ErrorKind::Origin`](crate::ErrorKind::Origin) if the cached bytes are not a `V`.
    pub async fn get(&self, key: impl AsKey<K>) -> Result<Option<V>, Error> {
        let (key, group) = (KeyBuffer::of(&key), self.group.core());
        match group.get_now(&key) {
            Some(answer) => self.decode_answer(&key, &answer),
            None => self.decode_answer(&key, &group.fetch(&key, TIMEOUT_DEFAULT).await?),
        }
    }

    /// Returns the value of `key`, and on a miss runs `load` in this task, once in the whole cluster. The group must
    /// have no loader. See [`Group::get_with`] for what happens when `load` fails, hangs or is overtaken by a write.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder::Error> {
    /// let node = larder::Node::builder().start().await?;
    /// let lengths = node.typed_group::<String, usize>("lengths").open()?;
    /// let text = String::from("borrowed by the closure");
    /// let length = lengths.get_with("text", async || Ok::<_, std::io::Error>(Some(text.len()))).await?;
    /// assert_eq!(length, Some(23));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// See [`Group::get_with`] and [`get`](Self::get).
    pub async fn get_with<F, E>(&self, key: impl AsKey<K>, load: impl FnOnce() -> F) -> Result<Option<V>, Error>
    where
        F: Future<Output = Result<Option<V>, E>>,
        E: Into<LoadError>,
    {
        let key = KeyBuffer::of(&key);
        let load = move || async move { self.codec.encode_loaded(load().await.map_err(Into::into)?) };
        self.decode_answer(&key, &self.group.core().get_with(&*key, load).await?)
    }

    /// Gets any number of keys, and returns each with its result, in order. Keys with the same owner share requests.
    pub async fn get_many<Q: AsKey<K>>(&self, keys: impl IntoIterator<Item = Q>) -> Vec<(Q, Result<Option<V>, Error>)> {
        let keys: Vec<Q> = keys.into_iter().collect();
        let encoded: Vec<KeyBuffer> = keys.iter().map(KeyBuffer::of).collect();
        let mut results = Vec::with_capacity(keys.len());
        for batch in encoded.chunks(GET_MANY_MAX) {
            match self.group.core().get_many(batch, TIMEOUT_DEFAULT).await {
                Ok(answers) => {
                    results.extend(batch.iter().zip(answers).map(|(key, answer)| self.decode_answer(key, &answer?)));
                }
                Err(error) => results.extend(batch.iter().map(|_| Err(error.clone()))),
            }
        }
        keys.into_iter().zip(results).collect()
    }

    /// Stores a value. Once this returns, no node serves an older one.
    ///
    /// The value also reaches the origin if the group [writes through](GroupOfBuilder::write_through) or
    /// [behind](GroupOfBuilder::write_behind). Otherwise it changes only the cache, so update the origin first.
    ///
    /// # Errors
    ///
    /// See [`Group::put`]. Also [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if the value can't be encoded or has
    /// more than 15 tags.
    pub async fn put(&self, key: impl AsKey<K>, value: &V) -> Result<(), Error> {
        self.store(KeyBuffer::of(&key), self.codec.encode(value)?, None).await
    }

    /// Like [`put`](Self::put), with a ttl in the place of the group's.
    ///
    /// # Errors
    ///
    /// As for [`put`](Self::put).
    pub async fn put_with_ttl(&self, key: impl AsKey<K>, value: &V, ttl: Duration) -> Result<(), Error> {
        self.store(KeyBuffer::of(&key), self.codec.encode(value)?, Some(ttl)).await
    }

    /// Deletes a value, also from the origin if the group writes to it.
    ///
    /// # Errors
    ///
    /// See [`Group::delete`].
    pub async fn delete(&self, key: impl AsKey<K>) -> Result<(), Error> {
        self.group.delete(KeyBuffer::of(&key)).await
    }

    /// Removes `key` from the cache on every node. A load that is in flight is not cached.
    ///
    /// # Errors
    ///
    /// See [`Group::invalidate`].
    pub async fn invalidate(&self, key: impl AsKey<K>) -> Result<(), Error> {
        self.group.invalidate(KeyBuffer::of(&key)).await
    }

    /// Invalidates all values that have any of these [tags](GroupOfBuilder::tags), on every node.
    ///
    /// # Errors
    ///
    /// See [`Group::invalidate_tags`].
    pub async fn invalidate_tags<T: AsRef<[u8]>>(&self, tags: impl IntoIterator<Item = T>) -> Result<(), Error> {
        self.group.invalidate_tags(tags).await
    }

    /// Invalidates all values in the group, on every node.
    ///
    /// # Errors
    ///
    /// See [`Group::invalidate_all`].
    pub async fn invalidate_all(&self) -> Result<(), Error> {
        self.group.invalidate_all().await
    }

    /// Subscribes to the loads and removals of the keys that this node owns.
    #[must_use]
    pub fn events(&self) -> Events<K> {
        Events::new(self.group.events())
    }

    /// Returns the group of bytes behind this one.
    #[must_use]
    pub fn group(&self) -> &Group {
        &self.group
    }

    async fn store(&self, key: KeyBuffer, value: Value, ttl: Option<Duration>) -> Result<(), Error> {
        self.group.core().put(key, value, ttl, Condition::Always, TIMEOUT_DEFAULT).await.map(drop)
    }

    /// Decodes an answer. The cache has already decided that it may be served, so a kept value can't be stale.
    #[inline]
    fn decode_answer(&self, key: &[u8], answer: &Answer) -> Result<Option<V>, Error> {
        let Some(value) = &answer.value else { return Ok(None) };
        match (&self.decoded, answer.version, answer.outcome) {
            (Some(decoded), Some(version), Outcome::Hit(_)) => {
                decoded.get_or_insert(key, version, || self.codec.decode(value)).map(Some)
            }
            _ => self.codec.decode(value).map(Some),
        }
    }
}

impl<K, V> Clone for GroupOf<K, V> {
    fn clone(&self) -> Self {
        Self { group: self.group.clone(), codec: self.codec.clone(), decoded: self.decoded.clone(), key: self.key }
    }
}

impl<K, V> fmt::Debug for GroupOf<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("GroupOf").field(self.group.core().name()).finish()
    }
}
