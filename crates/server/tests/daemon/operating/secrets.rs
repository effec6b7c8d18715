//! A running daemon reloads secrets and certificates when their files change.

use std::{fs, os::unix::fs::symlink, time::Duration};

use larder_testkit::{
    certificates::Authority,
    daemon::{Daemon, FREE_PORTS},
    http::client::{get_key, within},
    loopback::free_address,
    servers::{ConsulServer, EtcdServer, RedisServer, Server},
};
use serde_json::json;
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    net::TcpListener,
};

use crate::{
    gossip::CONVERGENCE_TIMEOUT,
    locks::services::{LockServer, acquire_request, wait_until_granting},
    operating::reload::wait_for_log,
    support::sink::Sink,
};

/// What a node logs for each table whose secrets it has replaced.
pub(crate) const ROTATED: &str = "changed secrets or certificates are now in use";

/// A secret that is mounted and updated as in Kubernetes, through a symbolic link to a directory.
pub(crate) struct MountedSecret(TempDir);

impl MountedSecret {
    pub(crate) fn new(text: &str) -> Self {
        let secret = Self(tempfile::tempdir().unwrap());
        symlink("..data/secret", secret.path()).unwrap();
        secret.set(text);
        secret
    }

    pub(crate) fn path(&self) -> String {
        format!("{}/secret", self.0.path().display())
    }

    pub(crate) fn set(&self, text: &str) {
        let (version, link) = (tempfile::tempdir_in(&self.0).unwrap().keep(), self.0.path().join("..data_tmp"));
        fs::write(version.join("secret"), text).unwrap();
        symlink(version, &link).unwrap();
        fs::rename(link, self.0.path().join("..data")).unwrap();
    }
}

#[tokio::test]
async fn origin_token_follows_its_file_unless_that_is_unusable() {
    let (sink, token) = (Sink::start().await, MountedSecret::new("monday"));
    let group = sink.group("").replace("behind", "none");
    let node = Daemon::start(&format!("{FREE_PORTS}{group}headers.authorization = 'file:{}'", token.path())).await;
    sink.require_token("tuesday");
    assert_eq!(node.send(get_key("early")).await.status, 502);
    token.set("tuesday\n");
    wait_for_log(&node, ROTATED, 1).await;
    assert_eq!(node.post_admin("/v1/reload").await.json(), json!({"changed": [], "needs_restart": []}));
    token.set("");
    wait_for_log(&node, "keeping the previous secrets", 1).await;
    sink.set("k", "v");
    assert_eq!(node.send(get_key("k")).await.text(), "v");
}

#[tokio::test]
async fn token_that_a_reload_moves_to_a_file_follows_that_file() {
    let (sink, token) = (Sink::start().await, MountedSecret::new("monday"));
    let group = sink.group("").replace("behind", "none");
    let config = |written: &str| format!("{FREE_PORTS}{group}headers.authorization = '{written}'");
    let node = Daemon::start(&config("monday")).await;
    node.rewrite_config(&config(&format!("file:{}", token.path())));
    assert_eq!(node.post_admin("/v1/reload").await.json(), json!({"changed": [], "needs_restart": []}));
    sink.require_token("tuesday");
    sink.set("k", "v");
    token.set("tuesday");
    wait_for_log(&node, ROTATED, 1).await;
    assert_eq!(node.send(get_key("k")).await.text(), "v");
}

#[tokio::test]
async fn origin_certificate_is_replaced_once_its_key_has_followed() {
    let authority = Authority::new();
    let issue = |name| authority.issue_for(name).map(|path| fs::read_to_string(path).unwrap());
    let ([cert, key], [new_cert, new_key]) = (issue("old").map(|pem| MountedSecret::new(&pem)), issue("new"));
    let files = format!("ca_file = {:?}\ncert_file = {:?}\nkey_file = {:?}", authority.ca(), cert.path(), key.path());
    let origin = format!("[groups.g.origin]\nkind = 'http'\nurl = 'https://{}/{{key}}'", free_address());
    let node = Daemon::start(&format!("{FREE_PORTS}{origin}\n{files}")).await;
    cert.set(&new_cert);
    wait_for_log(&node, "keeping the previous secrets", 1).await;
    assert!(!node.stderr().contains(ROTATED));
    key.set(&new_key);
    wait_for_log(&node, ROTATED, 1).await;
}

