//! Tests of the directory that a single node has without `node.data_dir`.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    process::Command,
    time::Duration,
};

use larder::setup::SystemClock;
use larder_core::Clock;
use larder_testkit::{
    daemon::{Daemon, FREE_PORTS, STATE_ENV, larder},
    http::client::{delete_key, get_key, put_key},
    loopback::ReservedPort,
};
use tempfile::TempDir;

use crate::{
    console::problems::{all_gone, assert_says, named},
    locks::services::acquire_request,
};

const STOP_TIME: Duration = Duration::from_secs(30);

/// A user's home with two configuration files. Each node starts in a new working directory.
struct Home {
    dir: TempDir,
    peer: ReservedPort,
}

impl Home {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        for file in ["a.toml", "b.toml"] {
            fs::write(dir.path().join(file), format!("{FREE_PORTS}[groups.g]")).unwrap();
        }
        Self { dir, peer: ReservedPort::reserve() }
    }

    fn state(&self) -> PathBuf {
        self.dir.path().join("state")
    }

    fn command(&self, file: &str, settings: &[&str]) -> Command {
        let mut command = larder();
        command.env(STATE_ENV, self.state()).args(["serve", "--config"]).arg(self.dir.path().join(file));
        command.args(settings.iter().flat_map(|setting| ["--set", setting]));
        command
    }

    async fn start(&self, file: &str, settings: &[&str]) -> Daemon {
        Daemon::spawn(&mut self.command(file, settings), None).ready().await
    }

    fn fixed_port(&self) -> String {
        format!("node.peer={}", self.peer.address())
    }
}

async fn put_and_stop(node: Daemon, value: &'static str) {
    assert_eq!(node.send(put_key("k", value)).await.status, 204);
    node.stop_within(STOP_TIME).await;
}

async fn assert_empty(node: &Daemon) {
    assert_eq!(node.send(get_key("k")).await.status, 404, "{}", node.stderr());
}

/// Returns the directory that the node's log names.
fn logged_dir(node: &Daemon) -> PathBuf {
    let log = node.stderr();
    let line = log.lines().find(|line| line.contains("using the data directory")).expect("the log names it");
    line.split_once("path=").unwrap().1.into()
}

#[tokio::test]
async fn each_file_and_name_keeps_its_own_values_through_a_restart() {
    let home = Home::new();
    let port = home.fixed_port();
    let nodes = [("a.toml", "node.name=x", "1"), ("a.toml", "node.name=y", "2"), ("b.toml", "node.name=x", "3")];
    let nodes = [&nodes[..], &[("a.toml", &port, "4")]].concat();
    for &(file, setting, value) in &nodes {
        let node = home.start(file, &[setting]).await;
        assert_empty(&node).await;
        put_and_stop(node, value).await;
    }
    for (file, setting, value) in nodes {
        let node = home.start(file, &[setting, "groups.g.warm_restart=true"]).await;
        assert_eq!(node.send(get_key("k")).await.text(), value);
        assert!(!node.file("larder-data").exists());
    }
}

#[tokio::test]
async fn directory_is_private_and_may_become_the_data_dir() {
    let home = Home::new();
    let node = home.start("a.toml", &["node.name=x"]).await;
    let dir = logged_dir(&node);
    assert!(dir.starts_with(home.state().join("larder")), "{}", dir.display());
    put_and_stop(node, "v").await;
    fs::set_permissions(&dir, Permissions::from_mode(0o755)).unwrap();
    home.start("a.toml", &["node.name=x"]).await.stop_within(STOP_TIME).await;
    assert_eq!(dir.metadata().unwrap().permissions().mode() & 0o777, 0o700);
    let node = home.start("a.toml", &["node.name=x", &format!("node.data_dir={}", dir.display())]).await;
    assert_eq!(node.send(get_key("k")).await.text(), "v");
}

