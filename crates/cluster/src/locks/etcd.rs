//! Locks backed by etcd 3.4 or later.
//!
//! A lock is a queue, as in etcd's own recipe (`client/v3/concurrency`). Each contender creates the key
//! `{prefix}locks/{name}/{lease}` under its own lease. The oldest key holds the lock, and its create revision is the
//! fence, plus an offset once etcd has lost data (`fences.rs`). Each waiter watches only its predecessor's key, so a
//! release wakes one waiter.
//!
//! The note for the next holder is a separate key under the holder's lease. On release, that lease is left to expire,
//! so the note outlives the lock by up to one TTL and needs no extra lease or cleanup.
//!
//! # Proving that a lease was renewed
//!
//! A keep-alive response is not enough (see etcd issue 15247 and the Jepsen report on etcd 3.4.3):
//!
//! 1. A new leader is elected and restarts the lease's TTL.
//! 2. The old leader, unaware of this, acknowledges a keep-alive.
//! 3. The new leader expires the lease earlier than the old leader promised.
//!
//! A read after the keep-alive is not enough either, because it shows only that the lease has not expired yet.
//!
//! The two together are proof if they report the same Raft term. A response carries the term of the last change that
//! the server applied. A keep-alive records it *before* contacting the leader, and a linearizable read *after* a quorum
//! has confirmed the leader. If both report term T, the leader of T was in office from before the keep-alive until the
//! read began, so it handled the keep-alive.

