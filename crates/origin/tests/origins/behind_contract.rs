//! The write-behind contract suite: records go from a journal through a flusher to an origin, whose contents are then
//! checked.
//!
//! `behind_contract!` generates one test for each behaviour below. It uses the same fixture as the store contract,
//! which the origin must pass first.

use std::{future::pending, sync::Arc, time::Duration};

use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use larder_core::{
    Change, Found, Key, Store, Update, UpdateError, Value,
    testing::{
        clock::TokioClock,
        loader::{edge_case_keys, request},
        store::{StoreFixture, version},
    },
};
use larder_origin::{
    flush::{Flush, FlushConfig},
    journal::{Journal, JournalConfig, Record, RecordKey, path_in},
    storage::DiskStorage,
};
use larder_testkit::poll::poll_every;
use tokio::{
    sync::{Semaphore, mpsc, oneshot},
    time::Instant,
};

use crate::loads::key;

const GROUP: &str = "g";

/// Longer than any step of these tests should take.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the flusher waits for the origin to write a batch.
const BATCH_TIMEOUT: Duration = Duration::from_millis(500);

type BatchResults = Vec<Result<(), UpdateError>>;
type BatchRequest = (Vec<Update>, oneshot::Sender<BatchResults>);

/// A store that forwards updates over a channel. The flusher needs a thread-safe store, but a fixture may be tied to
/// one thread.
struct ChannelStore {
    len_max: usize,
    sender: mpsc::UnboundedSender<BatchRequest>,
}

impl Store for ChannelStore {
    fn update(&self, update: Update) -> BoxFuture<'_, Result<(), UpdateError>> {
        Box::pin(async move { self.update_many(vec![update]).await.remove(0) })
    }

    fn update_batch_len_max(&self) -> usize {
        self.len_max
    }

    fn update_many(&self, updates: Vec<Update>) -> BoxFuture<'_, BatchResults> {
        Box::pin(async move {
            let (reply, results) = oneshot::channel();
            self.sender.send((updates, reply)).unwrap();
            results.await.unwrap()
        })
    }
}

/// Applies incoming batches to `store` and sends back the results. Never returns.
async fn serve(store: &dyn Store, mut requests: mpsc::UnboundedReceiver<BatchRequest>) {
    let reply = |(mut updates, mut reply): BatchRequest| async move {
        let results = async {
            match updates.len() {
                1 => vec![store.update(updates.remove(0)).await],
                _ => store.update_many(updates).await,
            }
        };
        let results = tokio::select! {
            results = results => results,
            () = reply.closed() => return,
        };
        // The flusher may have just timed out.
        let _sent = reply.send(results);
    };
    let mut in_flight = FuturesUnordered::new();
    loop {
        tokio::select! {
            Some(requests) = requests.recv() => in_flight.push(reply(requests)),
            Some(()) = in_flight.next() => {}
        }
    }
}

/// A journal and its flusher.
struct FlushFixture {
    journal: Journal,
    flush: Flush,
}

impl FlushFixture {
    /// Appends a change to the journal and notifies the flusher.
    async fn write(&self, key: &Key, change: Change, sequence: u64) {
        let id = RecordKey::new(GROUP, key.clone()).at(version(sequence));
        self.journal.append(Record::new(id.clone(), change)).await.unwrap();
        self.flush.recorded(&id);
    }

    async fn put(&self, key: &Key, value: &[u8], sequence: u64) {
        self.write(key, Change::Put(Value::new(value.to_vec())), sequence).await;
    }

    /// Flushes every record and returns the keys that the origin rejected permanently.
    async fn flush_all(&self) -> Vec<Key> {
        assert_eq!(self.flush.drain(Instant::now() + TEST_TIMEOUT).await, 0, "no record should remain unflushed");
        self.dead_letter_keys().await
    }

    async fn dead_letter_keys(&self) -> Vec<Key> {
        let letters = self.journal.dead_letters(0, 1000).await.unwrap();
        letters.into_iter().map(|letter| letter.record.id.place.key).collect()
    }
}

async fn wait_until(what: &str, condition: impl Fn() -> bool) {
    poll_every(Duration::from_millis(5), TEST_TIMEOUT, what, async || condition()).await;
}

