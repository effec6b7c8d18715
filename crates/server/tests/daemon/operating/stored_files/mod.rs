//! Opens data directories that earlier releases have written. Each folder here is named after a release's commit or
//! version, and must never be written again.

use std::{fs, path::Path};

use larder_testkit::{
    daemon::{Daemon, config_with_data},
    http::client::{get_key, request, send_request},
    loopback::ReservedPort,
};
use tempfile::TempDir;

use crate::support::sink::{Sink, SinkMode};

/// Returns a directory that has a fixture's files in `data`.
fn copy_of(fixture: &str) -> TempDir {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/daemon/operating/stored_files");
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    fs::create_dir(&data).unwrap();
    for file in fs::read_dir(fixtures.join(fixture)).unwrap().map(Result::unwrap) {
        fs::copy(file.path(), data.join(file.file_name())).unwrap();
    }
    dir
}

/// Each is from a single node that was stopped while the origin of its write-behind group `g` failed. A client had put
/// `old` and then `new` under the key `k`, and had put and deleted the key `gone`. Where the release has warm restarts,
/// the group `warm` held `kept` under `k`.
#[tokio::test]
async fn data_directory_of_every_release_opens_whole() {
    for release in ["02def45", "9b86166b", "7f0db8ae", "01d9d29a", "ed62ee17", "3deaf58a"] {
        let (dir, sink) = (copy_of(release), Sink::start().await);
        let has_snapshot = dir.path().join("data/snapshot").exists();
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

/// The proxy had served a page with a lifetime of decades to a client that accepts gzip. Where the release has rules,
/// the page bears the stamp of one.
#[tokio::test]
async fn compressed_page_in_a_snapshot_is_served_in_both_encodings() {
    let rule = "bypass_cookies = ['session']\n[[proxy.rules]]\npaths = ['/page']\nignore_cookies = ['theme']\n";
    for (release, rules) in [("ed62ee17", ""), ("3deaf58a", rule), ("0.1.1", rule)] {
        let (dir, upstream) = (copy_of(&format!("{release}-pages")), ReservedPort::reserve());
        let proxy = format!("[proxy]\nlisten = '127.0.0.1:0'\nupstream = 'http://{}'\n{rules}", upstream.address());
        let daemon =
            Daemon::start(&config_with_data(dir.path(), &format!("{proxy}[groups.pages]\nwarm_restart = true"))).await;
        let get = async |encoding| {
            let page = request(http::Method::GET, "/page", &[("host", "larder"), ("accept-encoding", encoding)], "");
            send_request(daemon.proxy_address.unwrap(), page).await.unwrap()
        };
        assert_eq!(get("identity").await.text(), "<p>A page.</p>\n".repeat(200), "{release}");
        assert_eq!(get("gzip").await.header("content-encoding"), "gzip", "{release}");
    }
}