use std::{pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use larder_core::{
    Clock, Error, LockService,
    lock::{Acquired, Grant, Hold, LockName, LockRequest, LockToken},
};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use tokio::{sync::watch, time::sleep};
use tonic::{Code, Status};

use super::{
    Acquisitions, Backoffs, Cleanups, LockDriver, REQUEST_TIME_MAX, WaitLimit,
    fences::{FenceRollback, OffsetPoller, OffsetRead, OffsetStore, RisingFences, fence_for, parse_offset},
    keep_alive::renew_until_expired,
    refused_error, unavailable_error,
};
use crate::etcd::{
    EtcdConfig,
    client::EtcdClient,
    compare_revision, first_read_key, op, prefix_range_end,
    proto::{
        DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, ResponseHeader, TxnRequest, WatchCreateRequest,
        compare::TargetUnion::{CreateRevision, ModRevision},
        event::EventType,
        range_request::{SortOrder, SortTarget},
        request_op::Request,
    },
    read_request,
};

/// The maximum number of concurrent acquisitions per node. Each waiter uses one watch and one lease.
const ACQUISITIONS_MAX: usize = 1024;

/// The maximum number of attempts to complete a keep-alive and a read within one Raft term.
const PROOF_ATTEMPTS_MAX: usize = 3;

/// The maximum response size in bytes when reading the offset of fences, or one queue key, which has no value.
const RESPONSE_LEN_MAX: usize = 64 << 10;

/// The backend's name in error messages.
const ETCD: &str = "etcd";

/// Locks backed by etcd. Waiters are served in order of arrival, and fences follow etcd's revision.
///
/// TTLs are rounded up to whole seconds and to etcd's minimum of 1.5 election timeouts (2 s by default). The [`Hold`]
/// reports the granted TTL.
///
/// ```no_run
/// use larder_cluster::{EtcdConfig, locks::EtcdLocks};
/// use larder_core::Locks;
/// # #[derive(Clone, Copy)] struct Clock;
/// # impl larder_core::Clock for Clock {
/// #     fn now(&self) -> larder_core::Moment { larder_core::Moment::default() }
/// #     fn wall_ms(&self) -> u64 { 0 }
/// # }
/// # async fn work(clock: Clock) -> Result<(), larder_core::Error> {
/// let locks = Locks::new(EtcdLocks::new(EtcdConfig::new(["http://127.0.0.1:2379"]), clock, 42)?, clock);
/// let guard = locks.lock("nightly-job").acquire().await?;
/// println!("the fence is {}", guard.fence());
/// # Ok(()) }
/// ```
pub struct EtcdLocks {
    etcd: Arc<EtcdLockDriver>,
    acquisitions: Acquisitions,
    poller: OffsetPoller,
}

impl EtcdLocks {
    /// Creates a lock service without waiting for etcd. Keys use the configured prefix, and `lease_ttl` is ignored.
    ///
    /// `clock` measures lock validity. `seed` selects the first endpoint and seeds the retry jitter.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Invalid`](larder_core::ErrorKind::Invalid) if an endpoint is not a valid URL or a TLS file
    /// cannot be read.
    pub fn new(config: EtcdConfig, clock: impl Clock, seed: u64) -> Result<Self, Error> {
        let etcd = EtcdLockDriver {
            prefix: format!("{}locks/", config.prefix),
            notes_prefix: format!("{}lock-notes/", config.prefix),
            offset_key: format!("{}fence-offset", config.prefix).into_bytes(),
            client: EtcdClient::new(config, seed, REQUEST_TIME_MAX)?,
            clock: Arc::new(clock),
            backoffs: Backoffs { seed: seed.into() },
            fences: RisingFences::default(),
        };
        let etcd = Arc::new(etcd);
        let poller = OffsetPoller::default();
        poller.ensure_started(&etcd);
        Ok(Self { etcd, acquisitions: Acquisitions::new(ACQUISITIONS_MAX), poller })
    }

    /// Follows the latest loss of data in etcd that this node has noticed. Fences keep rising, but locks may be lost.
    #[must_use]
    pub fn rollbacks(&self) -> watch::Receiver<Option<FenceRollback>> {
        self.etcd.fences.rollback.subscribe()
    }

    /// Follows why the last periodic read of etcd failed, if it did.
    #[doc(hidden)]
    #[must_use]
    pub fn read_failure(&self) -> watch::Receiver<Option<String>> {
        self.etcd.fences.read_failure.subscribe()
    }

    /// Changes to the user of `config`, and reads its TLS files again.
    ///
    /// # Errors
    ///
    /// Fails, and keeps the present ones, if they are unusable.
    pub fn set_credentials(&self, config: EtcdConfig) -> Result<(), Error> {
        self.etcd.client.set_credentials(config)
    }
}

impl LockService for EtcdLocks {
    fn acquire(&self, request: LockRequest) -> BoxFuture<'_, Result<Acquired, Error>> {
        self.poller.ensure_started(&self.etcd);
        self.acquisitions.acquire(self.etcd.clone(), request)
    }

    fn renew<'a>(&'a self, name: &'a LockName, token: &'a LockToken) -> BoxFuture<'a, Result<Option<Hold>, Error>> {
        Box::pin(async {
            let Some(queue_entry) = self.etcd.parse_token(name, token) else { return Ok(None) };
            self.etcd.renew_and_verify(&queue_entry).await.map_err(|status| to_lock_error(&status))
        })
    }

    fn release<'a>(&'a self, name: &'a LockName, token: &'a LockToken) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(self.etcd.release(name, token))
    }

    fn gone<'a>(&'a self, name: &'a LockName, token: &'a LockToken) -> BoxFuture<'a, ()> {
        Box::pin(async {
            let Some(queue_entry) = self.etcd.parse_token(name, token) else { return };
            let mut backoff = self.etcd.backoffs.create();
            loop {
                match self.etcd.watch_entry(&queue_entry).await {
                    Ok(false) => return,
                    Ok(true) => backoff.reset(),
                    Err(_) => sleep(backoff.next()).await,
                }
            }
        })
    }
}

/// Implements the lock operations as queues of keys in etcd.
struct EtcdLockDriver {
    client: EtcdClient,
    /// The prefix of all queue keys.
    prefix: String,
    /// The prefix of all note keys.
    notes_prefix: String,
    offset_key: Vec<u8>,
    clock: Arc<dyn Clock>,
    backoffs: Backoffs,
    fences: RisingFences,
}

/// One contender's key in a lock's queue.
struct QueueEntry {
    key: Vec<u8>,
    lease: i64,
    /// The key's create revision, which determines its position in the queue.
    create_revision: i64,
}

/// The outcome of queueing for a lock.
enum EtcdAttempt {
    Granted(Grant),
    /// Other contenders were still ahead when the wait ended.
    Held,
    /// The queue entry disappeared, for example because its lease expired during an etcd outage.
    EntryLost,
}

