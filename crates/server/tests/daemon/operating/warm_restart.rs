//! Tests of what the daemon adds to a warm restart. The library's tests cover the file and the entries.

use std::{fs, path::Path, time::Duration};

use larder::{origin::journal::RESERVATION_LEAD_MAX, setup::SystemClock};
use larder_core::{Clock, version::HybridTime};
use larder_testkit::{
    certificates::Authority,
    daemon::{Daemon, config_with_data, run_larder, write_config},
    http::client::{get_key, put_key},
};

use super::{
    data_dir::open_journal,
    reload::wait_for_log,
    secrets::{MountedSecret, ROTATED},
};
use crate::{
    console::problems::{assert_says, named},
    support::{redis_client::SHARDED_DATABASES, sink::Sink},
};

const STOP_TIME: Duration = Duration::from_secs(30);

fn sessions(dir: &Path, is_warm: bool) -> String {
    config_with_data(dir, &format!("[groups.g]\nwarm_restart = {is_warm}\n"))
}

async fn put_and_stop(daemon: Daemon) {
    assert_eq!(daemon.send(put_key("k", "v")).await.status, 204);
    daemon.stop_within(STOP_TIME).await;
    assert!(!daemon.stderr().contains("ERROR"), "{}", daemon.stderr());
}

#[tokio::test]
async fn entries_outlast_clean_stops_but_no_crash() {
    let dir = tempfile::tempdir().unwrap();
    let (config, daemon) = (sessions(dir.path(), true), Daemon::start(&sessions(dir.path(), false)).await);
    daemon.rewrite_config(&config);
    assert_eq!(daemon.post_admin("/v1/reload").await.status, 200);
    put_and_stop(daemon).await;
    Daemon::start(&config).await.stop_within(STOP_TIME).await;
    let daemon = Daemon::start(&config).await;
    assert_eq!(daemon.send(get_key("k")).await.text(), "v");
    assert_eq!(daemon.kill_and_restart(&config).await.send(get_key("k")).await.status, 404);
}

#[tokio::test]
async fn node_keeps_the_values_of_a_forgotten_group_until_it_is_told_to_drop_them() {
    let dir = tempfile::tempdir().unwrap();
    let (with_group, without) = (sessions(dir.path(), true), config_with_data(dir.path(), "[groups.other]\n"));
    put_and_stop(Daemon::start(&with_group).await).await;
    let daemon = Daemon::start(&without).await;
    let problem = named(&daemon, "unused_values").await;
    assert_says(&problem, "detail", "g");
    assert_says(&problem, "action", "--drop-unused-values");
    daemon.stop_within(STOP_TIME).await;

    let daemon = Daemon::start(&without).await;
    daemon.rewrite_config(&format!("{without}[groups.g]\n"));
    assert_eq!(daemon.post_admin("/v1/reload").await.status, 200);
    assert_eq!(daemon.send(get_key("k")).await.text(), "v");
    daemon.stop_within(STOP_TIME).await;

    Daemon::start_with_flags(&without, &["--drop-unused-values"]).await.stop_within(STOP_TIME).await;
    assert_eq!(Daemon::start(&with_group).await.send(get_key("k")).await.status, 404);
}

#[tokio::test]
async fn run_of_a_build_that_only_touches_the_journal_voids_the_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let config = sessions(dir.path(), true);
    put_and_stop(Daemon::start(&config).await).await;
    // Such a build reserves time, beyond any earlier reservation.
    let journal = open_journal(dir.path()).await;
    let until_ms = journal.clock_floor().wall_ms().max(SystemClock.wall_ms() + RESERVATION_LEAD_MAX.as_millis() as u64);
    journal.reserve_clock(HybridTime::from_bits((until_ms + 1) << 16)).await.unwrap();
    journal.close().await;
    assert_eq!(Daemon::start(&config).await.send(get_key("k")).await.status, 404);
}

#[tokio::test]
async fn entries_are_restored_only_for_the_same_origin() {
    let dir = tempfile::tempdir().unwrap();
    for (origin, stored, expected) in [("a", "1", "1"), ("a", "2", "1"), ("b", "3", "3")] {
        let path = dir.path().join(origin);
        fs::create_dir_all(&path).unwrap();
        fs::write(path.join("k"), stored).unwrap();
        let config = format!("{}origin = {{ kind = 'directory', path = {path:?} }}\n", sessions(dir.path(), true));
        let daemon = Daemon::start(&config).await;
        assert_eq!(daemon.send(get_key("k")).await.text(), expected);
        daemon.stop_within(STOP_TIME).await;
    }
}

#[tokio::test]
async fn snapshot_belongs_to_the_credentials_at_the_stop() {
    let certificate = || fs::read_to_string(Authority::new().ca()).unwrap();
    for (rotates_token, next_token, expected) in
        [(true, "monday", "new"), (true, "tuesday", "old"), (false, "monday", "old")]
    {
        let (dir, sink) = (tempfile::tempdir().unwrap(), Sink::start().await);
        let (token, ca) = (MountedSecret::new("monday"), MountedSecret::new(&certificate()));
        let secrets = format!("headers.authorization = 'file:{}'\nca_file = {:?}", token.path(), ca.path());
        let group = sink.group("warm_restart = true").replace("write = \"behind\"", "");
        let config = config_with_data(dir.path(), &format!("{group}{secrets}"));
        let daemon = Daemon::start(&config).await;
        if rotates_token {
            token.set("tuesday");
        } else {
            ca.set(&certificate());
        }
        wait_for_log(&daemon, ROTATED, 1).await;
        sink.set("k", "old");
        assert_eq!(daemon.send(get_key("k")).await.text(), "old");
        daemon.stop_within(STOP_TIME).await;
        token.set(next_token);
        sink.set("k", "new");
        assert_eq!(Daemon::start(&config).await.send(get_key("k")).await.text(), expected);
    }
}

#[tokio::test]
async fn check_explains_where_the_setting_does_nothing() {
    let feed = "origin = { kind = 'redis', url = 'redis://127.0.0.1:1', listen = true }";
    let gossip = "cluster.discovery = 'gossip'\ncluster.min_members = 2\n";
    let listed = "node.name = 'a'\ncluster.discovery = 'static'\ncluster.members = ['a=127.0.0.1:5274']";
    for (top, group, expected) in [
        (&*format!("{gossip}cluster.gossip_timeout = '20s'"), "", "set it 3s above gossip_timeout"),
        (&format!("{gossip}redis.listen = '127.0.0.1:1'\n{SHARDED_DATABASES}"), "copies = 2", "no effect for Redis"),
        (listed, "origin = { kind = 'directory', path = '.' }", "in a cluster, whose members save only"),
        ("node.data_dir = 'data'", feed, "no effect with a change feed"),
    ] {
        let (_dir, path) = write_config(&format!("{top}\n[groups.g]\nwarm_restart = true\n{group}"));
        let output = run_larder(&["check", "--config", &path]).await;
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success() && stderr.contains(expected), "{stderr}");
    }
}
