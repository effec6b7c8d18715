//! Compares how long one node and Valkey take to stop and to come back with a million entries.

use std::time::Duration;

use larder_testkit::{
    daemon::{Daemon, config_with_data},
    servers::{RedisServer, Server, memory_backed_dir},
};
use tokio::time::Instant;

use super::{FLAGS, KEYS_FOR_MEMORY, ROUNDS, clusters::VALKEY, fill, median};
use crate::support::redis_client::RedisClient;

const STOP_TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test]
#[ignore = "run by `cargo xtask compare redis`"]
async fn node_and_valkey_restart_with_their_entries() {
    // Valkey's directory is in memory too.
    let data = memory_backed_dir();
    let config = config_with_data(data.path(), "[groups.default]\nwarm_restart = true\n");
    let mut node = Daemon::start_with_flags(&config, &FLAGS).await;
    let mut valkey = RedisServer::without_persistence(VALKEY, &["--shutdown-on-sigterm", "save"]);
    fill(node.redis_address.unwrap(), KEYS_FOR_MEMORY).await;
    fill(valkey.address(), KEYS_FOR_MEMORY).await;

    let mut rounds = Vec::new();
    for _ in 0..ROUNDS {
        let start = Instant::now();
        node.stop_within(STOP_TIMEOUT).await;
        node = Daemon::start_with_flags(&config, &FLAGS).await;
        let larder_time = start.elapsed();
        assert_eq!(RedisClient::connect(&node).await.call("DBSIZE").await, format!(":{KEYS_FOR_MEMORY}"));

        let start = Instant::now();
        valkey.stop();
        valkey.restart();
        let valkey_time = start.elapsed();
        assert_eq!(valkey.run::<usize>(&[b"DBSIZE"]), KEYS_FOR_MEMORY);
        rounds.push(vec![larder_time.as_secs_f64(), valkey_time.as_secs_f64()]);
    }
    println!("\n| From SIGTERM until ready | Larder, s | Valkey, s | ratio |\n|---|--:|--:|--:|");
    println!(
        "| A million entries | {:.2} | {:.2} | {:.2} |",
        median(&rounds, |round| round[0]),
        median(&rounds, |round| round[1]),
        median(&rounds, |round| round[0] / round[1])
    );
}