impl LockDriver for EtcdLockDriver {
    async fn acquire(
        self: &Arc<Self>,
        request: &LockRequest,
        wait_limit: &mut WaitLimit<'_>,
        cleanups: &Cleanups,
    ) -> Result<Acquired, Error> {
        loop {
            let lease = self.client.grant(request.ttl()).await.map_err(|status| to_lock_error(&status))?;
            let attempt = self.enqueue_and_wait(request, lease.id, seconds(lease.ttl), wait_limit).await;
            if let Ok(EtcdAttempt::Granted(grant)) = attempt {
                return Ok(Acquired::Granted(grant));
            }
            let this = self.clone();
            let revoke = move || {
                let this = this.clone();
                async move { this.client.revoke(lease.id).await.map_err(|status| to_lock_error(&status)) }
            };
            cleanups.run(request.ttl(), revoke).await;
            match attempt {
                Ok(EtcdAttempt::EntryLost) if !wait_limit.is_reached() => {}
                Ok(EtcdAttempt::EntryLost) => {
                    return Err(unavailable_error(ETCD, "the lease expired while waiting for the lock"));
                }
                Ok(_) => return Ok(Acquired::Held),
                Err(status) => return Err(to_lock_error(&status)),
            }
        }
    }

    async fn release(&self, name: &LockName, token: &LockToken) -> Result<bool, Error> {
        let Some(QueueEntry { key, lease, create_revision }) = self.parse_token(name, token) else { return Ok(false) };
        let compare = vec![compare_revision(&key, CreateRevision(create_revision))];
        let delete = Request::RequestDeleteRange(DeleteRangeRequest { key, range_end: Vec::new() });
        let success = vec![op(delete), op(Request::RequestRange(read_request(self.note_key(name))))];
        let request = TxnRequest { compare, success, failure: Vec::new() };
        let response = self.client.txn(request).await.map_err(|status| to_lock_error(&status))?;
        if !response.succeeded {
            return Ok(false);
        }
        if first_read_key(response).is_none_or(|note| note.lease != lease) {
            // The lock is released and no note uses the lease, so this is only cleanup.
            let _revoked = self.client.revoke(lease).await;
        }
        Ok(true)
    }
}

impl OffsetStore for EtcdLockDriver {
    type Error = Status;

    fn fences(&self) -> &RisingFences {
        &self.fences
    }

    async fn read_offset(&self) -> Result<OffsetRead, Status> {
        let response = self.client.range(read_request(self.offset_key.clone()), RESPONSE_LEN_MAX).await?;
        let revision = response.header.and_then(|header| u64::try_from(header.revision).ok());
        let revision = revision.ok_or_else(|| Status::internal("etcd returned no revision"))?;
        let Some(entry) = response.kvs.first() else { return Ok(OffsetRead { offset: 0, stored_at: 0, revision }) };
        Ok(OffsetRead {
            offset: parse_offset::<Self>(&entry.value)?,
            stored_at: entry.mod_revision.cast_unsigned(),
            revision,
        })
    }

    async fn replace_offset(&self, stored_at: u64, offset: u64) -> Result<(), Status> {
        let compare = vec![compare_revision(&self.offset_key, ModRevision(stored_at.cast_signed()))];
        let put = PutRequest { key: self.offset_key.clone(), value: offset.to_string().into_bytes(), lease: 0 };
        let request = TxnRequest { compare, success: vec![op(Request::RequestPut(put))], failure: Vec::new() };
        self.client.txn(request).await.map(drop)
    }

    fn describe(status: &Status) -> String {
        format!("locks can't be read from etcd: {}", status.message())
    }

    fn unavailable(cause: &str) -> Status {
        Status::unavailable(cause)
    }
}

impl EtcdLockDriver {
    async fn enqueue_and_wait(
        &self,
        request: &LockRequest,
        lease: i64,
        ttl: Duration,
        wait_limit: &mut WaitLimit<'_>,
    ) -> Result<EtcdAttempt, Status> {
        let queue = self.queue_prefix(request.name());
        let key = entry_key(&queue, lease);
        let floor = self.fences.highest();
        let create_revision = self.put(&key, lease).await?;
        let revision = u64::try_from(create_revision).map_err(|_| Status::internal("etcd's revision is negative"))?;
        let queue_entry = QueueEntry { key, lease, create_revision };
        match self.wait_until_first(&queue, &queue_entry, ttl, wait_limit).await? {
            QueuePosition::First => {}
            QueuePosition::Behind => return Ok(EtcdAttempt::Held),
            QueuePosition::Expired => return Ok(EtcdAttempt::EntryLost),
        }
        let fence = fence_for(self, revision, floor).await?;
        let Some(hold) = self.renew_and_verify(&queue_entry).await? else { return Ok(EtcdAttempt::EntryLost) };
        let token = format!("{:x}.{revision:x}", lease.cast_unsigned());
        let token = LockToken::new(token).map_err(|error| Status::internal(error.message()))?;
        let note_before = self.swap_note(request, &queue_entry).await;
        Ok(EtcdAttempt::Granted(Grant { token, fence, hold, note_before }))
    }

