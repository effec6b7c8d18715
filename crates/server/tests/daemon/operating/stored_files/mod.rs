//! Opens data directories that earlier releases have written. Each folder here is named after a release's commit, and
//! must never be written again.
//!
//! Each is from a single node that was stopped while the origin of its write-behind group `g` failed. A client had put
//! `old` and then `new` under the key `k`, and had put and deleted the key `gone`. Where the release has warm restarts,
//! the group `warm` held `kept` under `k`.

use std::{fs, path::Path};

use larder_testkit::{
    daemon::{Daemon, config_with_data},
    http::client::{get_key, request},
};

use crate::support::sink::{Sink, SinkMode};

#[tokio::test]
async fn data_directory_of_every_release_opens_whole() {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/daemon/operating/stored_files");
    for release in ["02def45", "9b86166b", "7f0db8ae", "01d9d29a", "ed62ee17"] {
        let (dir, sink) = (tempfile::tempdir().unwrap(), Sink::start().await);
        let data = dir.path().join("data");
        fs::create_dir(&data).unwrap();
        for file in fs::read_dir(fixtures.join(release)).unwrap().map(Result::unwrap) {
            fs::copy(file.path(), data.join(file.file_name())).unwrap();
        }
        let has_snapshot = data.join("snapshot").exists();
        sink.set("gone", "row");
        sink.set_mode(SinkMode::Failing);
        let groups = format!("[groups.warm]\nwarm_restart = true\n{}", sink.group(""));
        let daemon = Daemon::start(&config_with_data(dir.path(), &groups)).await;

        let unflushed = daemon.send(get_key("k")).await;
        assert_eq!((unflushed.text(), unflushed.header("content-type")), ("new", "text/plain"), "{release}");
        assert_eq!(daemon.send(get_key("gone")).await.status, 404, "{release}");
        let warm = daemon.send(request(http::Method::GET, "/v1/groups/warm/keys/k", &[], String::new())).await;
        assert_eq!(warm.text() == "kept", has_snapshot, "{release}: {warm:?}");
        sink.set_mode(SinkMode::Healthy);
        sink.wait_for_rows(release, |rows| rows.len() == 1 && rows.get("k").is_some_and(|row| row == "new")).await;
    }
}