#[tokio::test]
async fn tracing_header_follows_its_file() {
    let (receiver, token) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), MountedSecret::new("monday"));
    let tracing =
        format!("endpoint = 'http://{}'\nheaders.x-key = 'file:{}'", receiver.local_addr().unwrap(), token.path());
    let node = Daemon::start(&format!("{FREE_PORTS}[groups.g]\n[tracing]\nsample_ratio = 1.0\n{tracing}")).await;
    token.set("tuesday");
    wait_for_log(&node, ROTATED, 1).await;
    node.send(get_key("k")).await;
    let mut lines =
        BufReader::new(within(CONVERGENCE_TIMEOUT, "an export", receiver.accept()).await.unwrap().0).lines();
    loop {
        if let Some(sent) = lines.next_line().await.unwrap().unwrap().strip_prefix("x-key: ") {
            return assert_eq!(sent, "tuesday");
        }
    }
}

/// Starts a node whose `cluster.{key}` is wrong, and corrects it in its file.
async fn assert_locks_work_after_rotation(settings: &str, key: &str, [wrong, right]: [&str; 2]) {
    let secret = MountedSecret::new(wrong);
    let node = Daemon::start(&format!("{FREE_PORTS}[cluster]\n{settings}\n{key} = 'file:{}'", secret.path())).await;
    assert_ne!(node.send(acquire_request("early", Duration::from_secs(10), Duration::ZERO)).await.status, 200);
    secret.set(right);
    wait_until_granting(&node).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcd_password_follows_its_file() {
    let etcd = EtcdServer::start();
    for command in ["user add root:tuesday", "role add root", "user grant-role root root", "auth enable"] {
        let _output = etcd.ctl(&Vec::from_iter(command.split(' ')));
    }
    assert_locks_work_after_rotation(
        &(etcd.cluster_settings() + "\netcd_user = 'root'"),
        "etcd_password",
        ["monday", "tuesday"],
    )
    .await;
}

#[tokio::test]
#[ignore = "needs consul"]
async fn consul_token_follows_its_file() {
    let tokens = ["00000000-0000-0000-0000-000000000001", "00000000-0000-0000-0000-000000000002"];
    let consul = ConsulServer::start_with_master(tokens[1]);
    assert_locks_work_after_rotation(&consul.cluster_settings(), "consul_token", tokens).await;
}

#[tokio::test]
#[ignore = "needs redis"]
async fn password_of_redis_locks_follows_its_file() {
    let redis = RedisServer::start();
    assert_eq!(redis.cli(&["CONFIG", "SET", "requirepass", "tuesday"]).trim(), "OK");
    let url = |password: &str| redis.url().replace("//", &format!("//:{password}@"));
    assert_locks_work_after_rotation("locks = 'redis'", "redis", [&url("monday"), &url("tuesday")]).await;
}

#[tokio::test]
#[ignore = "needs redis"]
async fn redis_locks_leave_a_refused_connection_when_they_get_a_user() {
    for refusal in ["CONFIG SET requirepass other", "ACL SETUSER default -@all"] {
        let redis = RedisServer::start();
        redis.exec("ACL SETUSER larder on >tuesday ~* &* +@all");
        redis.exec(refusal);
        let with_user = redis.url().replace("//", "//larder:tuesday@");
        assert_locks_work_after_rotation("locks = 'redis'", "redis", [&redis.url(), &with_user]).await;
    }
}
