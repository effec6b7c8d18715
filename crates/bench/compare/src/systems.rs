//! Adapts the compared caches to a common trait.
//!
//! Each has its typical setup for bytes: `Box<[u8]>` keys, `Arc<[u8]>` values, and entries that don't share values.
//! All hash with foldhash, as Larder does, so that a slower default hasher does not decide a comparison.

use std::{hash::BuildHasher, sync::Arc};

use foldhash::fast::RandomState;
use foyer_memory::{CacheBuilder, CacheProperties, EvictionConfig, LfuConfig, LruConfig, S3FifoConfig};
use larder_core::{
    Moment, Value, Version,
    placement::Slot,
    store::{MemoryStore, Meta, Policy, StoreConfig, Tier},
    version::HybridTime,
};
use lru::LruCache;
use parking_lot::Mutex;
use quick_cache::{OptionsBuilder, UnitWeighter, sync::DefaultLifecycle};

type Bytes = Arc<[u8]>;
type Key = Box<[u8]>;

type Foyer = foyer_memory::Cache<Key, Bytes, RandomState>;
type Moka = moka::sync::Cache<Key, Bytes, RandomState>;
type QuickCache = quick_cache::sync::Cache<Key, Bytes, UnitWeighter, RandomState>;

/// The cache operations that the benchmarks use.
pub(crate) trait Cache: Send + Sync {
    /// Looks up `key` and reads the first and last byte of its value.
    fn get(&self, key: &[u8]) -> Option<u64>;

    fn put(&self, key: &[u8], value: &[u8]);

    /// Looks up all `keys` and reads their values. Returns the number found.
    fn get_many(&self, keys: &[&[u8]]) -> usize {
        keys.iter().filter(|key| self.get(key).is_some()).count()
    }
}

/// The system names used in the output and by `--systems`.
pub(crate) const NAMES: [&str; 8] = [
    "larder s3-fifo",
    "larder lru",
    "moka",
    "quick_cache",
    "foyer lru",
    "foyer s3-fifo",
    "foyer w-tinylfu",
    "sharded lru",
];

/// The number and size of the entries that a cache must hold.
#[derive(Clone, Copy)]
pub(crate) struct CacheSize {
    pub(crate) items: u64,
    pub(crate) key_len: usize,
    pub(crate) value_len: usize,
}

/// Creates the named cache with the given capacity. Without `shards`, it has its default number of them. moka always
/// evicts as one shard.
pub(crate) fn build(name: &str, size: CacheSize, shards: Option<usize>) -> Option<Arc<dyn Cache>> {
    let items = usize::try_from(size.items).ok()?;
    Some(match name {
        "larder s3-fifo" => Arc::new(larder(Policy::S3Fifo, size, shards)),
        "larder lru" => Arc::new(larder(Policy::Lru, size, shards)),
        "moka" => Arc::new(moka::sync::CacheBuilder::new(size.items).build_with_hasher(RandomState::default())),
        "quick_cache" => Arc::new(quick_cache(items, shards)?),
        "foyer lru" => Arc::new(foyer(LruConfig::default().into(), items, shards)),
        "foyer s3-fifo" => Arc::new(foyer(S3FifoConfig::default().into(), items, shards)),
        "foyer w-tinylfu" => Arc::new(foyer(LfuConfig::default().into(), items, shards)),
        "sharded lru" => Arc::new(ShardedLru::new(items, shards.unwrap_or(ShardedLru::DEFAULT_SHARDS))),
        _ => return None,
    })
}

pub(crate) const META: Meta = Meta {
    slot: match Slot::new(1) {
        Some(slot) => slot,
        None => unreachable!(),
    },
    tier: Tier::Main,
    version: Version::ZERO,
    load_start: HybridTime::from_bits(0),
    fresh_until: Moment::NEVER,
    keep_until: Moment::NEVER,
};

fn larder(policy: Policy, size: CacheSize, shards: Option<usize>) -> MemoryStore {
    let capacity_bytes = size.items * entry_cost(size);
    MemoryStore::new(StoreConfig { capacity_bytes, policy, shards, ..StoreConfig::default() })
}

