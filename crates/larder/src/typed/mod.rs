//! [`GroupOf`]: a group with keys and values of the program's own types.
//!
//! The cache holds bytes, so that any node and any language can read them. `key.rs` and `codec.rs` convert to and from
//! them, and `decoded.rs` saves the conversion for hot keys. During a deploy the bytes may come from another release,
//! so a value that has another `shape/` or can't be decoded counts as a miss if it can be loaded again.

mod builder;
mod codec;
mod decoded;
mod encoding;
mod events;
mod inspect;
mod json_completion;
mod json_loss;
mod key;
mod origin;
mod parts;
mod shape;
#[cfg(test)]
mod tests;
mod unwritten;
mod update;

use std::{fmt, sync::Arc, time::Duration};

use futures_util::future::{BoxFuture, join_all};
use larder_core::{
    Answer, Error, ErrorKind, Excerpt, LoadError, Outcome, Value, flight::Flights, group::GET_MANY_MAX,
    peer::Condition, store::Tier,
};

#[cfg(feature = "postcard")]
pub use self::encoding::Postcard;
pub use self::{
    builder::GroupOfBuilder,
    encoding::{Encoding, Json},
    events::Events,
    key::{AsKey, GroupKey, KeyBuffer},
    parts::Parts,
    shape::Shape,
};
use self::{codec::ValueCodec, decoded::DecodedValues, key::parse_exact};
use crate::untyped::Group;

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
    shared: Arc<Shared<V>>,
    key: std::marker::PhantomData<fn(K) -> K>,
}

/// What the clones of a [`GroupOf`] share.
struct Shared<V> {
    codec: Arc<ValueCodec<V>>,
    decoded: Option<DecodedValues<V>>,
    /// Queues this node's updates of each key.
    updates: Flights<()>,
    /// Whether a key's bytes are turned back into a `K`, for the loader or for `ttl_of`.
    parses_keys: bool,
}

/// An encoded value with a ttl in the place of the group's.
type EncodedPut = (Value, Option<Duration>);

