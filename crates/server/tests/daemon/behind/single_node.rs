//! Write-behind on a single node: acknowledged writes reach the origin despite node crashes and origin outages.

use std::{collections::HashMap, os::unix::fs::symlink, path::Path, time::Duration};

use larder_testkit::{
    daemon::{Daemon, FREE_PORTS, binary, command_for, config_with_data},
    http::client::{GROUP, delete_key, get_key, put_key, within},
};
use serde_json::json;

use crate::{
    operating::{lifecycle::SHUTDOWN_TIMEOUT, reload::wait_for_log},
    support::sink::{Sink, SinkMode, wait_for_metric},
};

/// A write delay longer than any test, so that the timer never triggers a flush.
const NEVER_FLUSH: &str = "write_delay = '1h'";

/// How long to wait for a drain. Longer than the node's own drain timeout.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(30);

/// Returns the configuration of a node that journals to the given directory and flushes to `sink`.
fn config(dir: &Path, sink: &Sink, settings: &str) -> String {
    config_with_data(dir, &format!("drain_timeout = '2s'\n{}", sink.group(settings)))
}

async fn put(daemon: &Daemon, key: &str, value: impl Into<String>) {
    let response = daemon.send(put_key(key, value.into())).await;
    assert_eq!(response.status, 204, "{response:?}");
}

#[tokio::test]
async fn acknowledged_writes_survive_a_crash_and_reach_the_origin() {
    let (dir, sink) = (tempfile::tempdir().unwrap(), Sink::start().await);
    sink.set("gone", "old");
    sink.set_mode(SinkMode::Failing);
    let config = config(dir.path(), &sink, "write_delay = '10ms'\nhard_timeout = '1s'");
    let mut daemon = Daemon::start(&config).await;
    for number in 0..10 {
        put(&daemon, &format!("k{number}"), format!("v{number}")).await;
    }
    put(&daemon, "k0", "newer").await;
    assert_eq!(daemon.send(delete_key("gone")).await.status, 204);
    assert_eq!(daemon.metric("larder_write_behind_pending").await, 12);
    for _ in 0..2 {
        daemon.kill();
        daemon = Daemon::start(&config).await;
        // An unflushed write takes precedence over the origin's value.
        assert_eq!(daemon.send(get_key("k0")).await.text(), "newer");
        assert_eq!(daemon.send(get_key("k9")).await.text(), "v9");
        assert_eq!(daemon.send(get_key("gone")).await.problem(), (404, "not-found".to_owned()));
        assert!(sink.applied_writes().is_empty());
    }
    sink.set_mode(SinkMode::Healthy);
    let all = |rows: &HashMap<String, String>| rows.len() == 10 && !rows.contains_key("gone");
    sink.wait_for_rows("all that was acknowledged", all).await;
    assert_eq!((sink.row("k0").as_deref(), sink.row("gone")), (Some("newer"), None));
    wait_for_metric(&daemon, "larder_write_behind_pending", 0).await;
    assert_eq!(daemon.metric("larder_write_behind_oldest_seconds").await, 0);
    assert_eq!(daemon.send(get_key("k0")).await.text(), "newer");
    sink.assert_in_order();
}

