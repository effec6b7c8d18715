//! Compares what writers notice when one of three nodes with `copies = 2`, or a primary of Valkey Cluster, is killed.
//!
//! Each write has its own key, so that no later write hides a loss. It also has its own connection to a surviving node,
//! and follows a redirection, so that the result does not depend on how fast a client library finds the new primary.

use std::{net::SocketAddr, time::Duration};

use futures_util::future::join_all;
use larder_testkit::servers::{Server, memory_backed_dir};
use redis::{AsyncConnectionConfig, Client, Cmd, FromRedisValue, RedisResult};
use tokio::time::{Instant, sleep_until};

use super::clusters::start_valkey_cluster;
use crate::{
    cluster::Cluster,
    copies::{GROUP_WITH_COPIES, wait_for_copies},
    support::redis_client::REDIS_PORT,
};

const ROUNDS: usize = 3;

const WRITE_INTERVAL: Duration = Duration::from_millis(10);
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

const WRITES_BEFORE_KILL: u32 = 1_100;

/// With its default `cluster-node-timeout` of 15 s, Valkey takes up to 25 s to detect the failure and hold an election.
const WRITES_AFTER_KILL: u32 = 3_200;

#[tokio::test]
#[ignore = "run by `cargo xtask compare redis`"]
async fn nodes_with_copies_and_valkey_cluster_lose_a_member() {
    println!("\n| After kill -9 | lost writes | failed writes | last failure, s | slowest write, s |");
    println!("|---|--:|--:|--:|--:|");
    for _ in 0..ROUNDS {
        let data = memory_backed_dir();
        let config = format!("{REDIS_PORT}{GROUP_WITH_COPIES}");
        let mut plain = Cluster::with_gossip(3, &config, &data.path().join("plain")).await;
        let config = format!("min_members = 2\n{config}");
        let mut quorum = Cluster::with_gossip(3, &config, &data.path().join("quorum")).await;
        wait_for_copies(&plain).await;
        wait_for_copies(&quorum).await;
        let mut valkey = start_valkey_cluster().await;
        // The load is light and the systems mostly wait for timeouts, so they run at the same time.
        tokio::join!(
            measure("Larder", plain[0].redis_address.unwrap(), || plain.kill(1)),
            measure("Larder with a quorum", quorum[0].redis_address.unwrap(), || quorum.kill(1)),
            measure("Valkey Cluster", valkey[0].address(), || valkey[1].kill()),
        );
    }
}

struct Write {
    key: u32,
    due_at: Instant,
    ended_at: Instant,
    is_acknowledged: bool,
}

/// Writes at a steady rate, calls `kill` meanwhile, and prints a table row.
async fn measure(name: &str, survivor: SocketAddr, kill: impl FnOnce()) {
    let start = Instant::now();
    let killed_at = start + WRITE_INTERVAL * WRITES_BEFORE_KILL;
    let write = async |key: u32| {
        let due_at = start + WRITE_INTERVAL * key;
        sleep_until(due_at).await;
        let is_acknowledged = call::<()>(survivor, &Cmd::set(key, key)).await.is_ok();
        Write { key, due_at, ended_at: Instant::now(), is_acknowledged }
    };
    let kill = async {
        sleep_until(killed_at).await;
        kill();
    };
    let (writes, ()) = tokio::join!(join_all((0..WRITES_BEFORE_KILL + WRITES_AFTER_KILL).map(write)), kill);

    let (acknowledged, failed): (Vec<_>, Vec<_>) = writes.iter().partition(|write| write.is_acknowledged);
    let mut lost = 0;
    for write in acknowledged {
        let stored: Option<u32> = call(survivor, &Cmd::get(write.key)).await.expect("the cluster has recovered");
        if stored != Some(write.key) {
            lost += 1;
        }
    }
    let last_failure = failed.iter().map(|write| write.ended_at - killed_at).max().unwrap_or_default();
    let slowest = writes.iter().map(|write| write.ended_at - write.due_at).max().unwrap();
    println!(
        "| {name} | {lost} | {} | {:.1} | {:.2} |",
        failed.len(),
        last_failure.as_secs_f64(),
        slowest.as_secs_f64()
    );
}

async fn call<T: FromRedisValue>(node: SocketAddr, command: &Cmd) -> RedisResult<T> {
    let reply = call_once(&node.to_string(), command).await;
    if let Err(error) = &reply
        && let Some((primary, _)) = error.redirect_node()
    {
        return call_once(primary, command).await;
    }
    reply
}

async fn call_once<T: FromRedisValue>(address: &str, command: &Cmd) -> RedisResult<T> {
    let config = AsyncConnectionConfig::new().set_response_timeout(Some(REPLY_TIMEOUT));
    let client = Client::open(format!("redis://{address}"))?;
    command.query_async(&mut client.get_multiplexed_async_connection_with_config(&config).await?).await
}
