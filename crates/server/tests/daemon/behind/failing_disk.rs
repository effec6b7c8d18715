//! After a failed journal sync, the node rejects writes and reports the failure until it is restarted (B7).
//!
//! The disk is real. A preloaded library makes `fsync` and `fdatasync` return `EIO` while a flag file exists, as the
//! kernel does when a disk fails.

use std::{fs, path::Path, process::Command};

use larder_testkit::{
    daemon::{Daemon, config_with_data},
    http::client::{get_key, put_key},
};

use crate::{commands::real_nodes::run, support::sink::Sink};

/// The environment variable that holds the flag file's path.
const FLAG_FILE_ENV: &str = "LARDER_TEST_SYNCS_FAIL";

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
