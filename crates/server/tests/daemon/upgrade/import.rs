//! An old node that has no peer and no data directory can't keep its values, so `larder import` copies them.

use larder_testkit::daemon::{Daemon, FREE_PORTS, run_larder};

use super::*;

/// Each type of key that old nodes store, and keys in further databases and groups. Each comes with a read.
const KEYS: [(u8, &str, &str); 8] = [
    (0, "SET text value", "GET text"),
    (0, "INCRBY counter 7", "GET counter"),
    (0, "HSET hash field value", "HGET hash field"),
    (0, "SADD set member", "SISMEMBER set member"),
    (0, "ZADD ranking 1.5 member", "ZSCORE ranking member"),
    (1, "SET session first EX 3600", "GET session"),
    (5, "SET session second", "GET session"),
    (0, "SET carts:1 full", "GET carts:1"),
];

#[tokio::test]
#[ignore = "run by `cargo xtask upgrade`, with an old binary"]
async fn single_node_without_a_data_directory_loses_no_key_in_an_import() {
    let config = format!("{FREE_PORTS}{REDIS_PORT}prefixes = ['carts']\n[groups.carts]");
    let mut old = Cluster::default();
    old.binary = Some(old_binary());
    old.configure(0, config.clone());
    let (old, new) = (old.launch(&[]).await, Daemon::start(&config).await);
    for (database, write, _) in KEYS {
        call_in(&old[0], database, write).await;
    }

    let [source, target] = [&old[0], &new].map(|node| format!("redis://{}", node.redis_address.unwrap()));
    let imported = run_larder(&["import", &source, "--to", &target, "--source-prefixes", "carts"]).await;

    assert!(imported.status.success(), "{imported:?}");
    for (database, _, read) in KEYS {
        assert_eq!(call_in(&new, database, read).await, call_in(&old[0], database, read).await, "{read}");
    }
    assert_eq!(call_in(&new, 1, "PERSIST session").await, ":1", "the session has lost its expiry");
}

/// Returns the reply to a command, which must not be an error.
async fn call_in(node: &Daemon, database: u8, command: &str) -> String {
    let mut client = RedisClient::connect(node).await;
    assert_eq!(client.call(&format!("SELECT {database}")).await, "+OK");
    let reply = client.call(command).await;
    assert!(!reply.starts_with('-'), "{command}: {reply}");
    reply
}