/// Asserts that a node does not start in a directory whose `larder-data` is `data`, and returns its message.
async fn refusal_beside(data: &Path, config: &str) -> String {
    let mut command = command_for(Path::new("sh"));
    command.args(["-c", r#"ln -s "$0" larder-data && exec "$@""#]).arg(data).arg(binary());
    let refused = Daemon::serve(&mut command, config, &[]);
    assert_eq!(within(SHUTDOWN_TIMEOUT, "the refusal", refused.exit_code()).await, Some(1), "{config}");
    refused.stderr()
}

#[tokio::test]
async fn node_does_not_start_while_it_would_leave_unflushed_writes_behind() {
    let (dir, sink) = (tempfile::tempdir().unwrap(), Sink::start().await);
    let through = sink.group("").replace("behind", "through");
    let mut daemon = Daemon::start(&config(dir.path(), &sink, NEVER_FLUSH)).await;
    put(&daemon, "a", "1").await;
    put(&daemon, "b", "2").await;
    daemon.kill();
    for config in [
        config_with_data(dir.path(), &through),
        config_with_data(dir.path(), ""),
        // These find the journal where 0.2.0 has kept it.
        format!("{FREE_PORTS}{through}"),
        FREE_PORTS.to_owned(),
        config(&dir.path().join("elsewhere"), &sink, ""),
    ] {
        let message = refusal_beside(&dir.path().join("data"), &config).await;
        assert!(message.contains(&format!("(2 in {GROUP:?})")) && message.contains("\"behind\""), "{message}");
    }
    daemon = daemon.kill_and_restart(&config(dir.path(), &sink, "write_delay = '10ms'")).await;
    wait_for_metric(&daemon, "larder_write_behind_pending", 0).await;
    daemon = daemon.kill_and_restart(&config_with_data(dir.path(), &through)).await;
    daemon.wait_until_ready().await;
    assert_eq!(daemon.send(get_key("b")).await.text(), "2");
}

#[tokio::test]
async fn refusal_of_a_directory_that_depends_on_the_working_directory_gives_the_line_that_keeps_it() {
    let (dir, sink) = (tempfile::tempdir().unwrap(), Sink::start().await);
    let mut daemon = Daemon::start(&config(dir.path(), &sink, NEVER_FLUSH)).await;
    put(&daemon, "k", "unflushed").await;
    daemon.kill();
    let with_line = |line: &str| format!("{FREE_PORTS}{line}\n{}", sink.group(NEVER_FLUSH));
    for line in ["", "data_dir = './larder-data'"] {
        let message = refusal_beside(&dir.path().join("data"), &with_line(line)).await;
        assert!(message.contains("doesn't depend on the working directory"), "{message}");
        let advised = message.split_once("[node]: ").unwrap().1.lines().next().unwrap();
        assert_eq!(Daemon::start(&with_line(advised)).await.send(get_key("k")).await.text(), "unflushed");
    }
}

#[tokio::test]
async fn group_that_writes_behind_waits_for_a_restart_if_the_data_directory_changes_with_it() {
    let (dir, sink) = (tempfile::tempdir().unwrap(), Sink::start().await);
    let daemon = Daemon::start(&format!("{FREE_PORTS}name = 'a'\ndata_dir = 'data'\n[groups.kept]")).await;
    daemon.rewrite_config(&config_with_data(dir.path(), &format!("[groups.kept]\n{}", sink.group(""))));
    let reloaded = daemon.post_admin("/v1/reload").await.json();
    assert_eq!(reloaded, json!({ "changed": [], "needs_restart": ["node.data_dir", "groups.g"] }));
}

#[tokio::test]
async fn node_without_a_journal_starts_beside_one_that_has_unflushed_writes() {
    let (dir, sink) = (tempfile::tempdir().unwrap(), Sink::start().await);
    let writer = Daemon::start(&config(dir.path(), &sink, NEVER_FLUSH)).await;
    put(&writer, "a", "1").await;
    let other = Daemon::start(FREE_PORTS).await;
    symlink(dir.path().join("data"), other.file("larder-data")).unwrap();
    other.kill_and_restart(FREE_PORTS).await.wait_until_ready().await;
}

#[tokio::test]
async fn origin_outage_causes_backpressure_and_backlog_is_flushed_afterwards() {
    let (dir, sink) = (tempfile::tempdir().unwrap(), Sink::start().await);
    sink.set_mode(SinkMode::Failing);
    let settings = "capacity = '4MiB'\nwrite_delay = '10ms'\norigin_concurrency = 4";
    let daemon = Daemon::start(&config(dir.path(), &sink, settings)).await;
    let value = "x".repeat(64 << 10);
    let mut acknowledged = Vec::new();
    let rejection = loop {
        let key = format!("k{}", acknowledged.len());
        let response = daemon.send(put_key(&key, value.clone())).await;
        match response.status {
            204 => acknowledged.push(key),
            _ => break response,
        }
        assert!(acknowledged.len() < 64, "the backlog exceeds a quarter of the capacity");
    };
    assert_eq!(rejection.problem(), (503, "overloaded".to_owned()));
    assert!(!rejection.header("retry-after").is_empty() && acknowledged.len() > 8, "{rejection:?} {acknowledged:?}");
    wait_for_log(&daemon, "can't flush to the origin", 1).await;
    sink.set_mode(SinkMode::Healthy);
    wait_for_log(&daemon, "flushes reach the origin again", 1).await;
    let len = acknowledged.len();
    sink.wait_for_rows("all that was acknowledged", |rows| rows.len() == len).await;
    assert!(acknowledged.iter().all(|key| sink.row(key).is_some()));
    put(&daemon, "more", "again").await;
}

#[tokio::test]
async fn write_rejected_by_the_origin_becomes_a_dead_letter() {
    let (dir, sink) = (tempfile::tempdir().unwrap(), Sink::start().await);
    let daemon = Daemon::start(&config(dir.path(), &sink, "write_delay = '10ms'")).await;
    put(&daemon, "poison", "v").await;
    wait_for_metric(&daemon, "larder_dead_letters_total", 1).await;
    wait_for_metric(&daemon, "larder_write_behind_pending", 0).await;
    let letters = daemon.get_admin("/v1/dead-letters").await.json();
    let letter = &letters["dead_letters"][0];
    assert!(letter["key"] == "poison" && letter["reason"].as_str().unwrap().contains("422"), "{letters}");
    // Reads reflect the origin's state again.
    assert_eq!(daemon.send(get_key("poison")).await.problem(), (404, "not-found".to_owned()));
    assert!(daemon.stderr().contains("dead letter"), "{}", daemon.stderr());
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn draining_node_flushes_before_exiting() {
    let (dir, sink) = (tempfile::tempdir().unwrap(), Sink::start().await);
    let daemon = Daemon::start(&config(dir.path(), &sink, NEVER_FLUSH)).await;
    for number in 0..20 {
        put(&daemon, &format!("k{number}"), "v").await;
    }
    assert!(sink.applied_writes().is_empty());
    assert_eq!(daemon.post_admin("/v1/drain").await.status, 202);
    assert_eq!(within(DRAIN_TIME_MAX, "shutdown", daemon.exit_code()).await, Some(0));
    assert_eq!(sink.applied_writes().len(), 20);
}

#[tokio::test]
async fn node_that_cannot_flush_exits_on_time_and_retains_its_records() {
    let (dir, sink) = (tempfile::tempdir().unwrap(), Sink::start().await);
    let config = config(dir.path(), &sink, "write_delay = '10ms'\nhard_timeout = '1s'");
    let daemon = Daemon::start(&config).await;
    sink.set_mode(SinkMode::Hanging);
    put(&daemon, "k", "v").await;
    assert_eq!(daemon.post_admin("/v1/drain").await.status, 202);
    let exit_code = within(DRAIN_TIME_MAX + SHUTDOWN_TIMEOUT, "shutdown", daemon.exit_code()).await;
    assert_eq!(exit_code, Some(0), "{}", daemon.stderr());
    assert_eq!(sink.row("k"), None);
    sink.set_mode(SinkMode::Healthy);
    let _daemon = Daemon::start(&config).await;
    sink.wait_for_rows("the retained record", |rows| rows.len() == 1).await;
}
