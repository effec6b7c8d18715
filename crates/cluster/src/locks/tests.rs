//! Tests the lock backends against real servers, with shared scenarios and backend-specific cases.
//!
//! These tests run in real time, because the servers measure TTLs with their own clocks. They sleep to let a TTL pass,
//! never to win a race.

use std::{
    sync::{atomic::AtomicUsize, mpsc},
    thread,
};

use larder_core::{Clock, LockGuard, LockService, Locks, testing::lock::LockBackend};
use larder_testkit::{clock::BootClock, poll::poll_until, servers::Server};
use parking_lot::Mutex;
use tokio::{
    task::{JoinHandle, JoinSet},
    time::{sleep, timeout},
};

use super::*;
use crate::registry::tests::{TEST_TIMEOUT, within};

/// Short, but longer than the scheduling pauses of a busy machine.
const TTL: Duration = Duration::from_secs(2);

/// The size of the contention test: contenders, nodes and total acquisitions.
const CONTENDER_COUNT: usize = 9;
const NODE_COUNT: usize = 3;
const ACQUISITION_COUNT: usize = 500;

/// A lock server that tests can pause, kill and restart.
trait LockServer: Server {
    /// The maximum number of TTLs from a crashed holder's last renewal until its lock is free.
    const TTLS_UNTIL_FREE: u32;

    /// Whether waiters are served in order of arrival.
    const HAS_QUEUE: bool;

    /// Creates a new client of the server, representing another node.
    fn service(&self, seed: u64) -> Arc<dyn LockService>;

    fn locks(&self) -> Locks {
        Locks::new(self.service(next_seed()), BootClock)
    }
}

/// Returns a different random seed for each node.
fn next_seed() -> u64 {
    static SEEDS: AtomicU64 = AtomicU64::new(1);
    SEEDS.fetch_add(1, Ordering::Relaxed)
}

/// Adapts a server to the lock contract suite.
struct ContractBackend<S>(S);

impl<S: LockServer> LockBackend for ContractBackend<S> {
    fn service(&self) -> Arc<dyn LockService> {
        self.0.service(next_seed())
    }

    fn clock(&self) -> Arc<dyn Clock> {
        Arc::new(BootClock)
    }

    fn ttl(&self) -> Duration {
        TTL
    }

    fn expiry_time_max(&self) -> Duration {
        TTL * S::TTLS_UNTIL_FREE + Duration::from_secs(8)
    }
}

/// A resource that rejects fencing tokens lower than the highest it has seen.
#[derive(Default)]
struct FencedResource {
    highest_fence: Mutex<u64>,
}

impl FencedResource {
    /// Returns whether a write with this fencing token is accepted.
    fn try_write(&self, fence: u64) -> bool {
        let mut seen = self.highest_fence.lock();
        let is_accepted = *seen <= fence;
        *seen = fence.max(*seen);
        is_accepted
    }
}

/// Acquires a lock, retrying while the server is unavailable (for example, just after a restart).
async fn acquire_with_retry(locks: &Locks, name: &'static str) -> LockGuard {
    let tries = async {
        loop {
            match locks.lock(name).ttl(TTL).wait(TEST_TIMEOUT).acquire().await {
                Ok(guard) => return guard,
                Err(error) => assert!(error.is_retryable(), "{error}"),
            }
            sleep(Duration::from_millis(20)).await;
        }
    };
    within("a lock", tries).await
}

/// Spawns a task that acquires the lock once it is free.
fn spawn_contender(locks: &Locks, name: &'static str) -> JoinHandle<LockGuard> {
    let locks = locks.clone();
    tokio::spawn(async move { acquire_with_retry(&locks, name).await })
}