#[tokio::test]
async fn values_move_to_a_new_data_dir() {
    let home = Home::new();
    put_and_stop(home.start("a.toml", &["node.name=x"]).await, "v").await;
    let data_dir = format!("node.data_dir={}", home.dir.path().join("data").display());
    let node = home.start("a.toml", &["node.name=x", &data_dir]).await;
    assert_eq!(node.send(get_key("k")).await.text(), "v");
    node.stop_within(STOP_TIME).await;

    put_and_stop(home.start("a.toml", &["node.name=x"]).await, "newer").await;
    let node = home.start("a.toml", &["node.name=x", &data_dir]).await;
    assert_eq!(node.send(get_key("k")).await.text(), "newer");
    node.stop_within(STOP_TIME).await;

    let mut node = home.start("a.toml", &["node.name=x"]).await;
    assert_eq!(node.send(delete_key("k")).await.status, 204);
    node.kill();
    assert_empty(&home.start("a.toml", &["node.name=x", &data_dir]).await).await;
}

#[tokio::test]
async fn first_member_takes_along_the_values_of_the_last_run_and_not_those_in_its_data_dir() {
    let home = Home::new();
    let (port, data_dir) = (home.fixed_port(), format!("node.data_dir={}", home.dir.path().join("data").display()));
    put_and_stop(home.start("a.toml", &[&port, "node.name=x", &data_dir]).await, "old").await;
    put_and_stop(home.start("a.toml", &[&port, "node.name=x"]).await, "new").await;
    let members = format!("cluster.members=['x={}']", home.peer.address());
    let node = home.start("a.toml", &[&port, "node.name=x", &data_dir, "cluster.discovery=static", &members]).await;
    assert_eq!(node.send(get_key("k")).await.text(), "new");
}

#[tokio::test]
async fn start_in_a_cluster_that_cannot_take_the_values_along_fails_until_they_are_dropped() {
    let home = Home::new();
    let data_dir = format!("node.data_dir={}", home.dir.path().join("data").display());
    let (port, members) = (home.fixed_port(), format!("cluster.members=['x={}']", home.peer.address()));
    let over_http = ["cluster.discovery=static", &members, "node.transport=http", &data_dir];
    let gossiping = ["cluster.discovery=gossip", "cluster.gossip=127.0.0.1:0", "cluster.min_members=2"];
    let single = [port.as_str(), "node.name=x"];
    for (cluster, cause) in [(&gossiping[..], "node.data_dir"), (&over_http, "node.transport")] {
        put_and_stop(home.start("a.toml", &single).await, "v").await;
        let mut member = home.command("a.toml", &[&single, cluster].concat());
        let refused = Daemon::spawn(&mut member, None);
        assert_eq!(refused.exit_code().await, Some(1));
        assert!([cause, "--drop-unused-values"].iter().all(|it| refused.stderr().contains(it)), "{}", refused.stderr());
        let node = home.start("a.toml", &single).await;
        assert_eq!(node.send(get_key("k")).await.text(), "v");
        node.stop_within(STOP_TIME).await;

        Daemon::spawn(member.arg("--drop-unused-values"), None).listening().await.stop_within(STOP_TIME).await;
        assert_empty(&home.start("a.toml", &single).await).await;
    }
}

#[tokio::test]
async fn value_that_was_deleted_in_another_kind_of_run_does_not_return() {
    let home = Home::new();
    let port = home.fixed_port();
    let data_dir = format!("node.data_dir={}", home.dir.path().join("data").display());
    let members = format!("cluster.members=['x={}']", home.peer.address());
    let listed = ["node.name=x", "cluster.discovery=static", &members];
    let gossiping = ["cluster.discovery=gossip", "cluster.gossip=127.0.0.1:0", "cluster.min_members=1"];
    for between in [&gossiping[..], &listed, &[&data_dir], &[&listed[..], &[&data_dir]].concat()] {
        put_and_stop(home.start("a.toml", &[&port]).await, "old").await;
        let node = home.start("a.toml", &[&port]).await;
        assert_eq!(node.send(get_key("k")).await.text(), "old");
        node.stop_within(STOP_TIME).await;

        let node = home.start("a.toml", &[&[port.as_str()], between].concat()).await;
        assert_eq!(node.send(delete_key("k")).await.status, 204, "{between:?}");
        node.stop_within(STOP_TIME).await;
        assert_empty(&home.start("a.toml", &[&port]).await).await;
    }
}

