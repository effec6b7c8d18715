//! Listing, retrying and dropping dead letters through the admin API and the CLI.

use std::{fs, path::Path, process::Output, time::Duration};

use http::Method;
use larder::{
    core::version::HybridTime,
    origin::journal::{Mark, Record, RecordKey},
    untyped::{Change, Key, Version},
};
use larder_testkit::{
    daemon::{Daemon, run_larder},
    http::client::{HttpResponse, get_key, request, send_request},
    poll::poll_until,
};
use serde_json::json;

use crate::{
    cluster::{Cluster, TransportKind},
    operating::data_dir::{config, open_journal, open_journal_in},
    support::sink::Sink,
};

/// Creates a journal with four dead letters, the last of them superseded by a newer write. Returns the version of the
/// first.
async fn create_dead_letters(dir: &Path) -> Version {
    let journal = open_journal(dir).await;
    let version = |number: u64| Version::new(HybridTime::from_bits((1_750_000_000_000 + number) << 16), 7);
    let record = |key: &[u8], number, change| {
        let id = RecordKey::new("g", Key::copy_from(key).unwrap()).at(version(number));
        Record { written_ms: 1_750_000_000_000, ..Record::new(id, change) }
    };
    let letters = [
        record(b"put", 1, Change::Put("Zaphod".into())),
        record(b"gone", 2, Change::Delete),
        record(b"\xff/../b", 3, Change::Put("no file has such a name".into())),
        record(b"overtaken", 4, Change::Put("old".into())),
    ];
    journal.append_all(letters.to_vec()).await.unwrap();
    let reason = |record: &Record| (record.id.clone(), "no such table".into());
    assert_eq!(journal.bury(letters.iter().map(reason).collect()).await.unwrap(), [1, 2, 3, 4]);
    journal.settle(vec![Mark::new(letters[3].id.place.clone(), version(5))]).await.unwrap();
    journal.close().await;
    version(1)
}

async fn run_dead_letters_command(daemon: &Daemon, args: &[&str]) -> Output {
    run_larder(&[&["dead-letters"][..], args, &["--admin", &daemon.admin_address.to_string()]].concat()).await
}

async fn send_admin_request(daemon: &Daemon, method: Method, path: &str) -> HttpResponse {
    send_request(daemon.admin_address, request(method, path, &[], "")).await.unwrap()
}

fn ids(response: &HttpResponse) -> Vec<u64> {
    let letters = response.json()["dead_letters"].as_array().unwrap().clone();
    letters.iter().map(|letter| letter["id"].as_u64().unwrap()).collect()
}

#[tokio::test]
async fn dead_letters_are_listed_shown_retried_and_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let version = create_dead_letters(dir.path()).await;
    let origin = |name: &str| dir.path().join("origin").join(name);
    fs::write(origin("gone"), "still here").unwrap();
    let daemon = Daemon::start(&config).await;

    let all = daemon.get_admin("/v1/dead-letters").await;
    assert_eq!(ids(&all), [1, 2, 3, 4]);
    let (first, third) = (all.json()["dead_letters"][0].clone(), all.json()["dead_letters"][2].clone());
    let expected = json!({
        "id": 1, "group": "g", "key": "put", "version": version.to_string(), "op": "put", "len": 6, "content_type": null, "ttl_ms": null,
        "idempotency_key": null, "reason": "no such table", "written_ms": 1_750_000_000_000_u64,
        "buried_ms": first["buried_ms"], "may_be_outdated": true,
    });
    assert!(first == expected && first["buried_ms"].as_u64() > Some(1_750_000_000_000), "{first}");
    assert!(third["key_b64"] == "/y8uLi9i" && third.get("key").is_none(), "{third}");
    // The first page, the second page, and an empty page past the end.
    for (query, expected, next) in
        [("n=3", &[1, 2, 3][..], json!(3)), ("n=3&after=3", &[4], json!(4)), ("after=4", &[], json!(null))]
    {
        let page = daemon.get_admin(&format!("/v1/dead-letters?{query}")).await;
        assert_eq!((&*ids(&page), &page.json()["next"]), (expected, &next), "{query}");
    }
    let shown = daemon.get_admin("/v1/dead-letters/1").await.json();
    assert_eq!((&shown["value"], &shown["key"]), (&json!("WmFwaG9k"), &json!("put")));
    assert_eq!(daemon.get_admin("/v1/dead-letters/2").await.json()["value"], json!(null));

    // A retry behaves like a normal write.
    let retried = send_admin_request(&daemon, Method::POST, "/v1/dead-letters/1/retry").await;
    assert_eq!((retried.status, fs::read_to_string(origin("put")).unwrap()), (204, "Zaphod".to_owned()));
    assert!(retried.header("etag").trim_matches('"').parse::<Version>().unwrap() > version);
    assert_eq!(daemon.send(get_key("put")).await.header("etag"), retried.header("etag"));
    assert_eq!(send_admin_request(&daemon, Method::POST, "/v1/dead-letters/2/retry").await.status, 204);
    assert!(!origin("gone").exists());
    // A dead letter remains if the origin rejects it again or a newer write has superseded it.
    let refused = send_admin_request(&daemon, Method::POST, "/v1/dead-letters/3/retry").await;
    assert_eq!(refused.problem(), (502, "origin-failed".to_owned()));
    let overtaken = send_admin_request(&daemon, Method::POST, "/v1/dead-letters/4/retry").await;
    assert_eq!(overtaken.problem(), (409, "overtaken".to_owned()));
    assert_eq!(ids(&daemon.get_admin("/v1/dead-letters").await), [3, 4]);

    assert_eq!(send_admin_request(&daemon, Method::DELETE, "/v1/dead-letters/4").await.status, 204);
    let unknown = (404, "unknown-dead-letter".to_owned());
    for (method, path) in [
        (Method::DELETE, "/v1/dead-letters/4"),
        (Method::GET, "/v1/dead-letters/1"),
        (Method::POST, "/v1/dead-letters/2/retry"),
    ] {
        assert_eq!(send_admin_request(&daemon, method, path).await.problem(), unknown, "{path}");
    }
    assert_eq!(daemon.get_admin("/v1/dead-letters/first").await.status, 400);
}