/// Generates a test module that runs the contract suite and all scenarios against one server, if it is installed.
macro_rules! each_lock_scenario {
    ($module:ident, $server:ty, $reason:literal) => {
        each_lock_scenario! { @ $module, $server, $reason:
            contended_lock_is_exclusive_and_fair
            server_restart_never_grants_a_lock_twice
            fences_keep_rising_after_the_server_is_replaced
            holder_notices_loss_before_a_paused_server_regrants_the_lock
            paused_holder_detects_the_loss_and_is_fenced
            timed_out_calls_are_retryable_and_leak_no_locks
            next_holder_receives_the_previous_holders_note
        }
    };
    (@ $module:ident, $server:ty, $reason:literal: $($name:ident)+) => {
        mod $module {
            use super::*;

            larder_core::lock_contract!(#[ignore = $reason] contract, ContractBackend(<$server>::start()));

            $(
                #[tokio::test]
                #[ignore = $reason]
                async fn $name() {
                    super::$name(<$server>::start()).await;
                }
            )+
        }
    };
}

async fn contended_lock_is_exclusive_and_fair<S: LockServer>(server: S) {
    let nodes: Vec<Locks> = (0..NODE_COUNT).map(|_| server.locks()).collect();
    drop(acquire_with_retry(&nodes[0], "warm").await);
    let (acquisitions, holder, resource) =
        (Arc::new(AtomicUsize::new(0)), Arc::new(Mutex::new(0)), Arc::new(FencedResource::default()));
    let mut contenders = JoinSet::new();
    for number in 0..CONTENDER_COUNT {
        let (locks, acquisitions, holder, resource) =
            (nodes[number % NODE_COUNT].clone(), acquisitions.clone(), holder.clone(), resource.clone());
        contenders.spawn(async move {
            let mut own_count = 0;
            while acquisitions.load(Ordering::SeqCst) < ACQUISITION_COUNT {
                let guard = locks.lock("contended").wait(TEST_TIMEOUT).acquire().await.expect("no contender starves");
                {
                    let before = std::mem::replace(&mut *holder.lock(), guard.fence());
                    assert_eq!(before, 0, "the lock has two holders");
                }
                assert!(resource.try_write(guard.fence()), "fencing tokens must increase");
                tokio::task::yield_now().await;
                assert_eq!(std::mem::take(&mut *holder.lock()), guard.fence());
                acquisitions.fetch_add(1, Ordering::SeqCst);
                own_count += 1;
                assert!(guard.release().await.expect("the server is there"));
            }
            own_count
        });
    }
    let mut counts = Vec::new();
    while let Some(own_count) = within("all turns", contenders.join_next()).await {
        counts.push(own_count.expect("a contender does not fail"));
    }
    let fair_share = ACQUISITION_COUNT / CONTENDER_COUNT;
    let share_min = if S::HAS_QUEUE { fair_share / 2 } else { 1 };
    assert!(counts.iter().all(|own_count| *own_count >= share_min), "{counts:?}");
}

/// The holder either keeps the lock or learns of the loss before another client acquires it.
async fn server_restart_never_grants_a_lock_twice<S: LockServer>(mut server: S) {
    let (one, other) = (server.locks(), server.locks());
    let guard = acquire_with_retry(&one, "a").await;
    let contender = spawn_contender(&other, "a");
    server.kill();
    server.restart();
    let start = BootClock.now();
    while BootClock.now().since(start) < TTL * 2 {
        // Check the contender first. In the other order, the lock could change hands between the checks and appear to
        // be held twice.
        let is_acquired = contender.is_finished();
        assert!(!(is_acquired && guard.is_held()), "the lock has two holders");
        sleep(TTL / 100).await;
    }
    let fence = guard.fence();
    drop(guard);
    let next = within("the other's turn", contender).await.unwrap();
    assert!(next.fence() > fence && next.is_held());
}

async fn holder_notices_loss_before_a_paused_server_regrants_the_lock<S: LockServer>(server: S) {
    let (one, other) = (server.locks(), server.locks());
    let guard = acquire_with_retry(&one, "a").await;
    let contender = spawn_contender(&other, "a");
    sleep(TTL).await;
    assert!(guard.is_held() && !contender.is_finished());
    server.pause();
    within("the loss", guard.lost()).await;
    assert!(!guard.is_held() && !contender.is_finished());
    server.resume();
    let next = within("the other's turn", contender).await.unwrap();
    assert!(next.fence() > guard.fence() && next.is_held() && !guard.is_held());
}

/// The holder's thread is blocked until the lock expires. Its timers and renewals stop, but the clock keeps running.
async fn paused_holder_detects_the_loss_and_is_fenced<S: LockServer>(server: S) {
    let resource = Arc::new(FencedResource::default());
    let (one, other) = (server.locks(), server.locks());
    let (resume_tx, resume_rx) = mpsc::channel::<()>();
    let (fence_tx, reply) = oneshot::channel();
    let holder_resource = resource.clone();
    // Give the holder its own runtime, so that blocking the thread also pauses its background tasks.
    let service = server.service(next_seed());
    drop(one);
    let holder = thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async move {
            let guard = acquire_with_retry(&Locks::new(service, BootClock), "a").await;
            assert!(holder_resource.try_write(guard.fence()));
            let lost = guard.lost();
            fence_tx.send(guard.fence()).unwrap();
            resume_rx.recv().unwrap();
            assert!(!guard.is_held(), "the loss must be detected immediately");
            within("the loss", lost).await;
            assert!(!holder_resource.try_write(guard.fence()), "its late work is refused");
        });
    });
    let fence = within("the first holder", reply).await.unwrap();
    let next = acquire_with_retry(&other, "a").await;
    assert!(next.fence() > fence && resource.try_write(next.fence()));
    resume_tx.send(()).unwrap();
    tokio::task::spawn_blocking(|| holder.join().unwrap()).await.unwrap();
    assert!(next.is_held(), "the resumed holder must not release the new holder's lock");
}

