//! [`TypedGroup`], which reads and writes the values of an open group as JSON.

use std::{error::Error as StdError, future::Future, marker::PhantomData};

use larder_core::{Error, ErrorKind, Key, LoadError, Loader, Value};
use serde::{Serialize, de::DeserializeOwned};

use super::{codec::unwritten_field_error, encoding::encode_json, has_writer, unwritten};
use crate::{Group, loader_fn};

/// A [`Group`] with values of type `T`. Values are stored and sent as JSON, so other programs can read them.
///
/// [`GroupOf`](crate::GroupOf) also has typed keys, tags and other encodings.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder::Error> {
/// #[derive(serde::Serialize, serde::Deserialize, PartialEq, Debug)]
/// struct User { name: String }
///
/// let node = larder::Node::builder().start().await?;
/// let loader = larder::typed_loader_fn(|key: larder::Key| async move {
///     Ok::<_, std::convert::Infallible>(Some(User { name: format!("user {}", key.as_bytes().escape_ascii()) }))
/// });
/// let users = node.group("users", loader).open()?.typed::<User>();
/// assert_eq!(users.get("42").await?, Some(User { name: "user 42".into() }));
/// # Ok(()) }
/// ```
pub struct TypedGroup<T> {
    group: Group,
    value: PhantomData<fn() -> T>,
}

impl<T> Clone for TypedGroup<T> {
    fn clone(&self) -> Self {
        Self { group: self.group.clone(), value: PhantomData }
    }
}

impl<T> std::fmt::Debug for TypedGroup<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("TypedGroup").field(self.group.core().name()).finish()
    }
}

impl<T: Serialize + DeserializeOwned> TypedGroup<T> {
    pub(crate) fn new(group: Group) -> Self {
        Self { group, value: PhantomData }
    }

    /// Returns the value of `key`, or `None` if it does not exist.
    ///
    /// # Errors
    ///
    /// See [`Group::get`]. Also returns [`ErrorKind::Origin`] if the value cannot be decoded as a `T`.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<T>, Error> {
        self.group.get(key).await?.as_ref().map(decode).transpose()
    }

    /// Encodes `value` as JSON and stores it with [`Group::put`].
    ///
    /// # Errors
    ///
    /// See [`Group::put`]. Also returns [`ErrorKind::Invalid`] if the value cannot be encoded as JSON, or if the
    /// group's store would not get one of its fields.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: &T) -> Result<(), Error> {
        let encoded = encode_json(value)
            .and_then(|encoded| Ok(serde_json::from_slice::<T>(&encoded).map(|_| encoded)?))
            .map_err(|error| Error::new(ErrorKind::Invalid, format!("the value can't be written as JSON: {error}")))?;
        if has_writer(&self.group)
            && let Some(field) = unwritten::find(value, &encoded)
        {
            return Err(unwritten_field_error(field));
        }
        self.group.put(key, encoded).await
    }

    /// Deletes a value, like [`Group::delete`].
    ///
    /// # Errors
    ///
    /// See [`Group::delete`].
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<(), Error> {
        self.group.delete(key).await
    }

    /// Returns the underlying untyped group.
    #[must_use]
    pub fn group(&self) -> &Group {
        &self.group
    }
}

/// Like [`loader_fn`], but the closure returns a `T`, which is encoded as JSON.
pub fn typed_loader_fn<F, Fut, T, E>(load: F) -> impl Loader
where
    F: Fn(Key) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<Option<T>, E>> + Send + 'static,
    T: Serialize + Send + 'static,
    E: Into<Box<dyn StdError + Send + Sync>> + 'static,
{
    loader_fn(move |key| {
        let load = load(key);
        async move {
            let value = load.await.map_err(Into::<LoadError>::into)?;
            value.as_ref().map(encode_json).transpose().map_err(Error::for_one_key).map_err(LoadError::from)
        }
    })
}

fn decode<T: DeserializeOwned>(value: &Value) -> Result<T, Error> {
    let decoded = serde_json::from_slice(value);
    decoded.map_err(|error| Error::origin(format!("the value is not of the group's type: {error}")))
}
