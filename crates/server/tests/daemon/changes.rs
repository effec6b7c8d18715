//! Invalidation when another program changes the database directly.

use std::{
    sync::atomic::{AtomicU64, Ordering::SeqCst},
    time::Duration,
};

use futures_util::future::join_all;
use larder_testkit::{
    http::client::{delete_key, get_key},
    poll::poll_every,
    pool::ClientControl,
    servers::{RedisServer, postgres::PostgresServer},
};
use tokio::time::{Instant, sleep};

use crate::{
    cluster::{Cluster, TransportKind},
    redis::{listening_group, wait_for_tracking},
};

/// The maximum staleness of a read. Allows for the notification, the invalidation and a busy machine.
const STALENESS_MAX: Duration = Duration::from_millis(100);

/// The number of updates to the row.
const CHANGES: u64 = 200;

/// Before every nth update, wait for a cache hit on each node. Otherwise the updates would outrun the loads on a busy
/// machine.
const CACHED_EVERY: u64 = 8;

const TABLE: &str = "CREATE TABLE users (id text PRIMARY KEY, body text); INSERT INTO users VALUES ('k', '0');
    CREATE FUNCTION tell() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_notify('users', NEW.id); RETURN NULL; END $$;
    CREATE TRIGGER tell AFTER UPDATE ON users FOR EACH ROW EXECUTE FUNCTION tell()";

/// The commit time of each update.
struct CommitTimes {
    start: Instant,
    /// Microseconds from the start to each commit, or 0 if not yet committed.
    offsets_us: Vec<AtomicU64>,
}

impl CommitTimes {
    /// Returns the last update committed more than `STALENESS_MAX` ago, which every read must reflect.
    fn last_required_update(&self) -> u64 {
        let now = self.start.elapsed().saturating_sub(STALENESS_MAX);
        let is_due = |at: &AtomicU64| at.load(SeqCst) != 0 && u128::from(at.load(SeqCst)) < now.as_micros();
        self.offsets_us.iter().take_while(|at| is_due(at)).count() as u64
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs postgres, an idle machine"]
async fn external_postgres_update_is_visible_promptly() {
    let server = PostgresServer::start();
    let admin = server.admin();
    admin.run(TABLE);
    let group = format!(
        "[groups.g]\nttl = \"1h\"\n[groups.g.origin]\nkind = \"postgres\"\nurl = \"{}\"\n\
         select = \"SELECT body FROM users WHERE id = $1\"\nlisten = \"users\"",
        server.url(),
    );
    let cluster = Cluster::start(TransportKind::Grpc, 3, &group).await;
    let has_listener = async || cluster.metric("larder_change_feed_connected").await > 0;
    poll_every(Duration::from_millis(10), Duration::from_secs(30), "a listener", has_listener).await;
    assert_fresh(&cluster, |change| admin.run(&format!("UPDATE users SET body = '{change}' WHERE id = 'k'"))).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs redis, an idle machine"]
async fn external_redis_update_is_visible_promptly() {
    let server = RedisServer::start();
    let commit = |change: u64| assert_eq!(server.cli(&["SET", "p:k", &change.to_string()]).trim(), "OK");
    commit(0);
    let cluster = Cluster::start(TransportKind::Grpc, 3, &listening_group(&server, "")).await;
    wait_for_tracking(&server).await;
    assert_fresh(&cluster, commit).await;
}

/// Reads the key `k` at every node while `commit` increments it at the origin, and asserts that no read is too stale.
async fn assert_fresh(cluster: &Cluster, commit: impl Fn(u64)) {
    // After starting, the owner waits out any leases that a previous incarnation granted. This delete blocks until
    // then.
    assert_eq!(cluster[0].send(delete_key("k")).await.status, 204);
    let committed =
        CommitTimes { start: Instant::now(), offsets_us: (0..CHANGES).map(|_| AtomicU64::new(0)).collect() };
    let control = ClientControl::default();
    // For each node, the change that would outdate the value of its last hit.
    let awaited: Vec<_> = cluster.nodes.iter().map(|_| AtomicU64::new(0)).collect();
    let reads = join_all(cluster.nodes.iter().zip(&awaited).map(async |(node, awaited)| {
        let mut hits = 0;
        while control.is_running() {
            let required = committed.last_required_update();
            let response = node.send(get_key("k")).await;
            let value: u64 = response.text().parse().unwrap();
            assert!(value >= required, "{value} was answered after {required} had been there for {STALENESS_MAX:?}");
            if response.header("cache-status").starts_with("larder; hit") {
                hits += 1;
                awaited.store(value + 1, SeqCst);
            }
            sleep(Duration::from_millis(1)).await;
        }
        hits
    }));
    let writes = async {
        for (change, at) in (1..).zip(&committed.offsets_us) {
            poll_every(Duration::from_millis(1), Duration::from_secs(30), "every node caches the value", async || {
                change % CACHED_EVERY != 0 || awaited.iter().all(|awaited| awaited.load(SeqCst) == change)
            })
            .await;
            tokio::task::block_in_place(|| commit(change));
            at.store(u64::try_from(committed.start.elapsed().as_micros()).unwrap(), SeqCst);
            sleep(Duration::from_millis(10)).await;
        }
        sleep(2 * STALENESS_MAX).await;
    };
    let (hits, ()) = control.run_during(reads, writes).await;
    assert!(hits.iter().all(|hits| *hits > CHANGES / 10), "too few cache hits: {hits:?}");
}
