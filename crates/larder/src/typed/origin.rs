//! Turns the program's typed functions into a [`Loader`] and a [`Store`].

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use larder_core::{
    Change, Found, Key, LoadError, LoadRequest, Loaded, Loader, LogLimit, Store, Update, UpdateError, Value,
    internal::to_update_error,
};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    GroupKey, KeyBuffer,
    codec::{ValueCodec, malformed_write_error},
    key::parse_exact,
};
use crate::untyped::store_fn;

/// The most keys that a batch loader gets at once. Every common database takes a query with that many parameters.
const BATCH_LEN_MAX: usize = 500;

/// After this many ordinary errors of a writer, the log suggests that they may be rejections. Fewer can be an accident.
const ERRORS_BEFORE_HINT: u64 = 3;

/// The time within which those errors must come. Write-behind retries a write at least four times in it.
const ERROR_COUNT_PERIOD: Duration = Duration::from_secs(120);

type Call<A, R> = Box<dyn Fn(A) -> BoxFuture<'static, Result<R, LoadError>> + Send + Sync>;

pub(super) type WriteFn<K, V> = Call<(K, Option<V>), ()>;

pub(super) enum LoadFn<K, V> {
    One(Call<K, Option<V>>),
    Many(Call<Vec<K>, HashMap<K, V>>),
}

pub(super) struct TypedLoader<K, V> {
    pub(super) load: Arc<LoadFn<K, V>>,
    pub(super) codec: Arc<ValueCodec<V>>,
}

impl<K: GroupKey, V: Send + 'static> TypedLoader<K, V> {
    /// Loads the keys, and returns their values in the same order.
    async fn find(&self, requested: &[&Key]) -> Result<Vec<Option<V>>, LoadError> {
        // An HTTP client can ask for any bytes. If they are not a `K`, no such key exists.
        let keys = requested.iter().map(|key| parse_exact::<K>(key.as_bytes()));
        match &*self.load {
            LoadFn::One(load) => {
                let mut values = Vec::with_capacity(requested.len());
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
                Ok(requested.iter().map(|key| found.remove(key.as_bytes())).collect())
            }
        }
    }

    /// Decodes a write of another shape, so that the columns which its release does not know keep their data.
    async fn complete(&self, key: &Key, written: &Value) -> Result<V, UpdateError> {
        let write = self.codec.begin_completion(written).map_err(UpdateError::premature)?;
        let stored = self.find(&[key]).await.map_err(UpdateError::unreached_by)?.pop().flatten();
        let (stored, _) = self.codec.encode_loaded(key.as_bytes(), stored).map_err(UpdateError::premature)?;
        let completed = self.codec.complete(&write, stored.as_ref());
        completed.and_then(|value| self.codec.decode(&value)).map_err(UpdateError::premature)
    }

    fn encode(&self, request: &LoadRequest, value: Option<V>) -> Result<Loaded, LoadError> {
        let (value, ttl) = self.codec.encode_loaded(request.key.as_bytes(), value)?;
        Ok(Loaded { found: value.map_or(Found::Nothing, Found::Value), ttl })
    }
}

impl<K: GroupKey, V: Send + 'static> Loader for TypedLoader<K, V> {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async move {
            let value = self.find(&[&request.key]).await?.pop().flatten();
            self.encode(&request, value)
        })
    }

    fn can_read(&self, value: &Value) -> bool {
        self.codec.is_own(value)
    }

    fn batch_len_max(&self) -> usize {
        match *self.load {
            LoadFn::One(_) => 1,
            LoadFn::Many(_) => BATCH_LEN_MAX,
        }
    }

    fn load_many(
        &self,
        requests: Vec<LoadRequest>,
    ) -> BoxFuture<'_, Result<Vec<Result<Loaded, LoadError>>, LoadError>> {
        Box::pin(async move {
            let keys: Vec<&Key> = requests.iter().map(|request| &request.key).collect();
            let values = self.find(&keys).await?;
            Ok(requests.iter().zip(values).map(|(request, value)| self.encode(request, value)).collect())
        })
    }
}

/// Without a loader the group does not open, so the store is never called.
pub(super) fn decoding_store<K: GroupKey, V: Send + 'static>(
    group: &str,
    write: WriteFn<K, V>,
    load: Option<Arc<LoadFn<K, V>>>,
    codec: Arc<ValueCodec<V>>,
) -> impl Store + use<K, V> {
    let loader = load.map(|load| TypedLoader { load, codec: codec.clone() });
    let errors = WriterErrors { group: group.into(), ..WriterErrors::default() };
    let writer = Arc::new(TypedWriter { write, loader, codec, errors });
    store_fn(move |update: Update| {
        let writer = writer.clone();
        async move { writer.apply(update).await }
    })
}

struct TypedWriter<K, V> {
    write: WriteFn<K, V>,
    loader: Option<TypedLoader<K, V>>,
    codec: Arc<ValueCodec<V>>,
    errors: WriterErrors,
}

impl<K: GroupKey, V: Send + 'static> TypedWriter<K, V> {
    async fn apply(&self, update: Update) -> Result<(), UpdateError> {
        let key = parse_exact(update.key.as_bytes());
        let key = key.ok_or_else(|| malformed_write_error("the key is not of the group's type"))?;
        let value = match &update.change {
            Change::Put(value) => Some(self.decode(&update.key, value).await?),
            Change::Delete => None,
        };
        (self.write)((key, value)).await.map_err(|error| self.errors.convert(error))
    }

    async fn decode(&self, key: &Key, value: &Value) -> Result<V, UpdateError> {
        let decoded = self.codec.decode_written(value)?;
        match &self.loader {
            Some(loader) if self.codec.has_other_shape(value, &decoded) => loader.complete(key, value).await,
            _ => Ok(decoded),
        }
    }
}

/// Converts a writer's errors, and notices if it may be reporting rejections as ordinary errors.
#[derive(Default)]
struct WriterErrors {
    group: Box<str>,
    /// How many ordinary errors the writer has returned lately, and when the first one came.
    recent: Mutex<Option<(u64, Instant)>>,
    log_limit: LogLimit,
}

impl WriterErrors {
    fn convert(&self, error: LoadError) -> UpdateError {
        let is_deliberate = error.is::<UpdateError>();
        let error = to_update_error(error);
        if is_deliberate || !matches!(error, UpdateError::Unknown(_)) {
            return error;
        }
        let count = self.count_error();
        if count >= ERRORS_BEFORE_HINT && self.log_limit.admit(()).is_some() {
            tracing::warn!(
                group = %self.group,
                count,
                "the writer keeps failing with an unknown outcome, which suspends caching of the key or is retried for \
                 ever: if the database has rejected the change, return UpdateError::refused or refused_by"
            );
        }
        error
    }

    fn count_error(&self) -> u64 {
        let mut recent = self.recent.lock();
        let (count, first_at) = match *recent {
            Some((count, first_at)) if first_at.elapsed() < ERROR_COUNT_PERIOD => (count + 1, first_at),
            _ => (1, Instant::now()),
        };
        *recent = Some((count, first_at));
        count
    }
}