async fn fences_keep_rising_after_the_server_is_replaced<S: LockServer>(mut server: S) {
    let mut last = 0;
    let mut take_turn = async |locks: &Locks| {
        let guard = acquire_with_retry(locks, "a").await;
        assert!(guard.fence() > last, "{} came after {last}", guard.fence());
        last = guard.fence();
        assert!(guard.release().await.unwrap());
    };
    let locks = server.locks();
    for _ in 0..10 {
        take_turn(&locks).await;
    }
    server.kill();
    server.wipe_data();
    server.restart();
    take_turn(&locks).await;
    take_turn(&server.locks()).await;
    take_turn(&locks).await;
}

async fn timed_out_calls_are_retryable_and_leak_no_locks<S: LockServer>(server: S) {
    let locks = server.locks();
    let guard = acquire_with_retry(&locks, "a").await;
    server.pause();
    let longest = locks.lock("b").ttl(Duration::from_secs(60));
    let error = within("an answer", longest.wait(Duration::ZERO).try_acquire()).await.unwrap_err();
    assert!(error.is_retryable(), "{error}");
    let released = within("an end", guard.release()).await;
    assert!(released.unwrap_err().is_retryable());
    server.resume();
    assert!(acquire_with_retry(&locks, "a").await.is_held());
    // The resumed server may have granted the request that timed out. That lock must not last for its ttl.
    let next = tokio::time::timeout(Duration::from_secs(30), acquire_with_retry(&locks, "b")).await;
    assert!(next.unwrap().is_held());
}

