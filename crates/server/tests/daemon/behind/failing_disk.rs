//! After a failed journal sync, the node rejects writes and reports the failure until it is restarted (B7).
//!
//! The disk is real. A preloaded library makes `fsync` and `fdatasync` return `EIO` while a flag file exists, as the
//! kernel does when a disk fails.

use std::{fs, path::Path, process::Command, time::Duration};

use larder_testkit::{
    daemon::{Daemon, config_with_data},
    http::client::{get_key, put_key},
    poll::poll_until,
};

use crate::{commands::real_nodes::run, gossip::gossip_config, support::sink::Sink};

/// The environment variable that holds the flag file's path.
const FLAG_FILE_ENV: &str = "LARDER_TEST_SYNCS_FAIL";

/// Several times the interval at which a node renews the reservation of its clock.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(30);

/// The source of the preloaded library. It makes raw system calls, so it doesn't need to look up libc's functions.
const PRELOAD_SOURCE: &str = r#"
#include <errno.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int fails(void) {
    const char *file = getenv("LARDER_TEST_SYNCS_FAIL");
    if (!file || access(file, F_OK) != 0) return 0;
    errno = EIO;
    return 1;
}

int fsync(int fd) { return fails() ? -1 : (int)syscall(SYS_fsync, fd); }
int fdatasync(int fd) { return fails() ? -1 : (int)syscall(SYS_fdatasync, fd); }
"#;

/// Compiles the library and returns its path. A C compiler is available because dependencies need one too.
fn build_preload_library(dir: &Path) -> String {
    let (source, library) = (dir.join("syncs.c"), dir.join("syncs.so"));
    fs::write(&source, PRELOAD_SOURCE).unwrap();
    let status = Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&library).arg(&source).status().unwrap();
    assert!(status.success());
    library.to_str().unwrap().to_owned()
}

#[tokio::test]
async fn node_rejects_writes_after_a_disk_failure_until_restarted() {
    let (dir, sink) = (tempfile::tempdir().unwrap(), Sink::start().await);
    let flag = dir.path().join("fails");
    let config = config_with_data(dir.path(), &sink.group("write_delay = '1h'"));
    let library = build_preload_library(dir.path());
    let envs = [("LD_PRELOAD", library.as_str()), (FLAG_FILE_ENV, flag.to_str().unwrap())];
    let mut daemon = Daemon::start_with_env(&config, &envs).await;
    assert_eq!(daemon.send(put_key("k", "kept")).await.status, 204);
    assert_eq!(daemon.metric("larder_write_behind_failed").await, 0);

    fs::write(&flag, "").unwrap();
    // The write may or may not be durable.
    assert_eq!(daemon.send(put_key("doubt", "v")).await.problem(), (504, "indeterminate".to_owned()));
    // Writes are rejected even after the disk recovers, because unsynced data may be lost.
    fs::remove_file(&flag).unwrap();
    let refused = daemon.send(put_key("more", "v")).await;
    assert_eq!(refused.problem(), (503, "overloaded".to_owned()));
    assert!(refused.text().contains("until you fix the disk and restart it"), "{}", refused.text());
    assert_eq!(daemon.readiness_status().await, 503);
    assert_eq!(daemon.metric("larder_write_behind_failed").await, 1);
    let status = String::from_utf8(run(&daemon, &["status"]).await.stdout).unwrap();
    assert!(status.contains("rejects writes until you fix the disk"), "{status}");
    assert!(daemon.stderr().contains("the journal failed"), "{}", daemon.stderr());
    assert_eq!(daemon.send(get_key("k")).await.text(), "kept");

    daemon.kill();
    let daemon = Daemon::start(&config).await;
    assert_eq!(daemon.send(get_key("k")).await.text(), "kept");
    assert_eq!(daemon.send(put_key("more", "v")).await.status, 204);
}

/// Returns a node that writes through to `sink`, once it lists that its disk has failed.
async fn start_and_fail(dir: &Path, sink: &Sink, config: impl Fn(&str) -> String) -> Daemon {
    let flag = dir.join("fails");
    let library = build_preload_library(dir);
    let envs = [("LD_PRELOAD", library.as_str()), (FLAG_FILE_ENV, flag.to_str().unwrap())];
    let daemon = Daemon::start_with_env(&config(&sink.group("").replace("behind", "through")), &envs).await;
    fs::write(&flag, "").unwrap();
    poll_until(RENEWAL_TIMEOUT, "the problem", async || {
        String::from_utf8(run(&daemon, &["status"]).await.stdout).unwrap().contains("its journal has failed")
    })
    .await;
    daemon
}

#[tokio::test]
async fn node_with_changing_members_keeps_writing_through_after_a_disk_failure() {
    let (dir, sink) = (tempfile::tempdir().unwrap(), Sink::start().await);
    let node = format!("listen = '127.0.0.1:0'\ndata_dir = {:?}", dir.path().join("data"));
    let daemon = start_and_fail(dir.path(), &sink, |group| gossip_config("a", &node, "127.0.0.1:0", &[], group)).await;
    assert_eq!(daemon.send(put_key("k", "v")).await.status, 204);
    assert_eq!(daemon.readiness_status().await, 200);
}

#[tokio::test]
async fn single_node_refuses_to_write_through_after_a_disk_failure() {
    let (dir, sink) = (tempfile::tempdir().unwrap(), Sink::start().await);
    let daemon = start_and_fail(dir.path(), &sink, |group| config_with_data(dir.path(), group)).await;
    assert_eq!(daemon.send(put_key("k", "v")).await.problem(), (503, "overloaded".to_owned()));
}
