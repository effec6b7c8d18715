//! Tests of the state that a node persists in `node.data_dir`.

use std::{fs, os::unix::fs::PermissionsExt, path::Path, process::Command};

use larder::{
    origin::{
        journal::{Journal, JournalConfig, path_in},
        storage::DiskStorage,
    },
    setup::SystemClock,
    untyped::Version,
};
use larder_core::{Clock, version::HybridTime};
use larder_testkit::{
    daemon::{Daemon, binary, config_with_data},
    http::client::put_key,
    poll::poll_until,
};

use crate::{
    cluster::{Cluster, TransportKind},
    gossip::{CONVERGENCE_TIMEOUT, gossip_config, join_with},
    locks::services::{LOCK_TIMEOUT, acquire_request, parse_grant, wait_until_granting},
    operating::lifecycle::run_failing_serve,
};

/// Enough locks that each of two nodes owns some.
const LOCKS_LEN: usize = 12;

/// The epoch of the timestamps in fencing tokens: the start of 2025.
const FENCE_EPOCH_MS: u64 = 1_735_689_600_000;

/// Returns the configuration of a node that writes through to `dir/origin` and stores its state in `dir/data`.
pub(crate) fn config(dir: &Path) -> String {
    let origin = dir.join("origin");
    fs::create_dir_all(&origin).unwrap();
    let group = format!("[groups.g]\nwrite = 'through'\n[groups.g.origin]\nkind = 'directory'\npath = {origin:?}\n");
    config_with_data(dir, &group)
}

async fn put(daemon: &Daemon, value: &str) -> Version {
    let response = daemon.send(put_key("k", value.to_owned())).await;
    assert_eq!(response.status, 204, "{response:?}");
    response.header("etag").trim_matches('"').parse().unwrap()
}

pub(crate) async fn open_journal(dir: &Path) -> Journal {
    open_journal_in(&dir.join("data")).await
}

pub(crate) async fn open_journal_in(data_dir: &Path) -> Journal {
    let storage = DiskStorage::new(path_in(data_dir));
    Journal::open(storage, JournalConfig::default(), SystemClock).await.unwrap()
}

/// Returns the timestamp up to which a stopped node had reserved its clock.
async fn read_clock_floor(dir: &Path) -> HybridTime {
    let journal = open_journal(dir).await;
    let floor = journal.clock_floor();
    // Without an explicit close, the file may stay open briefly.
    journal.close().await;
    floor
}

/// A restarted node resumes above the timestamp it reserved on disk (V2). This simulates a wall clock set back during
/// downtime, by less than the skew that peers tolerate.
#[tokio::test]
async fn versions_keep_increasing_after_the_wall_clock_is_set_back() {
    let dir = tempfile::tempdir().unwrap();
    let ahead_ms = SystemClock.wall_ms() + 40_000;
    let earlier = HybridTime::from_bits(ahead_ms << 16 | 7);
    let before = open_journal(dir.path()).await;
    before.reserve_clock(earlier).await.unwrap();
    before.close().await;
    let mut last = Version::new(earlier, u32::MAX);
    for value in ["one", "two", "three", "four"] {
        let mut daemon = Daemon::start(&config(dir.path())).await;
        let version = put(&daemon, value).await;
        assert!(version > last, "{version} after {last}");
        last = version;
        daemon.kill();
        let floor = read_clock_floor(dir.path()).await;
        assert!(floor >= version.reading(), "{version} was issued, but only {floor:?} is reserved");
    }
    let drift_ms = last.reading().wall_ms() - ahead_ms;
    assert!(drift_ms < 10_000, "restarts added {drift_ms} ms of clock drift");
}

#[tokio::test]
async fn clean_shutdown_releases_the_data_directory() {
    let dir = tempfile::tempdir().unwrap();
    let mut last = Version::ZERO;
    for _ in 0..2 {
        let daemon = Daemon::start(&config(dir.path())).await;
        let version = put(&daemon, "value").await;
        assert!(version > last);
        last = version;
        assert_eq!(daemon.post_admin("/v1/drain").await.status, 202);
        assert_eq!(daemon.exit_code().await, Some(0), "{}", daemon.stderr());
    }
    assert!(read_clock_floor(dir.path()).await >= last.reading());
}

/// Returns the one-line error of a node that fails to start.
async fn startup_error(config: &str) -> String {
    let output = run_failing_serve(config).await;
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!((output.status.code(), stderr.lines().count()), (Some(1), 1), "{stderr}");
    stderr
}

