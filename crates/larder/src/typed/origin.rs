//! Turns the program's typed functions into a [`Loader`] and a [`Store`].

use std::{collections::HashMap, sync::Arc};

use futures_util::future::BoxFuture;
use larder_core::{Change, Found, LoadError, LoadRequest, Loaded, Loader, Store, Update, UpdateError, Value};

use super::{GroupKey, KeyBuffer, codec::ValueCodec, key::parse_exact};
use crate::store_fn;

/// The most keys that a batch loader gets at once. Every common database takes a query with that many parameters.
const BATCH_LEN_MAX: usize = 500;

type Call<A, R> = Box<dyn Fn(A) -> BoxFuture<'static, Result<R, LoadError>> + Send + Sync>;

pub(super) type WriteFn<K, V> = Call<(K, Option<V>), ()>;

pub(super) enum LoadFn<K, V> {
    One(Call<K, Option<V>>),
    Many(Call<Vec<K>, HashMap<K, V>>),
}

pub(super) struct TypedLoader<K, V> {
    pub(super) load: LoadFn<K, V>,
    pub(super) codec: Arc<ValueCodec<V>>,
}

impl<K: GroupKey, V: Send + 'static> TypedLoader<K, V> {
    /// Loads the keys of `requests`, and returns their values in the same order.
    async fn find(&self, requests: &[LoadRequest]) -> Result<Vec<Option<V>>, LoadError> {
        // An HTTP client can ask for any bytes. If they are not a `K`, no such key exists.
        let keys = requests.iter().map(|request| parse_exact::<K>(request.key.as_bytes()));
        match &self.load {
            LoadFn::One(load) => {
                let mut values = Vec::with_capacity(requests.len());
                for key in keys.collect::<Vec<_>>() {
                    values.push(if let Some(key) = key { load(key).await? } else { None });
                }
                Ok(values)
            }
            LoadFn::Many(load) => {
                let keys: Vec<K> = keys.flatten().collect();
                let found = if keys.is_empty() { HashMap::new() } else { load(keys).await? };
                let mut found: HashMap<Vec<u8>, V> =
                    found.into_iter().map(|(key, value)| (KeyBuffer::of::<K>(&key).to_vec(), value)).collect();
                Ok(requests.iter().map(|request| found.remove(request.key.as_bytes())).collect())
            }
        }
    }

    fn encode(&self, request: &LoadRequest, value: Option<V>) -> Result<Loaded, LoadError> {
        let (value, ttl) = self.codec.encode_loaded(request.key.as_bytes(), value)?;
        Ok(Loaded { found: value.map_or(Found::Nothing, Found::Value), ttl })
    }
}

impl<K: GroupKey, V: Send + 'static> Loader for TypedLoader<K, V> {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async move {
            let value = self.find(std::slice::from_ref(&request)).await?.pop().flatten();
            self.encode(&request, value)
        })
    }

    fn can_read(&self, value: &Value) -> bool {
        self.codec.is_own(value)
    }

    fn batch_len_max(&self) -> usize {
        match self.load {
            LoadFn::One(_) => 1,
            LoadFn::Many(_) => BATCH_LEN_MAX,
        }
    }

    fn load_many(
        &self,
        requests: Vec<LoadRequest>,
    ) -> BoxFuture<'_, Result<Vec<Result<Loaded, LoadError>>, LoadError>> {
        Box::pin(async move {
            let values = self.find(&requests).await?;
            Ok(requests.iter().zip(values).map(|(request, value)| self.encode(request, value)).collect())
        })
    }
}

pub(super) fn decoding_store<K: GroupKey, V: Send + 'static>(
    write: WriteFn<K, V>,
    codec: Arc<ValueCodec<V>>,
) -> impl Store {
    store_fn(move |update: Update| {
        let key = parse_exact(update.key.as_bytes());
        let key = key.ok_or_else(|| UpdateError::refused("the key is not of the group's type"));
        let value = match &update.change {
            Change::Put(value) => codec.decode_written(value).map(Some),
            Change::Delete => Ok(None),
        };
        let writing = key.and_then(|key| Ok(write((key, value?))));
        async move { writing?.await.map_err(|error| error.downcast().map_or_else(UpdateError::Unknown, |known| *known)) }
    })
}
