//! A daemon whose log is unwritable or blocked drops log lines, but otherwise works normally.

use std::{fs::File, io, process::Stdio};

use larder_testkit::{
    daemon::{Daemon, larder, write_config},
    http::client::{get_key, put_key},
};
use tokio::net::unix::pipe::Sender;

use crate::gossip::{CONVERGENCE_TIMEOUT, gossip_config, wait_for_members};

const GROUPS: &str = "[groups.g]";

/// Checks that a node that logs to `stderr` can join a cluster, serve keys and shut down.
async fn check_node_lifecycle(stderr: impl Into<Stdio>) {
    let listeners = "listen = \"127.0.0.1:0\"\npeer = \"127.0.0.1:0\"";
    let other = Daemon::start(&gossip_config("a", listeners, "127.0.0.1:0", &[], GROUPS)).await;
    let seeds = [other.gossip_address.unwrap()];
    let (_dir, path) = write_config(&gossip_config("b", listeners, "127.0.0.1:0", &seeds, GROUPS));
    let node = Daemon::spawn(larder().args(["serve", "--config", &path]), Some(stderr.into())).ready().await;
    wait_for_members(&[&node, &other], &["a", "b"]).await;
    for number in 0..20 {
        let key = format!("key{number}");
        assert_eq!(node.send(put_key(&key, "value")).await.status, 204);
        assert_eq!(other.send(get_key(&key)).await.text(), "value");
    }
    node.stop_within(CONVERGENCE_TIMEOUT).await;
}

#[tokio::test]
async fn node_works_with_its_log_on_a_full_disk() {
    check_node_lifecycle(File::options().write(true).open("/dev/full").unwrap()).await;
}

#[tokio::test]
async fn node_works_after_its_log_reader_exits() {
    let (reader, log) = io::pipe().unwrap();
    drop(reader);
    check_node_lifecycle(log).await;
}

#[tokio::test]
async fn node_works_while_its_log_reader_is_stalled() {
    let (_reader, log) = io::pipe().unwrap();
    let log = Sender::from_owned_fd(log.into()).unwrap();
    log.writable().await.unwrap();
    while log.try_write(b"x").is_ok() {}
    check_node_lifecycle(log.into_blocking_fd().unwrap()).await;
}