#[tokio::test]
async fn cli_lists_shows_retries_and_drops_dead_letters() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let version = create_dead_letters(dir.path()).await;
    let daemon = Daemon::start(&config).await;
    let listed = run_dead_letters_command(&daemon, &["list"]).await;
    let listed = String::from_utf8(listed.stdout).unwrap();
    let line = format!("1  g/put  version {version}  put of 6 bytes  written 2025-06-15T15:06:40.000Z  given up ");
    assert!(listed.starts_with(&line) && listed.contains(": no such table\n2  g/gone  "), "{listed}");
    assert_eq!(listed.lines().count(), 4);
    let objects = run_dead_letters_command(&daemon, &["list", "--json"]).await.stdout;
    let objects = String::from_utf8(objects).unwrap();
    let objects: Vec<serde_json::Value> = objects.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(objects.len(), 4);
    let shown: serde_json::Value =
        serde_json::from_slice(&run_dead_letters_command(&daemon, &["show", "1"]).await.stdout).unwrap();
    assert_eq!(shown["value"], "WmFwaG9k");
    for (args, code) in [
        (["retry", "1"], 0),
        (["retry", "1"], 3),
        (["retry", "4"], 1),
        (["drop", "4"], 0),
        (["drop", "4"], 3),
        (["show", "x"], 2),
    ] {
        let output = run_dead_letters_command(&daemon, &args).await;
        assert_eq!(output.status.code(), Some(code), "{args:?}: {output:?}");
    }
    assert_eq!(
        String::from_utf8(run_dead_letters_command(&daemon, &["list"]).await.stdout).unwrap().lines().count(),
        2
    );
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn any_node_lists_all_dead_letters_and_retries_the_newest_of_each_key() {
    let (sink, dir) = (Sink::start().await, tempfile::tempdir().unwrap());
    for (member, key, age_ms) in [("b", "k", 2), ("b", "l", 1), ("c", "k", 1), ("c", "l", 2), ("c", "poison", 1)] {
        let journal = open_journal_in(&dir.path().join(member)).await;
        let version = Version::new(HybridTime::from_bits((1_750_000_000_000 - age_ms) << 16), 7);
        let id = RecordKey::new("g", Key::copy_from(key.as_bytes()).unwrap()).at(version);
        journal.append_all(vec![Record::new(id.clone(), Change::Put(member.into()))]).await.unwrap();
        journal.bury(vec![(id, "no such table".into())]).await.unwrap();
        journal.close().await;
    }
    let group = sink.group("").replace("behind", "through");
    let mut cluster = Cluster::with_data(TransportKind::Grpc, 3, &group, dir.path()).await;
    crate::gossip::wait_until_settled(&cluster.nodes.iter().collect::<Vec<_>>()).await;
    let run = async |node: &Daemon, line: &str| {
        let output = run_dead_letters_command(node, &line.split(' ').collect::<Vec<_>>()).await;
        let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        (output.status.code().unwrap(), stdout, stderr)
    };
    let has_hint = async || run(&cluster[0], "list").await.2.contains("--cluster");
    poll_until(Duration::from_secs(60), "the hint at other members", has_hint).await;
    let (_, listed, _) = run(&cluster[0], "list --cluster").await;
    let starts: Vec<&str> = listed.lines().map(|line| &line[..9]).collect();
    assert_eq!(starts, ["b  1  g/k", "b  2  g/l", "c  1  g/k", "c  2  g/l", "c  3  g/p"]);

    assert!(run(&cluster[0], "retry --all --force --group other").await.1.starts_with("retried 0,"));
    // The journals of a group that writes through know of no later writes.
    let (code, _, stderr) = run(&cluster[0], "retry --all").await;
    assert_eq!((code, stderr.matches("may undo a later write").count(), sink.writes()), (1, 3, 0), "{stderr}");
    let (code, stdout, stderr) = run(&cluster[0], "retry --all --force").await;
    assert!(
        code == 1 && stdout.starts_with("retried 2, and dropped 2") && stderr.contains("3 of c"),
        "{stdout}{stderr}"
    );
    assert_eq!(["k", "l"].map(|key| sink.row(key).unwrap()), ["c", "b"]);
    cluster[1].kill();
    let (code, stdout, stderr) = run(&cluster[0], "list --cluster").await;
    assert!(code == 1 && stdout.starts_with("c  3") && stderr.contains("letters of b"), "{stdout}{stderr}");
    assert_eq!(run(&cluster[0], "drop 3 --member c").await.0, 0);
    assert_eq!(run(&cluster[2], "list").await.1, "");
}

#[tokio::test]
async fn a_node_without_a_journal_has_no_dead_letters() {
    let daemon = Daemon::start_default().await;
    assert_eq!(daemon.get_admin("/v1/dead-letters").await.json(), json!({ "dead_letters": [], "next": null }));
    assert_eq!(daemon.get_admin("/v1/dead-letters/1").await.problem().0, 404);
}