/// Runs `work` with a new journal that flushes to `origin`.
async fn behind(origin: &impl StoreFixture, work: impl AsyncFnOnce(&FlushFixture)) {
    let dir = tempfile::tempdir().unwrap();
    let storage = DiskStorage::new(path_in(dir.path()));
    let journal = Journal::open(storage, JournalConfig::default(), TokioClock::new()).await.unwrap();
    let config = FlushConfig { write_delay: Duration::from_millis(1), timeout: BATCH_TIMEOUT, seed: 7 };
    let (sender, requests) = mpsc::unbounded_channel();
    let store = Arc::new(ChannelStore { len_max: origin.store().update_batch_len_max(), sender });
    let limit = Arc::new(Arc::new(Semaphore::new(4)));
    let flush = Flush::new(GROUP, config, store, Arc::new(journal.clone()), limit);
    let running = tokio::spawn(flush.clone().run(pending()));
    let behind = FlushFixture { journal, flush };
    tokio::select! {
        () = serve(origin.store(), requests) => {}
        () = work(&behind) => {}
    }
    running.abort();
    behind.journal.close().await;
}

async fn load_from_origin(origin: &impl StoreFixture, key: &Key) -> Option<Vec<u8>> {
    match origin.loader().load(request(key)).await.unwrap().found {
        Found::Value(value) => Some(value.to_vec()),
        _ => None,
    }
}

/// The newest put or delete of each key reaches the origin, whatever bytes the key contains. A key that the origin
/// cannot store becomes a dead letter and does not block the others.
pub(crate) async fn newest_change_of_each_key_reaches_origin(origin: &impl StoreFixture) {
    behind(origin, async |behind| {
        let (keys, deleted) = (edge_case_keys(), key("gone"));
        behind.put(&deleted, b"there", 1).await;
        assert!(behind.flush_all().await.is_empty());
        behind.write(&deleted, Change::Delete, 2).await;
        for key in &keys {
            behind.put(key, b"older", 3).await;
            behind.put(key, key.as_bytes(), 4).await;
        }
        let dead = behind.flush_all().await;
        assert!(keys.iter().any(|key| !dead.contains(key)));
        for key in &keys {
            let expected = (!dead.contains(key)).then_some(key.as_bytes());
            assert_eq!(load_from_origin(origin, key).await.as_deref(), expected, "{}", key.as_bytes().escape_ascii());
        }
        assert_eq!(load_from_origin(origin, &deleted).await, None);
    })
    .await;
}

/// A rejected record becomes a dead letter, and the rest of its batch reaches the origin.
pub(crate) async fn only_rejected_record_becomes_dead_letter(origin: &impl StoreFixture) {
    let (refused, others) = (key("refused"), (0..20).map(|number| key(format!("beside-{number}"))));
    let others: Vec<Key> = others.collect();
    if !origin.reject(&refused) {
        return;
    }
    behind(origin, async |behind| {
        behind.put(&refused, b"never", 1).await;
        for key in &others {
            behind.put(key, b"value", 1).await;
        }
        assert_eq!(behind.flush_all().await, [refused]);
        for key in &others {
            assert_eq!(load_from_origin(origin, key).await.as_deref(), Some(&b"value"[..]), "{key:?}");
        }
    })
    .await;
}

/// A record that fails temporarily is retried and does not become a dead letter.
pub(crate) async fn temporary_failure_is_retried(origin: &impl StoreFixture) {
    let unavailable = key("kept-out");
    if !origin.fail_temporarily(&unavailable) {
        return;
    }
    behind(origin, async |behind| {
        behind.put(&unavailable, b"value", 1).await;
        wait_until("a retry", || behind.flush.stats().failed >= 2).await;
        assert!(behind.dead_letter_keys().await.is_empty() && behind.flush.pending() == 1);
    })
    .await;
}

/// A write that hangs times out and stays pending, while the rest of its batch reaches the origin.
pub(crate) async fn hanging_write_does_not_block_others(origin: &impl StoreFixture) {
    let (hanging, others) = (key("hanging"), [key("one"), key("two"), key("three")]);
    if !origin.hang(&hanging) {
        return;
    }
    behind(origin, async |behind| {
        behind.put(&hanging, b"never", 1).await;
        for key in &others {
            behind.put(key, b"value", 1).await;
        }
        wait_until("the other keys to be flushed", || behind.flush.pending() == 1).await;
        for key in &others {
            assert_eq!(load_from_origin(origin, key).await.as_deref(), Some(&b"value"[..]), "{key:?}");
        }
    })
    .await;
}

/// Generates a module with one test for each behaviour above, like [`store_contract!`](larder_core::store_contract).
macro_rules! behind_contract {
    ($(#[$attribute:meta])? $name:ident, $arrange:expr) => {
        mod $name {
            use super::*;
            larder_core::contract_tests!(
                crate::behind_contract, cfg_attr(test, $($attribute,)? tokio::test), $arrange,
                newest_change_of_each_key_reaches_origin
                only_rejected_record_becomes_dead_letter
                temporary_failure_is_retried
                hanging_write_does_not_block_others
            );
        }
    };
}
pub(crate) use behind_contract;