    /// Stores the request's note and returns the previous holder's. Best effort: an error yields an empty note instead
    /// of failing the acquisition.
    async fn swap_note(&self, request: &LockRequest, queue_entry: &QueueEntry) -> Bytes {
        if request.note().is_empty() {
            return Bytes::new();
        }
        let (key, value) = (self.note_key(request.name()), request.note().to_vec());
        let read = Request::RequestRange(read_request(key.clone()));
        let write = Request::RequestPut(PutRequest { key, value, lease: queue_entry.lease });
        let compare = vec![compare_revision(&queue_entry.key, CreateRevision(queue_entry.create_revision))];
        let exchange = TxnRequest { compare, success: vec![op(read), op(write)], failure: Vec::new() };
        let previous = self.client.txn(exchange).await.ok().and_then(first_read_key);
        previous.map_or_else(Bytes::new, |entry| entry.value.into())
    }

    /// Waits until the entry is first in its queue. Failed reads and watches are retried until the wait limit, so that
    /// an etcd leader election does not fail all waiters.
    async fn wait_until_first(
        &self,
        queue: &[u8],
        queue_entry: &QueueEntry,
        ttl: Duration,
        wait_limit: &mut WaitLimit<'_>,
    ) -> Result<QueuePosition, Status> {
        let renew =
            || async { self.client.keep_alive(queue_entry.lease).await.ok().map(|keep_alive| keep_alive.is_some()) };
        let mut keep_alive = pin!(renew_until_expired(ttl, renew));
        let mut backoff = self.backoffs.create();
        loop {
            let ahead = match self.find_predecessor(queue, queue_entry).await {
                Ok(None) => return Ok(QueuePosition::First),
                Err(status) if wait_limit.is_reached() => return Err(status),
                Ok(_) if wait_limit.is_reached() => return Ok(QueuePosition::Behind),
                ahead => ahead,
            };
            let next = async {
                let deleted = match ahead {
                    Ok(Some((key, revision))) => self.wait_for_delete(key, revision).await,
                    Ok(None) => Ok(()),
                    Err(status) => Err(status),
                };
                match deleted {
                    Ok(()) => backoff.reset(),
                    Err(_) => sleep(backoff.next()).await,
                }
            };
            tokio::select! {
                () = next => {}
                () = &mut keep_alive => return Ok(QueuePosition::Expired),
                () = wait_limit.reached() => {}
            }
        }
    }

    /// Creates a key under a lease and returns its create revision.
    async fn put(&self, key: &[u8], lease: i64) -> Result<i64, Status> {
        let put = PutRequest { key: key.to_vec(), value: Vec::new(), lease };
        let request = TxnRequest { success: vec![op(Request::RequestPut(put))], ..TxnRequest::default() };
        let header = self.client.txn(request).await?.header;
        header.map(|header| header.revision).ok_or_else(|| Status::internal("etcd returned no revision"))
    }

    /// Returns the preceding key in the queue and the revision of the read, or `None` if the entry is first.
    async fn find_predecessor(&self, queue: &[u8], queue_entry: &QueueEntry) -> Result<Option<(Vec<u8>, i64)>, Status> {
        let request = RangeRequest {
            key: queue.to_vec(),
            range_end: prefix_range_end(queue),
            limit: 1,
            sort_order: SortOrder::Descend.into(),
            sort_target: SortTarget::Create.into(),
            max_create_revision: queue_entry.create_revision - 1,
            ..RangeRequest::default()
        };
        let response = self.client.range(request, RESPONSE_LEN_MAX).await?;
        let revision = response.header.map_or(0, |header| header.revision);
        Ok(response.kvs.into_iter().next().map(|entry| (entry.key, revision)))
    }