#[tokio::test]
async fn member_creates_no_directory() {
    let home = Home::new();
    let members = format!("cluster.members=['x={}']", home.peer.address());
    let node = home.start("a.toml", &[&home.fixed_port(), "node.name=x", "cluster.discovery=static", &members]).await;
    put_and_stop(node, "v").await;
    assert!(!home.state().exists());
}

#[tokio::test]
async fn node_that_overlaps_with_its_last_run_gets_none_of_its_values() {
    let home = Home::new();
    let old = home.start("a.toml", &["node.name=x"]).await;
    let new = home.start("a.toml", &["node.name=x"]).await;
    put_and_stop(old, "old").await;
    assert_eq!(new.send(put_key("k", "new")).await.status, 204);
    assert_says(&named(&new, "unsaved").await, "detail", "another node is using it");
    new.stop_within(STOP_TIME).await;
    assert_empty(&home.start("a.toml", &["node.name=x"]).await).await;
}

#[tokio::test]
async fn node_without_a_directory_lists_a_problem_while_it_has_values_to_save() {
    let home = Home::new();
    // Not even root can create a directory below a file.
    fs::write(home.state(), "").unwrap();
    for (settings, cause) in [(&["node.name=x"][..], "Not a directory"), (&[], "neither a node.name nor a fixed port")]
    {
        let node = home.start("a.toml", settings).await;
        assert_eq!(node.send(put_key("k", "v")).await.status, 204);
        let problem = named(&node, "unsaved").await;
        assert_says(&problem, "summary", "1 value of g");
        assert_says(&problem, "detail", cause);
        assert_eq!(node.metric(r#"larder_problems{kind="unsaved"}"#).await, 1);
        assert_eq!(node.send(delete_key("k")).await.status, 204);
        all_gone(&node, "the delete").await;
    }
    let check = larder().env(STATE_ENV, home.state()).args(["check", "--no-config", "--strict"]).output().unwrap();
    let hints = String::from_utf8(check.stderr).unwrap();
    assert!(hints.contains("hint: this user can't create the default data directory"), "{hints}");
}

async fn lock_status(node: &Daemon) -> u16 {
    node.send(acquire_request("job", Duration::from_secs(60), Duration::ZERO)).await.status
}

#[tokio::test]
async fn node_waits_for_its_locks_from_another_working_directory_but_not_for_a_running_neighbours() {
    let home = Home::new();
    let mut first = home.start("a.toml", &["node.name=x"]).await;
    assert_eq!(lock_status(&first).await, 200);
    assert_eq!(lock_status(&home.start("a.toml", &["node.name=y"]).await).await, 200);
    first.kill();
    for renamed_file in ["b.toml", "a.toml"] {
        assert_eq!(lock_status(&home.start(renamed_file, &["node.name=x"]).await).await, 503);
    }
}

#[tokio::test]
async fn node_waits_for_the_locks_that_0_2_0_has_recorded_in_the_working_directory() {
    let config = format!("{FREE_PORTS}name = 'a'");
    let node = Daemon::start(&config).await;
    fs::create_dir(node.file("larder-data")).unwrap();
    fs::write(node.file("larder-data/locks-a"), format!("{} 60000\n", SystemClock.wall_ms() + 120_000)).unwrap();
    let node = node.kill_and_restart(&config).await;
    node.wait_until_ready().await;
    assert_eq!(lock_status(&node).await, 503);
}