/// Returns the bytes that Larder's store charges for one entry of this size.
pub(crate) fn entry_cost(size: CacheSize) -> u64 {
    let store = MemoryStore::new(StoreConfig { shards: Some(1), ..StoreConfig::default() });
    store.put(&vec![1; size.key_len], &vec![1; size.value_len]);
    store.stats().bytes()
}

fn read(value: &[u8]) -> u64 {
    let end = |byte: Option<&u8>| byte.copied().map_or(0, u64::from);
    end(value.first()) + end(value.last())
}

impl Cache for MemoryStore {
    fn get(&self, key: &[u8]) -> Option<u64> {
        MemoryStore::get(self, key, Moment::from_nanos(1))?.bytes().map(read)
    }

    fn put(&self, key: &[u8], value: &[u8]) {
        let _ = self.insert(key, Some(Value::from(value.to_vec())), META);
    }

    fn get_many(&self, keys: &[&[u8]]) -> usize {
        let mut found = 0;
        MemoryStore::get_many(self, keys, Moment::from_nanos(1), |_, hit| {
            found += usize::from(hit.is_some_and(|hit| hit.bytes().map(read) < Some(u64::MAX)));
        });
        found
    }
}

impl Cache for Moka {
    fn get(&self, key: &[u8]) -> Option<u64> {
        moka::sync::Cache::get(self, key).map(|value| read(&value))
    }

    fn put(&self, key: &[u8], value: &[u8]) {
        self.insert(key.into(), value.into());
    }
}

fn quick_cache(items: usize, shards: Option<usize>) -> Option<QuickCache> {
    let mut options = OptionsBuilder::new();
    options.estimated_items_capacity(items).weight_capacity(items as u64);
    if let Some(shards) = shards {
        options.shards(shards);
    }
    Some(QuickCache::with_options(
        options.build().ok()?,
        UnitWeighter,
        RandomState::default(),
        DefaultLifecycle::default(),
    ))
}

impl Cache for QuickCache {
    fn get(&self, key: &[u8]) -> Option<u64> {
        quick_cache::sync::Cache::get(self, key).map(|value| read(&value))
    }

    fn put(&self, key: &[u8], value: &[u8]) {
        self.insert(key.into(), value.into());
    }
}

fn foyer(policy: EvictionConfig, items: usize, shards: Option<usize>) -> Foyer {
    let mut builder = CacheBuilder::new(items).with_eviction_config(policy).with_hash_builder(RandomState::default());
    if let Some(shards) = shards {
        builder = builder.with_shards(shards);
    }
    builder.build::<CacheProperties>()
}

impl Cache for Foyer {
    fn get(&self, key: &[u8]) -> Option<u64> {
        Foyer::get(self, key).map(|entry| read(entry.value()))
    }

    fn put(&self, key: &[u8], value: &[u8]) {
        drop(self.insert(key.into(), value.into()));
    }
}

/// The `lru` crate with one mutex per shard, a common hand-rolled design.
struct ShardedLru {
    shards: Vec<Mutex<LruCache<Key, Bytes>>>,
    hasher: RandomState,
}

impl ShardedLru {
    const DEFAULT_SHARDS: usize = 16;

    fn new(items: usize, shard_count: usize) -> Self {
        let each = std::num::NonZeroUsize::new(items.div_ceil(shard_count)).unwrap_or(std::num::NonZeroUsize::MIN);
        let shards = std::iter::repeat_with(|| Mutex::new(LruCache::new(each))).take(shard_count).collect();
        Self { shards, hasher: RandomState::default() }
    }

    fn shard(&self, key: &[u8]) -> &Mutex<LruCache<Key, Bytes>> {
        &self.shards[self.hasher.hash_one(key) as usize % self.shards.len()]
    }
}

impl Cache for ShardedLru {
    fn get(&self, key: &[u8]) -> Option<u64> {
        let value = self.shard(key).lock().get(key).cloned();
        value.map(|value| read(&value))
    }

    fn put(&self, key: &[u8], value: &[u8]) {
        self.shard(key).lock().put(key.into(), value.into());
    }
}
