//! [`EtcdLocks`]: locks by etcd, 3.4 and later.
//!
//! A lock is a queue, as in etcd's own recipe (`client/v3/concurrency`): who wants it puts a key `{prefix}locks/{name}/{lease}`
//! under a lease of its own. The key that was made first has the lock, and the revision in which it was made is the fence. Who
//! waits watches the key before its own and nothing else, so that an end of a lock wakes one waiter.
//!
//! A note to the next holder is a key of its own under the holder's lease, which therefore is left to end by itself: so it lasts for a
//! ttl after the lock, costs no other lease, and goes away without anybody's doing.
//!
//! # What proves that a lease stands
//!
//! Not the answer to a keep-alive: leases are counted by etcd's leader, and a leader that has been replaced and doesn't know it
//! yet goes on answering (etcd issue 15247; Jepsen on etcd 3.4.3 tells what comes of it). The one in its place has begun the
//! lease's time anew when it took office, and that may end before what the old one promised. Nor is a read after the
//! keep-alive enough, which shows only that the lease has not ended yet.
//!
//! Both together prove it if they are of the same term of etcd's leaders. An answer tells the term of the latest change that the asked
//! member had applied; to a keep-alive it is taken down *before* the leader is asked, to a linearizable read *after* a majority
//! has confirmed the leader. So, where both are the term T, the leader of T was in office before the keep-alive and still when the
//! read began. Nobody else can have led between, and it is the one that the keep-alive went to.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use larder_core::{
    Clock, Error, LockService,
    lock::{Acquired, FENCE_MAX, Grant, Hold, LockName, LockRequest, LockToken},
};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use tokio::time::sleep;
use tonic::{Code, Status};

use super::{
    Acquisitions, BACKOFF_MAX, LockDriver, REQUEST_TIME_MAX, WaitLimit, keep_alive::renew_until_expired, refused_error,
    unavailable_error,
};
use crate::{
    backoff::Backoff,
    etcd::{
        ENDPOINTS_MAX, EtcdConfig,
        client::{EtcdClient, is_https},
        prefix_range_end,
        proto::{
            Compare, DeleteRangeRequest, KeyValue, PutRequest, RangeRequest, RangeResponse, RequestOp, ResponseHeader,
            TxnRequest, TxnResponse, WatchCreateRequest,
            compare::{CompareResult, CompareTarget, TargetUnion},
            event::EventType,
            range_request::{SortOrder, SortTarget},
            request_op::Request,
            response_op::Response,
        },
    },
    registry::tls_config,
};

/// The most acquisitions under way at one node. Each that waits is a watch and a lease of etcd's.
const ACQUISITIONS_MAX: usize = 1024;

/// How often the pair of a keep-alive and a read is tried: etcd had an election in between, and has a leader now.
const PROOF_ATTEMPTS_MAX: usize = 3;

/// The longest answer to a read of one key, in bytes: the key, and nothing of it.
const RESPONSE_LEN_MAX: usize = 64 << 10;

/// How people call it in messages.
const ETCD: &str = "etcd";

/// Locks by etcd. Waiters are served in order of arrival, and fences are revisions of etcd.
///
/// etcd counts in whole seconds, and grants no less than one and a half of its election timeouts (2 s, as it comes): shorter ttls are made
/// longer, and the [`Hold`] says what was granted.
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
}

impl EtcdLocks {
    /// Locks under the prefix of this configuration, whose `lease_ttl` is the membership's and not used here. Holds are counted on
    /// `clock`; `seed` is the start of what chance decides.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`](larder_core::ErrorKind::Invalid) if an endpoint is no URL or a file can't be read. Whether
    /// etcd answers is not waited for.
    pub fn new(config: EtcdConfig, clock: impl Clock, seed: u64) -> Result<Self, Error> {
        let EtcdConfig { endpoints, prefix, user, tls, lease_ttl: _ } = config;
        let tls = tls_config(is_https(&endpoints), &tls)?;
        // Nodes begin with different endpoints.
        let first = usize::try_from(seed % ENDPOINTS_MAX as u64).unwrap_or_default();
        let etcd = EtcdLockDriver {
            client: EtcdClient::new(&endpoints, first, tls, user, REQUEST_TIME_MAX)?,
            prefix: format!("{prefix}locks/"),
            notes_prefix: format!("{prefix}lock-notes/"),
            clock: Arc::new(clock),
            seed: AtomicU64::new(seed),
        };
        Ok(Self { etcd: Arc::new(etcd), acquisitions: Acquisitions::new(ACQUISITIONS_MAX) })
    }
}