impl<K: GroupKey, V: 'static> GroupOf<K, V> {
    /// Returns the value of `key`, or `None` if it does not exist. A cached value is loaded again if it was written for
    /// another shape of `V`, or can't be decoded.
    ///
    /// # Errors
    ///
    /// See [`Group::get`]. Also:
    ///
    /// - [`ErrorKind::Invalid`] if the loader could not restore the key from its bytes.
    /// - [`ErrorKind::Origin`] if the cached bytes are not a `V` and the group has no loader.
    /// - [`ErrorKind::OwnerUnreachable`] if they are an unflushed write that this release can't make a whole `V` of.
    pub async fn get(&self, key: impl AsKey<K>) -> Result<Option<V>, Error> {
        let (key, group) = (KeyBuffer::of(&key), self.group.core());
        let cached = group.get_now(&key);
        // The usual hit moves neither the answer nor the value.
        if let Some(answer) = &cached
            && let found @ Ok(Some(_)) = self.decode(&key, answer)
        {
            return found;
        }
        let answer = match cached {
            Some(answer) => answer,
            None => {
                self.check_key(&key)?;
                group.fetch(&key, group.default_timeout()).await?
            }
        };
        if let Some(result) = self.read(&key, &answer) {
            return result;
        }
        let answer = self.reload(&key, answer).await?;
        self.decode(&key, &answer)
    }

    /// Returns the value of `key` if the cluster has it cached and it is fresh. It never calls the loader.
    ///
    /// # Errors
    ///
    /// As for [`get`](Self::get), but no stand-in answers for an unreachable owner, and an unflushed write of another
    /// shape is always an error.
    pub async fn peek(&self, key: impl AsKey<K>) -> Result<Option<V>, Error> {
        let (key, group) = (self.checked_key(&key)?, self.group.core());
        let Some(answer) = group.peek(&key, group.default_timeout()).await? else { return Ok(None) };
        if let Some(result) = self.read(&key, &answer) {
            return result;
        }
        if let Some(version) = answer.version.filter(|_| group.cache().writes_behind()) {
            group.substitutes().check_flushed(&key, version).await?;
        }
        Ok(None)
    }

    /// Returns the value of `key`, and on a miss runs `load` in this task, once in the whole cluster. The group must
    /// have no loader. See [`Group::get_with`] for what happens when `load` fails, hangs or is overtaken by a write.
    /// A cached value that can't be decoded is replaced.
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
        let (key, group, codec) = (self.checked_key(&key)?, self.group.core(), &*self.shared.codec);
        let (mut load, mut is_replacing) = (Some(load), false);
        loop {
            let (key, unused) = (&*key, &mut load);
            let run = move || async move {
                let load = unused.take().ok_or("the closure has run already")?;
                let loaded = load().await.map_err(Into::into)?;
                Ok(codec.encode_loaded(key, loaded)?)
            };
            let answer = group.fills()?.get_with(key, &|value| codec.can_decode(value), is_replacing, run).await?;
            // Only a second attempt tests values before it takes them, so that a hit is decoded once.
            match self.decode(key, &answer) {
                Err(_) if !is_replacing => group.counters().undecodable_values().add(1),
                result => return result,
            }
            is_replacing = true;
        }
    }

    /// Gets any number of keys, and returns each with its result, in order. Keys with the same owner share requests, and
    /// calls of a [batch loader](GroupOfBuilder::load_many).
    pub async fn get_many<Q: AsKey<K>>(&self, keys: impl IntoIterator<Item = Q>) -> Vec<(Q, Result<Option<V>, Error>)> {
        let keys: Vec<Q> = keys.into_iter().collect();
        let encoded: Vec<KeyBuffer> = keys.iter().map(KeyBuffer::of).collect();
        let (group, mut results) = (self.group.core(), Vec::with_capacity(keys.len()));
        for batch in encoded.chunks(GET_MANY_MAX) {
            let answers = group.get_many(batch, group.default_timeout()).await;
            let answers = answers.unwrap_or_else(|error| vec![Err(error); batch.len()]);
            let mut reloads = Vec::new();
            for (key, answer) in batch.iter().zip(answers) {
                let place = results.len();
                results.push(answer.and_then(|answer| {
                    self.read(key, &answer).unwrap_or_else(|| {
                        reloads.push(async move { (place, key, self.reload(key, answer).await) });
                        Ok(None)
                    })
                }));
            }
            for (place, key, answer) in join_all(reloads).await {
                results[place] = answer.and_then(|answer| self.decode(key, &answer));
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
    /// See [`Group::put`]. Also [`ErrorKind::Invalid`] if the value would not come back as it is or has over 1,024
    /// tags, and [`ErrorKind::OwnerUnreachable`] if the owner's writer is of a release that would lose a part of it.
    pub async fn put(&self, key: impl AsKey<K>, value: &V) -> Result<(), Error> {
        let key = self.checked_key(&key)?;
        self.store(&key, self.encode_put(&key, value)?, Condition::Always).await
    }

    /// Like [`put`](Self::put), with a ttl in the place of the group's and of [`ttl_of`](GroupOfBuilder::ttl_of).
    ///
    /// # Errors
    ///
    /// As for [`put`](Self::put).
    pub async fn put_with_ttl(&self, key: impl AsKey<K>, value: &V, ttl: Duration) -> Result<(), Error> {
        let key = self.checked_key(&key)?;
        let (value, _) = self.encode_put(&key, value)?;
        self.store(&key, (value, Some(ttl)), Condition::Always).await
    }

    /// Makes the value of `key` expire `ttl` from now, or with `None` never. Returns `false` if there is no value.
    ///
    /// # Errors
    ///
    /// See [`Group::set_ttl`].
    pub async fn set_ttl(&self, key: impl AsKey<K>, ttl: Option<Duration>) -> Result<bool, Error> {
        self.group.set_ttl(self.checked_key(&key)?, ttl).await
    }

    /// Deletes a value, also from the origin if the group writes to it.
    ///
    /// # Errors
    ///
    /// See [`Group::delete`].
    pub async fn delete(&self, key: impl AsKey<K>) -> Result<(), Error> {
        self.group.delete(self.checked_key(&key)?).await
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

    fn checked_key(&self, key: &impl AsKey<K>) -> Result<KeyBuffer, Error> {
        let key = KeyBuffer::of(key);
        self.check_key(&key).map(|()| key)
    }

    /// Fails for a key that the loader would take for an HTTP client's mistake, and report as "not found".
    fn check_key(&self, key: &[u8]) -> Result<(), Error> {
        if !self.shared.parses_keys || parse_exact::<K>(key).is_some() {
            return Ok(());
        }
        let (text, name) = (Excerpt(larder_core::internal::Escaped(key)), std::any::type_name::<K>());
        let message = format!("the key \"{text}\" does not parse back: make Display and FromStr of {name} agree");
        Err(Error::new(ErrorKind::Invalid, message))
    }

    fn encode_put(&self, key: &[u8], value: &V) -> Result<EncodedPut, Error> {
        let codec = &self.shared.codec;
        let encoded = if has_writer(&self.group) { codec.encode_for_writer(value) } else { codec.encode_put(value) }?;
        Ok((encoded, codec.ttl(key, value)))
    }

    async fn store(&self, key: &[u8], (value, ttl): EncodedPut, condition: Condition) -> Result<(), Error> {
        let group = self.group.core();
        group.put(key, value, ttl, condition, group.default_timeout()).await.map(drop)
    }

    /// Returns the result of a get, or `None` if the value has to be [loaded again](Self::reload).
    #[inline]
    fn read(&self, key: &[u8], answer: &Answer) -> Option<Result<Option<V>, Error>> {
        let error = match self.decode(key, answer) {
            Ok(None) => return Some(self.check_key(key).map(|()| None)),
            Ok(value) => return Some(Ok(value)),
            Err(error) => error,
        };
        let group = self.group.core();
        group.counters().undecodable_values().add(1);
        // Without a loader, the bytes may be the only copy. A new schema version declares the old values void.
        let is_void = answer.value.as_ref().is_some_and(|value| !self.shared.codec.has_own_version(value));
        (!group.has_origin()).then(|| if is_void { Ok(None) } else { Err(error) })
    }

    /// Replaces an answer that can't be decoded. Boxed, to keep the future of a hit small.
    fn reload<'a>(&'a self, key: &'a [u8], answer: Answer) -> BoxFuture<'a, Result<Answer, Error>> {
        let (group, codec) = (self.group.core(), &*self.shared.codec);
        Box::pin(async move {
            match group
                .substitutes()
                .replace_unreadable(key, answer.clone(), &|value| codec.can_decode(value), true)
                .await
            {
                Err(error) if group.cache().writes_behind() && error.kind() == ErrorKind::OwnerUnreachable => {
                    Self::complete_unflushed(group, codec, key, answer).await?.ok_or(error)
                }
                replaced => replaced,
            }
        })
    }

    /// The origin is older than an unflushed write, so it supplies only the fields that the write's release does not
    /// know. Returns `None` if that can't be done.
    async fn complete_unflushed(
        group: &larder_core::Group,
        codec: &ValueCodec<V>,
        key: &[u8],
        answer: Answer,
    ) -> Result<Option<Answer>, Error> {
        let Some(Ok(write)) = answer.value.as_ref().map(|value| codec.begin_completion(value)) else { return Ok(None) };
        let stored = group.substitutes().load_uncached(key).await?;
        let completed = codec.complete(&write, stored.as_ref()).ok();
        // Without a version, the decoded value is not kept.
        Ok(completed.map(|value| Answer { value: Some(value), version: None, ..answer }))
    }

    /// Decodes an answer. The cache has already decided that it may be served, so a kept value can't be stale.
    #[inline]
    fn decode(&self, key: &[u8], answer: &Answer) -> Result<Option<V>, Error> {
        let Shared { codec, decoded, .. } = &*self.shared;
        let Some(value) = &answer.value else { return Ok(None) };
        match (decoded, answer.version, answer.outcome) {
            // A substitute has the version of the value that it replaces, but expires sooner.
            (Some(decoded), Some(version), Outcome::Hit(Tier::Main | Tier::Hot)) => {
                decoded.get_or_insert(key, version, || codec.decode(value)).map(Some)
            }
            _ => codec.decode(value).map(Some),
        }
    }
}

fn has_writer(group: &Group) -> bool {
    group.core().origin().writes_through() || group.core().cache().writes_behind()
}

impl<K, V> Clone for GroupOf<K, V> {
    fn clone(&self) -> Self {
        Self { group: self.group.clone(), shared: self.shared.clone(), key: self.key }
    }
}

impl<K, V> fmt::Debug for GroupOf<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("GroupOf").field(self.group.core().name()).finish()
    }
}
