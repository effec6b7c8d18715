//! Opens data directories that earlier releases have written. Each folder here is named after a release's commit or
//! version, and must never be written again.

use std::{fs, path::Path};

use axum::Router;
use larder_core::internal::crc_32;
use larder_testkit::{
    daemon::{Daemon, config_with_data},
    http::client::{HttpResponse, get_key, request, send_request},
};
use tempfile::TempDir;
use tokio::{
    net::{TcpListener, UdpSocket},
    time::timeout,
};

use crate::{
    gossip::CONVERGENCE_TIMEOUT,
    support::sink::{Sink, SinkMode},
};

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

/// The settings under which the fixtures with several pages were written.
const COOKIE_RULES: &str = "bypass_cookies = ['session']
rules = [{ paths = ['/ignored'], ignore_cookies = ['*'] }, { paths = ['/keyed'], vary = ['Cookie'] }]";

/// Like [`copy_of`], for a fixture with several pages. The index that leads to `/keyed` was saved with a lifetime of a
/// day, so this moves its expiry far into the future. `docs/internals/snapshot.md` has the layout.
fn copy_with_lasting_index(fixture: &str) -> TempDir {
    const HOUR_MS: u64 = 60 * 60 * 1_000;
    const YEAR_2096_MS: u64 = 4_000_000_000_000;
    let dir = copy_of(fixture);
    let path = dir.path().join("data/snapshot");
    let mut file = fs::read(&path).unwrap();
    let (head, body) = file.split_at_mut(56);
    let time = |bytes: &[u8]| u64::from_le_bytes(bytes[..8].try_into().unwrap());
    let saved_at = time(&head[28..]);
    let in_a_day = saved_at + 23 * HOUR_MS..saved_at + 24 * HOUR_MS;
    let body = &mut body[..u32::from_le_bytes(head[48..52].try_into().unwrap()) as usize];
    let expiry = body.windows(8).position(|bytes| in_a_day.contains(&time(bytes))).unwrap();
    body[expiry..][..16].copy_from_slice(&YEAR_2096_MS.to_le_bytes().repeat(2));
    let run_id = time(&head[12..]);
    head[52..].copy_from_slice(&(crc_32(body) ^ run_id as u32).to_le_bytes());
    fs::write(path, file).unwrap();
    dir
}

/// Starts a proxy on the data in `dir`. Its application answers every request with `new`.
async fn start_proxy(dir: &TempDir, rules: &str) -> Daemon {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let upstream = listener.local_addr().unwrap();
    let application = Router::new().fallback(async || ([("cache-control", "s-maxage=600")], "new"));
    tokio::spawn(axum::serve(listener, application).into_future());
    let proxy = format!("[proxy]\nlisten = '127.0.0.1:0'\nupstream = 'http://{upstream}'\n{rules}");
    Daemon::start(&config_with_data(dir.path(), &format!("{proxy}\n[groups.pages]\nwarm_restart = true"))).await
}

async fn get_page(daemon: &Daemon, path: &str, headers: &[(&str, &str)]) -> HttpResponse {
    let headers = [&[("host", "larder")], headers].concat();
    send_request(daemon.proxy_address.unwrap(), request(http::Method::GET, path, &headers, "")).await.unwrap()
}

async fn assert_served_in_both_encodings(daemon: &Daemon, path: &str, headers: &[(&str, &str)]) {
    assert_eq!(get_page(daemon, path, headers).await.text(), "<p>A page.</p>\n".repeat(200), "{path}");
    let compressed = get_page(daemon, path, &[headers, &[("accept-encoding", "gzip")]].concat()).await;
    assert_eq!(compressed.header("content-encoding"), "gzip", "{path}");
}

async fn assert_retired(daemon: &Daemon, path: &str) {
    let response = get_page(daemon, path, &[]).await;
    let status = response.header("cache-status");
    assert!(response.text() == "new" && status.contains("rules-changed"), "{path}: {status}");
}