impl LockService for EtcdLocks {
    fn acquire(&self, request: LockRequest) -> BoxFuture<'_, Result<Acquired, Error>> {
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
            let mut backoff = self.etcd.backoff();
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

/// The queues for locks in etcd.
struct EtcdLockDriver {
    client: EtcdClient,
    /// What the keys of all queues begin with.
    prefix: String,
    /// What the keys of all notes begin with.
    notes_prefix: String,
    clock: Arc<dyn Clock>,
    seed: AtomicU64,
}

/// A place in a queue.
struct QueueEntry {
    key: Vec<u8>,
    lease: i64,
    /// The revision in which the key was made.
    create_revision: i64,
}

/// What became of a place in a queue.
enum EtcdAttempt {
    Granted(Grant),
    /// Others were before it until patience was over.
    Held,
    /// Its lease ended, because etcd was away for longer.
    EntryLost,
}

impl LockDriver for EtcdLockDriver {
    async fn acquire(&self, request: &LockRequest, wait_limit: &mut WaitLimit<'_>) -> Result<Acquired, Error> {
        loop {
            let lease = self.client.grant(request.ttl()).await.map_err(|status| to_lock_error(&status))?;
            let attempt = self.enqueue_and_wait(request, lease.id, seconds(lease.ttl), wait_limit).await;
            if let Ok(EtcdAttempt::Granted(grant)) = attempt {
                return Ok(Acquired::Granted(grant));
            }
            // Where this fails, the lease ends by itself.
            let _revoked = self.client.revoke(lease.id).await;
            match attempt {
                Ok(EtcdAttempt::EntryLost) if !wait_limit.is_reached() => {}
                Ok(EtcdAttempt::EntryLost) => {
                    return Err(unavailable_error(ETCD, "the lease ended while the lock was waited for"));
                }
                Ok(_) => return Ok(Acquired::Held),
                Err(status) => return Err(to_lock_error(&status)),
            }
        }
    }

    async fn release(&self, name: &LockName, token: &LockToken) -> Result<bool, Error> {
        let Some(QueueEntry { key, lease, create_revision }) = self.parse_token(name, token) else { return Ok(false) };
        let compare = vec![compare_create_revision(&key, create_revision)];
        let delete = Request::RequestDeleteRange(DeleteRangeRequest { key, range_end: Vec::new() });
        let success = vec![op(delete), op(Request::RequestRange(read_request(self.note_key(name))))];
        let request = TxnRequest { compare, success, failure: Vec::new() };
        let response = self.client.txn(request).await.map_err(|status| to_lock_error(&status))?;
        if !response.succeeded {
            return Ok(false);
        }
        if first_read_key(response).is_none_or(|note| note.lease != lease) {
            // The lock is free already, and the lease holds nothing any more.
            let _revoked = self.client.revoke(lease).await;
        }
        Ok(true)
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
        let create_revision = self.put(&key, lease).await?;
        let queue_entry = QueueEntry { key, lease, create_revision };
        let position = self.wait_until_first(&queue, &queue_entry, ttl, wait_limit).await?;
        if !matches!(position, QueuePosition::First) {
            return Ok(if matches!(position, QueuePosition::Expired) {
                EtcdAttempt::EntryLost
            } else {
                EtcdAttempt::Held
            });
        }
        let Some(hold) = self.renew_and_verify(&queue_entry).await? else { return Ok(EtcdAttempt::EntryLost) };
        let fence = u64::try_from(create_revision).ok().filter(|fence| *fence <= FENCE_MAX);
        let fence = fence.ok_or_else(|| Status::internal("etcd's revisions are greater than fences may be"))?;
        let token = format!("{:x}.{fence:x}", lease.cast_unsigned());
        let token = LockToken::new(token).map_err(|error| Status::internal(error.message()))?;
        let note_before = self.swap_note(request, &queue_entry).await;
        Ok(EtcdAttempt::Granted(Grant { token, fence, hold, note_before }))
    }

    /// Leaves a note for the next holder, and tells what the one before had to say. The lock is worth more than that: what fails is as if there
    /// were none.
    async fn swap_note(&self, request: &LockRequest, queue_entry: &QueueEntry) -> Bytes {
        if request.note().is_empty() {
            return Bytes::new();
        }
        let (key, value) = (self.note_key(request.name()), request.note().to_vec());
        let read = Request::RequestRange(read_request(key.clone()));
        let write = Request::RequestPut(PutRequest { key, value, lease: queue_entry.lease });
        let compare = vec![compare_create_revision(&queue_entry.key, queue_entry.create_revision)];
        let exchange = TxnRequest { compare, success: vec![op(read), op(write)], failure: Vec::new() };
        let previous = self.client.txn(exchange).await.ok().and_then(first_read_key);
        previous.map_or_else(Bytes::new, |entry| entry.value.into())
    }

    /// Waits until nobody is before this place. A look or a watch that fails is made again as long as patience lasts: etcd elects
    /// a leader now and then, and that must not send all waiters away.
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
        let mut backoff = self.backoff();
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

    /// Puts a key under a lease and tells in which revision that made it.
    async fn put(&self, key: &[u8], lease: i64) -> Result<i64, Status> {
        let put = PutRequest { key: key.to_vec(), value: Vec::new(), lease };
        let request = TxnRequest { success: vec![op(Request::RequestPut(put))], ..TxnRequest::default() };
        let header = self.client.txn(request).await?.header;
        header.map(|header| header.revision).ok_or_else(|| Status::internal("etcd told no revision"))
    }

