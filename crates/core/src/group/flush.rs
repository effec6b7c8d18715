//! [`FlushPath`]: what the journal's flusher needs from a write-behind group, before and after each flush (B2, B5).

use std::{any::Any, sync::Arc};

use futures_util::future::{BoxFuture, join_all};
use tokio::time::Instant;

use super::{
    alias,
    cache::LocalCache,
    invalidation::{InvalidationPath, KeyRemoval},
    journal::GroupJournal,
    origin_calls::OriginCalls,
    parts::GroupParts,
    read::ReadPath,
};
use crate::{
    Change, Error, Key, Moment, Store, Update, UpdateError, Value, Version,
    cluster::Cluster,
    message::{Settled, Settlement},
    ownership::SlotGate,
    ports::origin_store::Applied,
    stats::RequestResult,
    store::TagList,
};

/// The steps before and after the flush of a group's write-behind records.
pub struct FlushPath {
    cluster: Arc<Cluster>,
    gate: Arc<SlotGate>,
    cache: Arc<LocalCache>,
    origin: Arc<OriginCalls>,
    journal: Arc<GroupJournal>,
    reads: Arc<ReadPath>,
    invalidations: Arc<InvalidationPath>,
}

impl FlushPath {
    pub(super) fn new(parts: &GroupParts, reads: &Arc<ReadPath>, invalidations: &Arc<InvalidationPath>) -> Self {
        Self {
            cluster: parts.cluster.clone(),
            gate: parts.gate.clone(),
            cache: parts.cache.clone(),
            origin: parts.origin.clone(),
            journal: parts.journal.clone(),
            reads: reads.clone(),
            invalidations: invalidations.clone(),
        }
    }

    /// Acquires a permit for one origin request, from the same limit as loads. Dropping the returned value releases it.
    ///
    /// If this node was paused, it also checks here whether a peer has taken over its keys (A1). So choose the writes
    /// to flush only after acquiring the permit. A node gets none without a quorum, or once it has stopped.
    pub fn origin_turn(self: &Arc<Self>) -> BoxFuture<'static, Box<dyn Any + Send>> {
        let this = self.clone();
        Box::pin(async move {
            let permit = match this.origin.get() {
                Some(origin) => Box::new(origin.acquire_flush_permit().await) as Box<dyn Any + Send>,
                None => Box::new(()),
            };
            this.gate.confirm_membership().await;
            this.gate.wait_for_quorum().await;
            if this.cluster.contact().has_ended() {
                // A peer may have taken over the key and flushed a newer write. The journal keeps the record.
                drop(permit);
                return std::future::pending().await;
            }
            permit
        })
    }

    /// Persists the outcomes of flushed writes. The next write of these keys may be flushed only after this succeeds
    /// (B2, B5).
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the outcomes did not reach enough disks. The caller must report them again.
    pub async fn settle(&self, settlements: Vec<Settlement>) -> Result<(), Error> {
        let doubtful = self.journal.settle(settlements).await?;
        // Invalidate last. While the record exists, a get would cache it again.
        join_all(doubtful.iter().map(|settlement| self.invalidate(settlement))).await;
        for Settlement { key, version, .. } in
            doubtful.into_iter().filter(|it| self.origin.flushed_puts.contains(&it.key))
        {
            // The group's further flushes must not wait for a slow load.
            self.cluster.runtime().spawn(self.read_back(key, version));
        }
        Ok(())
    }

    /// Loads the key of a put that has a ttl or tags, while those can still be added to the origin's value.
    fn read_back(&self, key: Key, version: Version) -> impl Future<Output = ()> + use<> {
        let (reads, origin, group) = (self.reads.clone(), self.origin.clone(), self.cache.name().clone());
        async move {
            match reads.get_again(key.as_bytes(), Instant::now() + origin.hard_timeout()).await {
                Ok(_) => origin.flushed_puts.forget(&key, version),
                Err(error) => {
                    tracing::debug!(%group, %error, "a flushed put is not read back, so its next get loads it");
                    origin.flushed_puts.postpone(&key, version);
                }
            }
        }
    }

    /// Invalidates a key on all nodes, so that the next get returns what the origin has made of the write.
    async fn invalidate(&self, Settlement { key, version, how }: &Settlement) {
        self.gate.wait_for_quorum().await;
        let flushed =
            self.cache.peek_main(key).filter(|hit| *how == Settled::Flushed && hit.meta().version == *version);
        let timeout = self.cache.config().hard_timeout;
        if let Err(error) = self.invalidations.invalidate_key(key.as_bytes(), KeyRemoval::PLAIN, timeout).await {
            tracing::warn!(group = %self.cache.name(), %error, "a value that the origin does not have may still be cached");
            return;
        }
        // If the origin has stored the bytes as they were put, the writer's version stays valid (V3).
        self.cache.loads().with_key_locked(key, || {
            if let Some(hit) = flushed.filter(|_| self.journal.newest_version(key).is_none()) {
                self.cache.store().remember_version(&hit);
            }
        });
    }

    /// Wraps `store` so that its requests appear in this group's origin metrics.
    pub(crate) fn metered_store(self: &Arc<Self>, store: Arc<dyn Store>) -> Arc<dyn Store> {
        Arc::new(MeteredStore { store, path: self.clone() })
    }
}

