//! `larder import` between a real Redis and real nodes.

mod keys;
mod races;
mod servers;

use std::process::Output;

use larder_testkit::{
    daemon::{Daemon, FREE_PORTS, larder, output_of},
    servers::{RedisServer, Server},
};
use redis::{Connection, FromRedisValue};

use crate::support::redis_client::REDIS_PORT;

/// Starts a Redis and runs `commands` in it.
fn redis_with(commands: &str) -> RedisServer {
    let server = RedisServer::without_persistence("redis-server", &["--enable-debug-command", "yes"]);
    call::<()>(&server.url(), commands);
    server
}

/// Starts a node whose `[redis]` table continues with `config`. Also returns the URL of its Redis port.
async fn node_with(config: &str) -> (Daemon, String) {
    let node = Daemon::start(&format!("{FREE_PORTS}{REDIS_PORT}{config}")).await;
    let url = url_of(&node);
    (node, url)
}

fn url_of(node: &Daemon) -> String {
    format!("redis://{}", node.redis_address.unwrap())
}

fn connect(url: &str) -> Connection {
    redis::Client::open(url).unwrap().get_connection().unwrap()
}

/// Runs commands that are separated by semicolons, and returns the last reply.
#[track_caller]
fn call<T: FromRedisValue>(url: &str, commands: &str) -> T {
    let mut connection = connect(url);
    let mut reply = redis::Value::Nil;
    for command in commands.split("; ") {
        reply = redis::Cmd::new().arg(Vec::from_iter(command.split(' '))).query(&mut connection).unwrap();
    }
    T::from_redis_value(reply).unwrap()
}

async fn import(source: &str, target: &str, flags: &[&str]) -> Output {
    let mut command = larder();
    command.args(["import", source, "--to", target]).args(flags).env_remove("REDISCLI_AUTH");
    output_of(command).await
}

/// Asserts the totals, and the exit code that follows from them.
#[track_caller]
fn assert_totals(output: &Output, [copied, kept, gone, skipped]: [usize; 4]) {
    let totals = format!("{copied} copied, {kept} already in Larder, {gone} expired or deleted, {skipped} skipped");
    assert_eq!(String::from_utf8_lossy(&output.stdout).lines().last(), Some(&*totals), "{output:?}");
    assert_eq!(output.status.code(), Some(i32::from(skipped > 0)), "{output:?}");
}

#[track_caller]
fn assert_fails(output: &Output, code: i32, message: &str) {
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains(message), "{output:?}");
}