async fn next_holder_receives_the_previous_holders_note<S: LockServer>(server: S) {
    let nodes = [server.locks(), server.locks()];
    drop(acquire_with_retry(&nodes[0], "warm").await);
    let take = async |index: usize, name: &'static str, note: &'static str| {
        nodes[index].lock(name).note(note).wait(TEST_TIMEOUT).acquire().await.unwrap()
    };
    let cases =
        [(0, "a\n10.0.0.1:5274", ""), (1, "b\n10.0.0.2:5274", "a\n10.0.0.1:5274"), (1, "c", "b\n10.0.0.2:5274")];
    for (index, said, expected) in cases {
        let guard = take(index, "a", said).await;
        assert_eq!(guard.note_before(), expected);
        // A failed acquisition does not leave a note.
        assert!(nodes[0].lock("a").wait(Duration::ZERO).note("nobody").try_acquire().await.unwrap().is_none());
        assert!(guard.release().await.unwrap());
    }
    // Locks that share a name prefix have separate notes, and an empty note does not overwrite the previous one.
    for name in ["a/", "a/b", "ab", "note"] {
        assert_eq!(take(0, name, "other").await.note_before(), "", "{name}");
    }
    drop(take(0, "a", "").await);
    assert_eq!(take(0, "a", "d").await.note_before(), "c");
}

mod by_etcd {
    use larder_testkit::{poll::poll_every, servers::EtcdServer};

    use super::*;
    use crate::EtcdConfig;

    impl LockServer for EtcdServer {
        // etcd checks for expired leases twice a second.
        const TTLS_UNTIL_FREE: u32 = 2;
        const HAS_QUEUE: bool = true;

        fn service(&self, seed: u64) -> Arc<dyn LockService> {
            Arc::new(EtcdLocks::new(EtcdConfig::new([self.url()]), BootClock, seed).unwrap())
        }
    }

    each_lock_scenario!(all, EtcdServer, "needs etcd");