#[tokio::test]
async fn unusable_data_directory_is_reported_at_startup() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let daemon = Daemon::start(&config).await;
    let message = startup_error(&config).await;
    assert!(message.contains("node.data_dir") && message.contains("is open in another process"), "{message}");
    assert!(put(&daemon, "value").await > Version::ZERO, "the first node should keep running");
    drop(daemon);

    fs::write(path_in(dir.path().join("data")), "something else").unwrap();
    let message = startup_error(&config).await;
    assert!(
        message.contains("node.data_dir") && message.contains("is damaged") && message.contains("larder journal check"),
        "{message}"
    );

    fs::remove_dir_all(dir.path().join("data")).unwrap();
    fs::write(dir.path().join("data"), "a file").unwrap();
    let message = startup_error(&config).await;
    assert!(message.contains("node.data_dir") && message.contains("can't be opened"), "{message}");
}

/// New fencing tokens exceed all earlier ones, regardless of which node now owns the lock.
#[tokio::test]
async fn fences_keep_increasing_after_the_wall_clock_is_set_back() {
    let dir = tempfile::tempdir().unwrap();
    let ahead_ms = SystemClock.wall_ms() + 40_000;
    for name in ["a", "b"] {
        let before = open_journal_in(&dir.path().join(name)).await;
        before.reserve_clock(HybridTime::from_bits(ahead_ms << 16 | 7)).await.unwrap();
        before.close().await;
    }
    // The highest token that a previous incarnation could have issued.
    let mut fences = [(ahead_ms - FENCE_EPOCH_MS) * 4_096 - 1; LOCKS_LEN];
    for _ in 0..3 {
        // `--first-start` skips the wait for locks granted before the restart.
        let cluster = Cluster::configure_static(TransportKind::Grpc, &["ab"; 2], "", "", Some(dir.path()))
            .launch(&["--first-start"])
            .await;
        wait_until_granting(&cluster[0]).await;
        for (number, last) in fences.iter_mut().enumerate() {
            let response =
                cluster[number % 2].send(acquire_request(&format!("lock/{number}"), LOCK_TIMEOUT, LOCK_TIMEOUT)).await;
            let (_, fence) = parse_grant(&response);
            assert!(fence > *last, "{fence} after {last}");
            *last = fence;
        }
    }
}

/// A read-only node needs no disk unless `data_dir` is set.
#[tokio::test]
async fn read_only_node_creates_no_data_directory() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path()).replace("'through'", "'none'").replace("data_dir", "# data_dir");
    let daemon = Daemon::start(&config).await;
    assert_eq!(daemon.readiness_status().await, 200);
    assert!(!dir.path().join("data").exists());
}

/// Starts a node whose umask protects nothing.
async fn start_without_umask(config: &str) -> Daemon {
    let mut shell = Command::new("sh");
    shell.args(["-c", r#"umask 0 && exec "$0" "$@""#]).arg(binary());
    Daemon::serve(&mut shell, config, &["--first-start"]).ready().await
}

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().permissions().mode() & 0o777
}

/// Stops the node, and asserts that `data` has the files `expected`, and only private ones.
async fn assert_leaves_private_files(daemon: Daemon, data: &Path, expected: &[&str]) {
    assert_eq!(daemon.post_admin("/v1/drain").await.status, 202);
    assert_eq!(daemon.exit_code().await, Some(0), "{}", daemon.stderr());
    assert_eq!(mode(data), 0o700);
    for name in expected {
        assert!(data.join(name).exists(), "there is no {name}");
    }
    for path in data.read_dir().unwrap().map(|entry| entry.unwrap().path()) {
        assert_eq!(mode(&path), 0o600, "{}", path.display());
    }
}

#[tokio::test]
async fn files_of_a_single_node_are_private_also_if_an_earlier_run_shared_them() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let config = config(dir.path()).replace("'through'", "'behind'") + "[groups.warm]\nwarm_restart = true\n";
    for name in ["first", "second"] {
        let daemon = start_without_umask(&config).await;
        put(&daemon, "secret").await;
        let lock = daemon.send(acquire_request(name, LOCK_TIMEOUT, LOCK_TIMEOUT)).await;
        assert_eq!(lock.status, 200, "{lock:?}");
        let journal = path_in("").display().to_string();
        assert_leaves_private_files(daemon, &data, &[&journal, "snapshot", "consents", "locks-a"]).await;
        fs::set_permissions(path_in(&data), fs::Permissions::from_mode(0o644)).unwrap();
    }
}

#[tokio::test]
async fn files_of_a_member_are_private() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let seed = join_with("a", &[], "").await;
    let node = format!("listen = '127.0.0.1:0'\npeer = '127.0.0.1:0'\ndata_dir = {data:?}");
    let config = gossip_config("b", &node, "127.0.0.1:0", &[seed.gossip_address.unwrap()], "min_members = 2");
    let daemon = start_without_umask(&config).await;
    let files = ["gossip-members", "consents"];
    poll_until(CONVERGENCE_TIMEOUT, "the files", async || files.iter().all(|name| data.join(name).exists())).await;
    assert_leaves_private_files(daemon, &data, &files).await;
}