/// The proxy had served a page with a `max-age` of decades to a client that accepts gzip. Where the release has rules,
/// the page bears the stamp of one.
#[tokio::test]
async fn page_of_every_earlier_format_is_read_and_retired_if_it_may_be_personal() {
    let rule = "bypass_cookies = ['session']\n[[proxy.rules]]\npaths = ['/page']\nignore_cookies = ['theme']";
    for (release, rules) in [("ed62ee17", ""), ("3deaf58a", rule), ("0.1.1", rule)] {
        let dir = copy_of(&format!("{release}-pages"));
        assert_retired(&start_proxy(&dir, rules).await, "/page").await;
    }
}

/// Each page was compressed for a client with the cookie `user=a`. The pages `/ignored` and `/keyed` have a `max-age`,
/// and the others are named after their headers.
#[tokio::test]
async fn only_the_pages_that_may_have_been_rendered_for_a_cookie_are_retired() {
    let dir = copy_with_lasting_index("0.1.1-cookies");
    let daemon = start_proxy(&dir, COOKIE_RULES).await;
    for path in ["/max-age", "/public", "/expires"] {
        assert_retired(&daemon, path).await;
    }
    for path in ["/s-maxage", "/cdn", "/vary", "/ignored", "/keyed"] {
        assert_served_in_both_encodings(&daemon, path, &[("cookie", "user=a")]).await;
    }
}

/// These are the same pages, but the first three were rendered for a client without cookies.
#[tokio::test]
async fn pages_that_record_their_rule_for_cookies_are_served() {
    let dir = copy_with_lasting_index("0.2.0-pages");
    let daemon = start_proxy(&dir, COOKIE_RULES).await;
    let cookie = [("cookie", "user=a")];
    for path in ["/max-age", "/public", "/expires"] {
        assert_served_in_both_encodings(&daemon, path, &[]).await;
    }
    for path in ["/public", "/s-maxage", "/cdn", "/vary", "/ignored", "/keyed"] {
        assert_served_in_both_encodings(&daemon, path, &cookie).await;
    }
    assert_eq!(get_page(&daemon, "/max-age", &cookie).await.text(), "new");
}

/// The node of 0.1.1 was killed while it held a lock with a ttl of 30 s. The older file has only a time, as that
/// release wrote it. The test moves that time into the past and into the future. Neither node had a journal, so the
/// new one must not be taken for proof that no lock is held.
#[tokio::test]
async fn lock_expiry_file_of_either_form_delays_locks_only_until_its_time() {
    let acquire_after_start = async |release: &str, until_ms: &str| {
        let dir = copy_of(&format!("{release}-locks"));
        let path = dir.path().join("data/locks-a");
        let mut text = fs::read_to_string(&path).unwrap();
        text.replace_range(..until_ms.len(), until_ms);
        fs::write(path, text).unwrap();
        let daemon = Daemon::start(&config_with_data(dir.path(), "")).await;
        daemon.send(request(http::Method::POST, "/v1/locks/job", &[], r#"{"ttl_ms":1000,"wait_ms":0}"#)).await
    };
    for (release, delay_seconds) in [("0.1.1", 1..=31), ("7f0db8ae", 32..=60)] {
        let granted = acquire_after_start(release, "1000000000000").await;
        assert!(granted.text().contains("fence"), "{release}: {granted:?}");
        let refused = acquire_after_start(release, "9000000000000").await;
        assert_eq!(refused.status, 503, "{release}: {refused:?}");
        assert!(delay_seconds.contains(&refused.header("retry-after").parse().unwrap()), "{release}: {refused:?}");
    }
}

/// The node had one peer. The file fixes its address, which is on an IP address that no other test uses.
#[tokio::test]
async fn node_without_seeds_contacts_the_gossip_peers_that_an_earlier_release_has_saved() {
    let peer = UdpSocket::bind("127.77.1.2:47275").await.unwrap();
    let dir = copy_of("0.1.1-gossip");
    let cluster = "[cluster]\ndiscovery = 'gossip'\nmin_members = 1\ngossip = '127.0.0.1:0'";
    let _daemon = Daemon::start_without_waiting(&config_with_data(dir.path(), cluster));
    timeout(CONVERGENCE_TIMEOUT, peer.recv(&mut [0; 1_500])).await.unwrap().unwrap();
}