    fn queue_len(server: &EtcdServer) -> usize {
        server.ctl(&["get", "--prefix", "--keys-only", "/larder/locks/"]).split_whitespace().count()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs etcd"]
    async fn waiters_are_served_in_order_and_the_queue_is_cleaned_up() {
        let server = EtcdServer::start();
        assert_served_in_order(&server, || queue_len(&server)).await;
        poll_every(Duration::from_millis(50), TEST_TIMEOUT, "an empty queue", async || queue_len(&server) == 0).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs etcd"]
    async fn holder_notices_immediately_when_an_operator_deletes_the_lock() {
        let server = EtcdServer::start();
        let locks = server.locks();
        drop(acquire_with_retry(&locks, "warm").await);
        // The next renewal is 20 s away, so only the watch can detect the loss in time.
        let guard = locks.lock("a/b").ttl(TEST_TIMEOUT).acquire().await.unwrap();
        let key = server.ctl(&["get", "--prefix", "--keys-only", "/larder/locks/a%2Fb/"]);
        assert_eq!(server.ctl(&["del", key.trim()]).trim(), "1");
        timeout(Duration::from_secs(10), guard.lost()).await.expect("the holder is notified");
        assert!(!guard.release().await.unwrap());
    }
}

mod by_consul {
    use larder_testkit::servers::ConsulServer;
    use serde_json::json;

    use super::*;
    use crate::{
        ConsulConfig,
        consul::{fake::FakeConsul, tests::admin_client},
    };

    impl LockServer for ConsulServer {
        // Consul takes up to twice the TTL to expire a session, and then applies the lock-delay.
        const TTLS_UNTIL_FREE: u32 = 3;
        const HAS_QUEUE: bool = false;

        fn service(&self, seed: u64) -> Arc<dyn LockService> {
            let config = ConsulConfig::new(self.url());
            Arc::new(ConsulLocks::new(config, Duration::from_secs(1), BootClock, seed).unwrap())
        }
    }

    each_lock_scenario!(all, ConsulServer, "needs consul");

    #[tokio::test]
    async fn node_of_the_previous_release_can_release_a_lock() {
        let consul = FakeConsul::start().await;
        let service = ConsulLocks::new(ConsulConfig::new(consul.url()), TTL, BootClock, 1).unwrap();
        let guard = Locks::new(service, BootClock).lock("nightly-job").ttl(TEST_TIMEOUT).acquire().await.unwrap();
        let unlock = |key| json!({ "KV": { "Verb": "unlock", "Key": key, "Session": guard.token().as_str() } });
        let both = json!([unlock("larder/locks/nightly-job"), unlock("larder/locks/nightly%2Djob")]);
        let response = admin_client(&consul.url(), None).put("/v1/txn", Some(both)).await.unwrap();
        assert!(response.status.is_success());
    }

    #[tokio::test]
    #[ignore = "needs consul"]
    async fn lock_is_released_with_or_without_its_second_key() {
        let server = ConsulServer::start();
        let (locks, client) = (server.locks(), admin_client(&server.url(), None));
        drop(acquire_with_retry(&locks, "warm").await);
        let transact = async |verb: &str, key: &str| {
            let operations = json!([{ "KV": { "Verb": verb, "Key": key } }]);
            client.put("/v1/txn", Some(operations)).await.unwrap().status.is_success()
        };
        let [key, second_key] = ["larder/locks/nightly-job", "larder/locks/nightly%2Djob"];
        for has_second_key in [true, false] {
            let guard = locks.lock("nightly-job").ttl(TEST_TIMEOUT).acquire().await.unwrap();
            assert!(transact("get", second_key).await);
            if !has_second_key {
                assert!(transact("delete", second_key).await);
            }
            assert!(guard.release().await.unwrap(), "with a second key: {has_second_key}");
            assert!(transact("check-not-exists", key).await && transact("check-not-exists", second_key).await);
        }
        let next = locks.lock("nightly-job").wait(Duration::ZERO).try_acquire().await.unwrap();
        assert!(next.is_some(), "a release causes no lock-delay");
    }

    /// Acquires a lock and starts a second acquisition of it. Returns once the second is watching the lock's key.
    async fn holder_and_waiter(consul: &FakeConsul) -> (LockGuard, JoinHandle<Result<LockGuard, Error>>) {
        let service = ConsulLocks::new(ConsulConfig::new(consul.url()), TTL, BootClock, next_seed()).unwrap();
        let locks = Locks::new(service, BootClock);
        let holder = locks.lock("job").ttl(TEST_TIMEOUT).acquire().await.unwrap();
        let waiter = tokio::spawn(async move { locks.lock("job").ttl(TEST_TIMEOUT).wait(TTL * 2).acquire().await });
        let watching = async {
            while !consul.requests().iter().any(|request| request.contains("index=")) {
                tokio::task::yield_now().await;
            }
        };
        within("the waiter's watch", watching).await;
        (holder, waiter)
    }

    /// Such a request could meet the end of the holder's session, and then Consul would skip the lock-delay.
    #[tokio::test]
    async fn waiter_does_not_try_to_lock_a_held_key() {
        let consul = FakeConsul::start().await;
        let _held = holder_and_waiter(&consul).await;
        let requests = consul.requests();
        let waiter_began = requests.iter().rposition(|request| request.starts_with("/v1/session/create")).unwrap();
        assert!(!requests[waiter_began..].iter().any(|request| request.starts_with("/v1/txn")), "{requests:?}");
    }

    #[tokio::test]
    async fn waiter_gets_the_lock_although_a_response_is_lost() {
        let consul = FakeConsul::start().await;
        let (holder, waiter) = holder_and_waiter(&consul).await;
        let fence = holder.fence();
        consul.lose_lock_responses(1);
        holder.release().await.unwrap();
        assert!(waiter.await.unwrap().unwrap().fence() > fence);
    }

    #[tokio::test]
    async fn waiter_gets_the_lock_although_its_request_arrives_late() {
        let consul = FakeConsul::start().await;
        let (holder, waiter) = holder_and_waiter(&consul).await;
        consul.pass_locks_to_newest_session();
        assert!(waiter.await.unwrap().unwrap().fence() > holder.fence());
    }

    #[tokio::test]
    async fn waiter_backs_off_and_reports_the_error_if_all_responses_are_lost() {
        let consul = FakeConsul::start().await;
        let (holder, waiter) = holder_and_waiter(&consul).await;
        consul.lose_lock_responses(usize::MAX);
        holder.release().await.unwrap();
        assert_eq!(waiter.await.unwrap().unwrap_err().kind(), ErrorKind::OwnerUnreachable);
        assert!(consul.requests().len() < 100, "{} requests", consul.requests().len());
    }

    /// However a session ends, the holder must give up the lock before another client acquires it.
    #[tokio::test]
    #[ignore = "needs consul"]
    async fn holder_notices_a_destroyed_session_before_the_lock_is_regranted() {
        let server = ConsulServer::start();
        let (one, other) = (server.locks(), server.locks());
        let guard = acquire_with_retry(&one, "a").await;
        let contender = spawn_contender(&other, "a");
        let client = admin_client(&server.url(), None);
        let session = |what: &str| format!("/v1/session/{what}/{}", guard.token().as_str());
        let reply = client.get(&session("info")).await.unwrap().error_for_status().unwrap();
        let reply = String::from_utf8_lossy(&reply.body).into_owned();
        assert!(!reply.contains("serfHealth"), "the session must not depend on Serf health: {reply}");
        client.put(&session("destroy"), None).await.unwrap().error_for_status().unwrap();
        within("the loss", guard.lost()).await;
        assert!(!contender.is_finished(), "the lock-delay is not over");
        assert!(within("the other's turn", contender).await.unwrap().fence() > guard.fence());
    }

    #[test]
    fn out_of_range_session_ttl_is_rejected() {
        let config = ConsulConfig::new("http://127.0.0.1:8500");
        assert!(ConsulLocks::new(config.clone(), Duration::from_secs(61), BootClock, 1).is_err());
        assert!(ConsulLocks::new(config, CONSUL_SESSION_TTL_MIN, BootClock, 1).is_ok());
    }
}

mod by_redis {
    use larder_testkit::{certificates::Authority, servers::RedisServer};

    use super::*;
    use crate::TlsFiles;

    impl LockServer for RedisServer {
        const TTLS_UNTIL_FREE: u32 = 1;
        const HAS_QUEUE: bool = true;

        fn service(&self, seed: u64) -> Arc<dyn LockService> {
            Arc::new(RedisLocks::new(RedisConfig::new(self.url()), BootClock, seed).unwrap())
        }
    }

    each_lock_scenario!(all, RedisServer, "needs redis");

    fn waiters_len(server: &RedisServer) -> usize {
        server.cli(&["ZCARD", "larder:queue:a"]).trim().parse().unwrap()
    }

    fn scripts_run(server: &RedisServer) -> u64 {
        let stats = server.cli(&["INFO", "commandstats"]);
        let line = stats.lines().find_map(|line| line.strip_prefix("cmdstat_eval:calls="));
        line.and_then(|line| line.split(',').next()).map_or(0, |calls| calls.parse().unwrap())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs redis"]
    async fn waiters_are_served_in_order_and_the_queue_is_cleaned_up() {
        let server = RedisServer::start();
        assert_served_in_order(&server, || waiters_len(&server) + 1).await;
        assert_eq!(server.cli(&["KEYS", "*"]).trim(), "larder:fence");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs redis"]
    async fn waiter_does_not_poll() {
        let server = RedisServer::start();
        let locks = server.locks();
        drop(acquire_with_retry(&locks, "warm").await);
        let guard = locks.lock("a").ttl(TEST_TIMEOUT).acquire().await.unwrap();
        let before = scripts_run(&server);
        let waited = locks.lock("a").wait(Duration::from_secs(1)).try_acquire().await.unwrap();
        assert!(waited.is_none() && guard.is_held());
        let script_calls = scripts_run(&server) - before;
        // One call each: initially, after subscribing, at the deadline, and to leave the queue.
        assert!(script_calls <= 4, "{script_calls} scripts in a second");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs redis"]
    async fn fences_keep_increasing_after_the_server_loses_its_data() {
        let mut server = RedisServer::start();
        let locks = server.locks();
        let before = acquire_with_retry(&locks, "a").await;
        server.kill();
        server.wipe_data();
        server.restart();
        within("the loss", before.lost()).await;
        assert!(acquire_with_retry(&server.locks(), "a").await.fence() > before.fence());
        // As if the server's clock had been far ahead before it lost the counter.
        server.exec("SET larder:fence 9000000000000000");
        let ahead = acquire_with_retry(&locks, "b").await.fence();
        server.exec("DEL larder:fence");
        assert!(acquire_with_retry(&locks, "c").await.fence() > ahead);
    }

    /// Grants the permissions listed in `docs/reference/locks.md` except channel access, which Redis 7 denies by default.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs redis"]
    async fn locks_work_without_channel_permissions() {
        let server = RedisServer::start();
        let permissions = "on >secret ~larder:* resetchannels -@all +eval +time +get +set +del +incr +pexpire +pttl +zadd +zrem +zrange \
                      +zrangebyscore +zscore +publish +subscribe +ping";
        let words: Vec<&str> = ["ACL", "SETUSER", "larder"].into_iter().chain(permissions.split_whitespace()).collect();
        assert_eq!(server.cli(&words).trim(), "OK");
        let url = server.url().replace("redis://", "redis://larder:secret@");
        let service = || Arc::new(RedisLocks::new(RedisConfig::new(&*url), BootClock, next_seed()).unwrap());
        let nodes = [Locks::new(service(), BootClock), Locks::new(service(), BootClock)];
        let guard = acquire_with_retry(&nodes[0], "a").await;
        let contender = spawn_contender(&nodes[1], "a");
        poll_until(TEST_TIMEOUT, "joining the queue", async || waiters_len(&server) > 0).await;
        assert!(guard.release().await.unwrap());
        assert!(within("the other's turn", contender).await.unwrap().release().await.unwrap());

        assert_eq!(server.cli(&["ACL", "SETUSER", "larder", "-set"]).trim(), "OK");
        let error = nodes[0].lock("a").wait(Duration::ZERO).try_acquire().await.unwrap_err();
        assert!(error.message().contains("check its credentials"), "{error}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs redis"]
    async fn tls_trusts_a_private_ca_and_reloads_the_client_certificate() {
        let (server, ours, foreign) = (RedisServer::start(), Authority::new(), Authority::new());
        let [server_cert, server_key] = ours.issue_for(&server.address().ip().to_string());
        let url = server.serve_tls(&ours.ca(), &server_cert, &server_key);
        let open = |url: &str, tls: TlsFiles| {
            RedisLocks::with_tls(RedisConfig::new(url), tls, BootClock, next_seed())
                .map(|service| Locks::new(service, BootClock))
        };
        let [cert, key] = foreign.issue_for("client");
        let files = TlsFiles { ca: Some(ours.ca()), cert: Some(cert.clone()), key: Some(key.clone()) };
        let locks = open(&url, files.clone()).unwrap();
        assert!(locks.lock("a").wait(Duration::ZERO).try_acquire().await.is_err(), "Redis rejects the certificate");
        for (new, old) in ours.issue_for("client").into_iter().zip([cert, key]) {
            std::fs::copy(new, old).unwrap();
        }
        assert!(locks.lock("a").acquire().await.unwrap().release().await.unwrap());

        let distrusting = open(&url, TlsFiles { ca: Some(foreign.ca()), ..files.clone() }).unwrap();
        let error = distrusting.lock("a").wait(Duration::ZERO).try_acquire().await.unwrap_err();
        assert!(error.message().contains("CA in redis_ca"), "{error}");
        for (url, files, cause) in [
            (&server.url(), files.clone(), "rediss://"),
            (&url, TlsFiles { key: None, ..files.clone() }, "both required"),
            (&url, TlsFiles { ca: Some(server_key.clone()), ..files.clone() }, "has no PEM certificate"),
            (&url, TlsFiles { key: Some(server_key), ..files }, "can't be used with the key"),
        ] {
            let error = open(url, files).map(drop).unwrap_err();
            assert!(error.is_invalid() && error.message().contains(cause), "{error}");
        }
    }

    /// After a failover the address leads to the new primary, and open connections still lead to the old one.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs redis"]
    async fn client_reconnects_when_the_server_becomes_a_replica() {
        let (old, new) = (RedisServer::start(), RedisServer::start());
        let locks = old.locks();
        assert!(acquire_with_retry(&locks, "a").await.release().await.unwrap());
        let [(old_host, old_port), (new_host, new_port)] =
            [&old, &new].map(|server| (server.address().ip().to_string(), server.address().port().to_string()));
        assert_eq!(old.cli(&["REPLICAOF", &new_host, &new_port]).trim(), "OK");
        assert_eq!(old.cli(&["CONFIG", "SET", "port", "0"]).trim(), "OK");
        assert_eq!(new.cli(&["CONFIG", "SET", "port", &old_port, "bind", &old_host]).trim(), "OK");
        assert!(locks.lock("a").wait(Duration::ZERO).try_acquire().await.unwrap().is_some());
    }

    /// Simulates Redis's idle `timeout`, which managed services set.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs redis"]
    async fn closed_idle_connection_does_not_fail_a_request() {
        let server = RedisServer::start();
        let locks = server.locks();
        drop(acquire_with_retry(&locks, "warm").await);
        for _ in 0..10 {
            let close = || assert_ne!(server.cli(&["CLIENT", "KILL", "TYPE", "normal"]).trim(), "0");
            close();
            let guard = locks
                .lock("a")
                .ttl(TEST_TIMEOUT)
                .wait(Duration::ZERO)
                .try_acquire()
                .await
                .unwrap()
                .expect("it is free");
            close();
            assert!(guard.release().await.unwrap());
        }
    }

    #[tokio::test]
    async fn invalid_url_is_rejected_without_leaking_the_password() {
        for url in ["", "127.0.0.1", "http://:secret@127.0.0.1:6379", "redis://:secret@"] {
            let error = RedisLocks::new(RedisConfig::new(url), BootClock, 1).map(|_| ()).unwrap_err();
            assert!(error.is_invalid() && !error.message().contains("secret"), "{url}: {error}");
        }
        assert!(!format!("{:?}", RedisConfig::new("redis://:secret@127.0.0.1")).contains("secret"));
    }
}

/// Enqueues waiters one at a time and checks that they acquire the lock in that order.
async fn assert_served_in_order<S: LockServer>(server: &S, queue_len: impl Fn() -> usize) {
    let nodes: Vec<Locks> = (0..NODE_COUNT).map(|_| server.locks()).collect();
    let first = acquire_with_retry(&nodes[0], "a").await;
    let served = Arc::new(Mutex::new(Vec::new()));
    let mut waiters = JoinSet::new();
    for number in 0..CONTENDER_COUNT {
        let (locks, served) = (nodes[number % NODE_COUNT].clone(), served.clone());
        waiters.spawn(async move {
            let guard = locks.lock("a").wait(TEST_TIMEOUT).acquire().await.unwrap();
            served.lock().push(number);
            assert!(guard.release().await.unwrap());
        });
        poll_until(TEST_TIMEOUT, "joining the queue", async || queue_len() >= number + 2).await;
    }
    assert!(first.release().await.unwrap());
    while let Some(ended) = within("all turns", waiters.join_next()).await {
        ended.unwrap();
    }
    assert_eq!(*served.lock(), (0..CONTENDER_COUNT).collect::<Vec<_>>());
}