    /// The key right before this one in its queue, and the revision of the look; `None`: this is the first.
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

    /// Waits until a key is deleted after this revision.
    async fn wait_for_delete(&self, key: Vec<u8>, since: i64) -> Result<(), Status> {
        let create = WatchCreateRequest { key, start_revision: since + 1, ..WatchCreateRequest::default() };
        self.client.watch(create, |event| event.r#type() == EventType::Delete).await
    }

    /// Has a lease last for its ttl once more, so that no failure of etcd can make that untrue; `None`: the place is gone. Why it
    /// takes two steps is told at the top.
    async fn renew_and_verify(&self, queue_entry: &QueueEntry) -> Result<Option<Hold>, Status> {
        for _ in 0..PROOF_ATTEMPTS_MAX {
            let sent = self.clock.now();
            let Some(keep_alive) = self.client.keep_alive(queue_entry.lease).await? else { return Ok(None) };
            let found = self.read_entry(queue_entry).await?;
            if !contains_entry(&found, queue_entry) {
                return Ok(None);
            }
            if raft_term(keep_alive.header)
                .is_some_and(|term| found.header.is_some_and(|header| header.raft_term == term))
            {
                return Ok(Some(Hold { sent, ttl: seconds(keep_alive.ttl) }));
            }
        }
        Err(Status::unavailable("etcd changes its leader all the time"))
    }

    /// Whether the place was there until now: `true` after something happened to its key, `false` if it is gone.
    async fn watch_entry(&self, queue_entry: &QueueEntry) -> Result<bool, Status> {
        let found = self.read_entry(queue_entry).await?;
        if !contains_entry(&found, queue_entry) {
            return Ok(false);
        }
        self.wait_for_delete(queue_entry.key.clone(), found.header.map_or(0, |header| header.revision)).await?;
        Ok(true)
    }

    /// A linearizable read of a place's key.
    async fn read_entry(&self, queue_entry: &QueueEntry) -> Result<RangeResponse, Status> {
        self.client.range(read_request(queue_entry.key.clone()), RESPONSE_LEN_MAX).await
    }

    /// What the keys of a lock's queue begin with.
    fn queue_prefix(&self, name: &LockName) -> Vec<u8> {
        format!("{}{}/", self.prefix, percent_encode(name.as_bytes(), NON_ALPHANUMERIC)).into_bytes()
    }

    /// The key of the note to the next holder of a lock.
    fn note_key(&self, name: &LockName) -> Vec<u8> {
        format!("{}{}", self.notes_prefix, percent_encode(name.as_bytes(), NON_ALPHANUMERIC)).into_bytes()
    }

    /// The place that a token is for; `None`: it is no token of ours.
    fn parse_token(&self, name: &LockName, token: &LockToken) -> Option<QueueEntry> {
        let (lease, create_revision) = token.as_str().split_once('.')?;
        let (lease, create_revision) = (parse_hex(lease)?, i64::try_from(parse_hex(create_revision)?).ok()?);
        let lease = lease.cast_signed();
        Some(QueueEntry { key: entry_key(&self.queue_prefix(name), lease), lease, create_revision })
    }

    /// Waits for the next try, in each task from another start of chance.
    fn backoff(&self) -> Backoff {
        Backoff::new(BACKOFF_MAX, self.seed.fetch_add(1, Ordering::Relaxed))
    }
}

/// What came of waiting for one's turn.
enum QueuePosition {
    First,
    Behind,
    Expired,
}

fn entry_key(queue: &[u8], lease: i64) -> Vec<u8> {
    [queue, format!("{:016x}", lease.cast_unsigned()).as_bytes()].concat()
}

fn op(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

/// What there is of one key.
fn read_request(key: Vec<u8>) -> RangeRequest {
    RangeRequest { key, ..RangeRequest::default() }
}

/// The key that a transaction's read found.
fn first_read_key(answer: TxnResponse) -> Option<KeyValue> {
    answer.responses.into_iter().find_map(|response| match response.response {
        Some(Response::ResponseRange(range)) => range.kvs.into_iter().next(),
        _ => None,
    })
}

/// Reads a number as it was written, and in no other form.
fn parse_hex(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok().filter(|number| format!("{number:x}") == text)
}

/// That a key is the one that was made in this revision.
fn compare_create_revision(key: &[u8], create_revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key: key.to_vec(),
        target_union: Some(TargetUnion::CreateRevision(create_revision)),
    }
}

/// Whether a place's key is what was found.
fn contains_entry(found: &RangeResponse, queue_entry: &QueueEntry) -> bool {
    found
        .kvs
        .first()
        .is_some_and(|entry| entry.create_revision == queue_entry.create_revision && entry.lease == queue_entry.lease)
}

/// 0 is what an etcd without a leader has had, or one that tells none.
fn raft_term(header: Option<ResponseHeader>) -> Option<u64> {
    header.map(|header| header.raft_term).filter(|term| *term > 0)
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
