//! The data directory on a full disk, and on one whose syncs fail. These tests mount real file systems and need root.

use std::{
    collections::HashMap,
    ffi::CStr,
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use larder_testkit::{
    daemon::{Daemon, config_with_data},
    http::client::{HttpResponse, get_key, put_key},
    poll::poll_until,
};
use rustix::mount::{MountFlags, UnmountFlags, mount, mount_remount, unmount};
use tempfile::TempDir;

use crate::support::sink::{Sink, SinkMode, wait_for_metric};

/// Small, but enough for a journal with a few writes.
const DISK_LEN: &CStr = c"size=8m";

/// The size of an unrelated file that occupies part of the disk.
const BALLAST_LEN: usize = 3 << 20;

const VALUE_LEN: usize = 64 << 10;

/// Much longer than the interval at which a node rechecks for free space.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// A small tmpfs mount.
struct Tmpfs {
    dir: TempDir,
}

impl Tmpfs {
    fn mount(len: &CStr) -> Self {
        let dir = tempfile::tempdir().unwrap();
        mount("larder", dir.path(), "tmpfs", MountFlags::empty(), Some(len)).unwrap();
        Self { dir }
    }

    fn path(&self) -> &Path {
        self.dir.path()
    }

    fn ballast(&self) -> PathBuf {
        self.path().join("ballast")
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        // Unmount lazily, in case a process still has files open.
        let _unmounted = unmount(self.path(), UnmountFlags::DETACH);
    }
}

fn config(disk: &Path, sink: &Sink) -> String {
    config_with_data(disk, &sink.group("capacity = '256MiB'\nwrite_delay = '10ms'"))
}

fn value(key: &str) -> String {
    format!("{key} {}", "x".repeat(VALUE_LEN))
}

/// Puts keys until a write fails. Returns the acknowledged keys and the error response.
async fn fill(daemon: &Daemon, prefix: &str) -> (Vec<String>, HttpResponse) {
    let mut acknowledged = Vec::new();
    for number in 0..1000 {
        let key = format!("{prefix}{number}");
        let response = daemon.send(put_key(&key, value(&key))).await;
        if response.status != 204 {
            return (acknowledged, response);
        }
        acknowledged.push(key);
    }
    panic!("the disk never filled up");
}

#[tokio::test]
#[ignore = "needs mount"]
async fn full_disk_rejects_writes_loses_nothing_and_recovers_with_space() {
    let (disk, sink) = (Tmpfs::mount(DISK_LEN), Sink::start().await);
    fs::write(disk.ballast(), vec![0; BALLAST_LEN]).unwrap();
    sink.set_mode(SinkMode::Failing);
    let mut daemon = Daemon::start(&config(disk.path(), &sink)).await;

    let (mut acknowledged, response) = fill(&daemon, "first").await;
    assert_eq!(response.problem(), (503, "overloaded".to_owned()));
    let detail = response.json()["detail"].as_str().unwrap().to_owned();
    assert!(detail.contains("is full: free some space") && !response.header("retry-after").is_empty(), "{response:?}");
    assert!(acknowledged.len() > 4, "{acknowledged:?}");
    // Reads still work.
    assert_eq!(daemon.send(get_key(&acknowledged[0])).await.text(), value(&acknowledged[0]));

    fs::remove_file(disk.ballast()).unwrap();
    poll_until(RECOVERY_TIMEOUT, "a write with room for it", async || {
        daemon.send(put_key("again", value("again"))).await.status == 204
    })
    .await;
    let (more, response) = fill(&daemon, "second").await;
    assert_eq!(response.problem(), (503, "overloaded".to_owned()));
    acknowledged.extend(more);
    acknowledged.push("again".to_owned());

    // Kill and restart the node while the disk is full.
    daemon.kill();
    let daemon = Daemon::start(&config(disk.path(), &sink)).await;
    sink.set_mode(SinkMode::Healthy);
    let expected: HashMap<String, String> = acknowledged.iter().map(|key| (key.clone(), value(key))).collect();
    sink.wait_for_rows("all that was acknowledged", |rows| {
        expected.iter().all(|(key, value)| rows.get(key) == Some(value))
    })
    .await;
    // Flushing frees space in the journal.
    wait_for_metric(&daemon, "larder_write_behind_pending", 0).await;
    assert_eq!(daemon.send(put_key("last", value("last"))).await.status, 204);
}

/// A thin-provisioned file system. It is larger than its backing store, so it accepts writes that it then fails to
/// sync.
struct ThinFileSystem {
    backing: Tmpfs,
    dir: TempDir,
}

/// Enough for the file system's metadata and a journal with a few writes.
const BACKING_SIZE: &CStr = c"size=4m";
const GROWN_BACKING_SIZE: &CStr = c"size=64m";

impl ThinFileSystem {
    fn mount() -> Self {
        let (backing, dir) = (Tmpfs::mount(BACKING_SIZE), tempfile::tempdir().unwrap());
        let image = backing.path().join("image");
        fs::File::create(&image).unwrap().set_len(64 << 20).unwrap();
        run(Command::new("mkfs.ext4").args(["-q", "-O", "^has_journal", "-E", "nodiscard"]).arg(&image));
        let thin = Self { backing, dir };
        thin.mount_image();
        thin
    }

    fn mount_image(&self) {
        let image = self.backing.path().join("image");
        run(Command::new("mount").args(["-o", "loop,errors=continue"]).arg(image).arg(self.dir.path()));
    }

    /// Grows the backing store.
    fn make_room(&self) {
        mount_remount(self.backing.path(), MountFlags::empty(), GROWN_BACKING_SIZE).unwrap();
    }
}

impl Drop for ThinFileSystem {
    fn drop(&mut self) {
        let _unmounted = unmount(self.dir.path(), UnmountFlags::DETACH);
    }
}

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

#[tokio::test]
#[ignore = "needs loop"]
async fn failed_sync_blocks_writes_until_restart_and_loses_nothing() {
    let (disk, sink) = (ThinFileSystem::mount(), Sink::start().await);
    sink.set_mode(SinkMode::Failing);
    let config = config(disk.dir.path(), &sink);
    let mut daemon = Daemon::start(&config).await;
    let (acknowledged, response) = fill(&daemon, "k").await;
    // The write may or may not be durable.
    assert_eq!(response.problem(), (504, "indeterminate".to_owned()));
    assert!(acknowledged.len() > 4, "{acknowledged:?}");

    disk.make_room();
    for number in 0..3 {
        let response = daemon.send(put_key(format!("after{number}"), value("after"))).await;
        assert_eq!(response.problem(), (503, "overloaded".to_owned()));
        let detail = response.json()["detail"].as_str().unwrap().to_owned();
        assert!(detail.contains("rejects writes until you fix the disk"), "{detail}");
    }
    assert!(daemon.stderr().contains("rejects writes until you fix the disk"), "{}", daemon.stderr());
    assert_eq!(daemon.send(get_key(&acknowledged[0])).await.text(), value(&acknowledged[0]), "reads should still work");

    // Remount to discard the kernel's page cache too.
    daemon.kill();
    unmount(disk.dir.path(), UnmountFlags::empty()).unwrap();
    disk.mount_image();
    sink.set_mode(SinkMode::Healthy);
    let daemon = Daemon::start(&config).await;
    let has_all = |rows: &HashMap<String, String>| acknowledged.iter().all(|key| rows.get(key) == Some(&value(key)));
    sink.wait_for_rows("all that was acknowledged", has_all).await;
    assert!(sink.applied_writes().iter().all(|write| !write.key.starts_with("after")), "a rejected write was flushed");
    assert_eq!(daemon.send(put_key("last", value("last"))).await.status, 204);
    drop(daemon);
}