/// A [`Store`] wrapper that records each flush in the group's origin metrics, and notes the keys that have to be
/// invalidated after it.
struct MeteredStore {
    store: Arc<dyn Store>,
    path: Arc<FlushPath>,
}

/// Records a request's duration and result when dropped. A cancelled request counts as a timeout.
struct OriginWriteTimer<'a> {
    path: &'a FlushPath,
    start: Moment,
    result: RequestResult,
}

impl MeteredStore {
    fn start_timer(&self) -> OriginWriteTimer<'_> {
        OriginWriteTimer { path: &self.path, start: self.path.cache.now(), result: RequestResult::Timeout }
    }
}

impl Drop for OriginWriteTimer<'_> {
    fn drop(&mut self) {
        let stats = &self.path.cache.stats().origin_write;
        stats.duration.observe(self.path.cache.now().since(self.start));
        stats.results.of(self.result).add(1);
        if let Some(origin) = self.path.origin.get().filter(|_| self.result == RequestResult::Timeout) {
            origin.log.failures.add(None, &"the origin did not answer a write in time", None);
        }
    }
}

impl OriginWriteTimer<'_> {
    fn finish(mut self, results: &[Result<Applied, UpdateError>]) {
        self.result = if results.iter().all(Result::is_ok) { RequestResult::Ok } else { RequestResult::Error };
        if let Some(origin) = self.path.origin.get() {
            origin.record_writes(results);
        }
    }
}

impl Store for MeteredStore {
    fn update(&self, update: Update) -> BoxFuture<'_, Result<(), UpdateError>> {
        Box::pin(async move {
            let result = self.update_many(vec![update]).await.pop();
            result.unwrap_or_else(|| Err(UpdateError::unknown("no response")))
        })
    }

    fn update_batch_len_max(&self) -> usize {
        self.store.update_batch_len_max()
    }

    fn update_many(&self, updates: Vec<Update>) -> BoxFuture<'_, Vec<Result<(), UpdateError>>> {
        Box::pin(async move {
            let timer = self.start_timer();
            let (origin, reads_back) = (&self.path.origin, self.store.reads_back());
            let flushes = Vec::from_iter(updates.iter().map(|it| (it.key.clone(), it.version, ttl_and_tags(it))));
            let updates = updates.into_iter().map(|update| origin.as_spelled(update)).collect();
            let flush = async { self.store.flush_and_confirm(updates).await };
            let results = self.path.cluster.origin_scope.enter(flush).await;
            timer.finish(&results);
            let note = |((key, version, metadata), result): ((Key, _, Option<Value>), Result<Applied, UpdateError>)| {
                let is_doubtful =
                    result? == Applied::Unconfirmed || origin.may_be_alias(&key) || origin.may_miss_changes(&key);
                match metadata.filter(|_| reads_back && !is_doubtful) {
                    Some(metadata) => {
                        origin.flushed_puts.remember(key.clone(), version, metadata, self.path.cache.now());
                    }
                    None => origin.flushed_puts.forget(&key, version),
                }
                if is_doubtful || reads_back {
                    self.path.journal.invalidate_once_settled(key);
                }
                Ok(())
            };
            flushes.into_iter().zip(results).map(note).collect()
        })
    }

    fn fences(&self) -> bool {
        self.store.fences()
    }
}

/// Returns an empty value with the metadata of a put, if that has a ttl or tags.
fn ttl_and_tags(update: &Update) -> Option<Value> {
    let Change::Put(put) = &update.change else { return None };
    if put.expiry().is_none() && put.tag_list().is_empty() {
        return None;
    }
    let (put, _) = alias::take_spelling(put.clone());
    let metadata = Value::from("").with_optional_content_type(put.content_type().map(Box::from));
    Some(metadata.with_tag_list(TagList::from_tags(put.tag_list().iter().copied())?).with_expiry(put.expiry()))
}