    /// Waits until `key` is deleted after revision `since`. May return spuriously.
    async fn wait_for_delete(&self, key: Vec<u8>, since: i64) -> Result<(), Status> {
        let create =
            WatchCreateRequest { key, start_revision: since.saturating_add(1), ..WatchCreateRequest::default() };
        self.client.watch(create, |event| event.r#type() == EventType::Delete).await
    }

    /// Renews the lease and verifies that the current leader handled the renewal (see the module docs). Returns `None`
    /// if the entry no longer exists.
    async fn renew_and_verify(&self, queue_entry: &QueueEntry) -> Result<Option<Hold>, Status> {
        for _ in 0..PROOF_ATTEMPTS_MAX {
            let sent = self.clock.now();
            let Some(keep_alive) = self.client.keep_alive(queue_entry.lease).await? else { return Ok(None) };
            let Some(read) = self.find_entry(queue_entry).await? else { return Ok(None) };
            // Term 0 means that there has been no leader or that none was reported.
            if read.raft_term > 0 && keep_alive.header.is_some_and(|header| header.raft_term == read.raft_term) {
                return Ok(Some(Hold { sent, ttl: seconds(keep_alive.ttl) }));
            }
        }
        Err(Status::unavailable("etcd's leader keeps changing"))
    }

    /// Returns `false` if the entry no longer exists. Otherwise waits until it may have been deleted and returns
    /// `true`.
    async fn watch_entry(&self, queue_entry: &QueueEntry) -> Result<bool, Status> {
        let Some(read) = self.find_entry(queue_entry).await? else { return Ok(false) };
        self.wait_for_delete(queue_entry.key.clone(), read.revision).await?;
        Ok(true)
    }

    /// Makes a linearizable read of the entry's key. Returns the response's header if the key still has the entry's
    /// create revision and lease.
    async fn find_entry(&self, queue_entry: &QueueEntry) -> Result<Option<ResponseHeader>, Status> {
        let QueueEntry { key, lease, create_revision } = queue_entry;
        let RangeResponse { header, kvs } = self.client.range(read_request(key.clone()), RESPONSE_LEN_MAX).await?;
        let exists = kvs.first().is_some_and(|kv| kv.create_revision == *create_revision && kv.lease == *lease);
        Ok(exists.then_some(header.unwrap_or_default()))
    }

    /// Returns the key prefix of a lock's queue.
    fn queue_prefix(&self, name: &LockName) -> Vec<u8> {
        format!("{}{}/", self.prefix, percent_encode(name.as_bytes(), NON_ALPHANUMERIC)).into_bytes()
    }

    /// Returns the key of the note for a lock's next holder.
    fn note_key(&self, name: &LockName) -> Vec<u8> {
        format!("{}{}", self.notes_prefix, percent_encode(name.as_bytes(), NON_ALPHANUMERIC)).into_bytes()
    }

    /// Returns the queue entry that a token refers to, or `None` if the token is malformed.
    fn parse_token(&self, name: &LockName, token: &LockToken) -> Option<QueueEntry> {
        let (lease, create_revision) = token.as_str().split_once('.')?;
        let (lease, create_revision) = (parse_hex(lease)?, i64::try_from(parse_hex(create_revision)?).ok()?);
        let lease = lease.cast_signed();
        Some(QueueEntry { key: entry_key(&self.queue_prefix(name), lease), lease, create_revision })
    }
}

/// A contender's position in the queue when its wait ends.
enum QueuePosition {
    First,
    Behind,
    Expired,
}

fn entry_key(queue: &[u8], lease: i64) -> Vec<u8> {
    [queue, format!("{:016x}", lease.cast_unsigned()).as_bytes()].concat()
}

/// Parses a hex number, accepting only the canonical form (lowercase, no leading zeros).
fn parse_hex(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok().filter(|number| format!("{number:x}") == text)
}

fn seconds(ttl: i64) -> Duration {
    Duration::from_secs(u64::try_from(ttl).unwrap_or_default())
}

fn to_lock_error(status: &Status) -> Error {
    match status.code() {
        Code::Unauthenticated | Code::PermissionDenied | Code::InvalidArgument => refused_error(ETCD, status.message()),
        _ => unavailable_error(ETCD, status.message()),
    }
}
