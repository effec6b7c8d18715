//! The console: its API over a cluster, `larder top`, `larder demo --open`, and the page.

mod chromium;
mod crashes;
mod figures;
mod keys;
mod page;
pub(crate) mod problems;
mod registries;

use std::{fs, os::unix::fs::PermissionsExt, path::Path, time::Duration};

use http::Method;
use larder::{
    core::version::HybridTime,
    origin::journal::{Record, RecordKey},
    untyped::{Change, Key, Version},
};
use larder_testkit::{
    daemon::{Daemon, FREE_PORTS, larder, output_of, run_larder},
    http::client::{Connection, GROUP, HttpResponse, get_key, put_key, request, send_request},
    poll::poll_until,
};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::{
    cluster::{Cluster, TransportKind},
    operating::data_dir::open_journal_in,
    support::sink::{Sink, SinkMode},
};

/// Far longer than anything here takes on a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);

/// Enough gets for a key to be sampled as hot.
const GETS: u64 = 600;

const LIMITED: &str = "an-admin-of-one-group";
const READER: &str = "a-reader-of-all-groups";

async fn wait_until(what: &str, condition: impl AsyncFnMut() -> bool) {
    poll_until(PATIENCE, what, condition).await;
}

/// Returns the first JSON response to `path` that satisfies `condition`.
pub(crate) async fn wait_for_json(node: &Daemon, path: &str, condition: impl Fn(&Value) -> bool) -> Value {
    let mut latest = Value::Null;
    wait_until(path, async || {
        latest = node.get_admin(path).await.json();
        condition(&latest)
    })
    .await;
    latest
}

async fn get_often(node: &Daemon, key: &[u8]) {
    let mut connection = Connection::open(node.client_address).await.unwrap();
    for _ in 0..GETS {
        connection.send(get_key(key)).await.unwrap();
    }
}

async fn send_admin(node: &Daemon, method: Method, path: &str, headers: &[(&str, &str)]) -> HttpResponse {
    send_request(node.admin_address, request(method, path, headers, "")).await.unwrap()
}

/// Returns the ID and the data of the event after `last_id`.
async fn next_event(node: &Daemon, last_id: &str) -> (String, Value) {
    let response = send_admin(node, Method::GET, "/v1/overview/events", &[("last-event-id", last_id)]).await;
    assert_eq!(response.header("content-type"), "text/event-stream");
    let field = |name| response.text().lines().find_map(|line| line.strip_prefix(name)).unwrap();
    (field("id: ").to_owned(), serde_json::from_str(field("data: ")).unwrap())
}

fn states(overview: &Value) -> Vec<&str> {
    overview["members"].as_array().unwrap().iter().map(|member| member["state"].as_str().unwrap()).collect()
}

/// Returns a group `orders` that writes behind to `dir/origin`.
fn behind_group(dir: &Path) -> String {
    let origin = dir.join("origin");
    fs::create_dir_all(&origin).unwrap();
    format!("[groups.orders]\nwrite = 'behind'\n[groups.orders.origin]\nkind = 'directory'\npath = {origin:?}\n")
}

/// Adds a dead letter that puts `42` under `key` in the group `orders`. The first of a journal has the ID 1.
async fn create_dead_letter(data_dir: &Path, key: &str) {
    let journal = open_journal_in(data_dir).await;
    let version = Version::new(HybridTime::from_bits(1_750_000_000_000 << 16), 7);
    let id = RecordKey::new("orders", Key::copy_from(key.as_bytes()).unwrap()).at(version);
    journal.append_all(vec![Record::new(id.clone(), Change::Put("42".into()))]).await.unwrap();
    journal.bury(vec![(id, "no such table".into())]).await.unwrap();
    journal.close().await;
}

fn config_with_tokens() -> String {
    format!(
        "{FREE_PORTS}[groups.{GROUP}]\n[groups.private]\n\
         [[security.tokens]]\nname = 'limited'\ntoken = '{LIMITED}'\nmay = ['admin']\ngroups = ['{GROUP}']\n\
         [[security.tokens]]\nname = 'reader'\ntoken = '{READER}'\nmay = ['read', 'metrics']\n"
    )
}

#[tokio::test]
async fn any_node_shows_the_hot_keys_and_the_history_from_before_anyone_watched() {
    let cluster = Cluster::start(TransportKind::Grpc, 3, &format!("[groups.{GROUP}]")).await;
    get_often(&cluster[1], b"\x1b[2Jhot").await;
    get_often(&cluster[2], b"\x1b[2Jhot").await;

    let hot = wait_for_json(&cluster[0], "/v1/hotkeys?n=1", |hot| hot["missing"] == json!([])).await;
    assert_eq!(hot["groups"][0]["keys"][0]["key"], r"\x1b[2Jhot", "{hot}");
    for wrong in ["n=0", "n=101", "n=x", "m=1"] {
        assert_eq!(cluster[0].get_admin(&format!("/v1/hotkeys?{wrong}")).await.status, 400, "{wrong}");
    }
    let mut top = larder();
    top.args(["top", "--admin", &cluster[0].admin_address.to_string()]);
    let top = String::from_utf8(output_of(top).await.stdout).unwrap();
    assert!(top.contains(r"  \x1b[2Jhot") && top.matches(" 33.").count() >= 3 && !top.contains('\x1b'), "{top}");
    assert!(top.lines().all(|line| line.chars().count() <= 80), "{top}");

    // Each get counts once, however many rounds report it.
    let gets = |event: &Value| {
        let steps = event["history"]["groups"][GROUP].as_array().into_iter().flatten();
        steps.map(|step| step[1].as_u64().unwrap()).sum::<u64>()
    };
    // A node that was starved for a whole step rounds its counts down.
    wait_until("the history", async || gets(&next_event(&cluster[0], "").await.1) > 2 * GETS - 10).await;
    let (first_id, first) = next_event(&cluster[0], "").await;
    let (second_id, second) = next_event(&cluster[0], &first_id).await;
    assert!(first_id != second_id && gets(&second) <= 2 * GETS, "{second}");
    assert_eq!((first["owners"].as_array().unwrap().len(), second.get("owners")), (16_384, None));
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn header_metric_status_and_console_agree_on_the_hits() {
    let cluster = Cluster::start(TransportKind::Grpc, 2, &format!("[groups.{GROUP}]")).await;
    let mut statuses = Vec::new();
    for owner in 0..2 {
        let key = cluster.key_owned_by(owner, "k").await;
        statuses.push(cluster[0].send(get_key(&key)).await.header("cache-status").contains("; hit"));
        wait_until("the put", async || cluster[0].send(put_key(&key, "v")).await.status == 204).await;
        statuses.push(cluster[0].send(get_key(&key)).await.header("cache-status").contains("; hit"));
    }
    assert_eq!(statuses, [false, true, false, true]);
    assert_eq!(cluster.metric("larder_cluster_hits_total").await, 2);
    let status = run_larder(&["status", "--node", &cluster[0].client_address.to_string()]).await;
    assert!(String::from_utf8_lossy(&status.stdout).contains(" 50.0%"), "{status:?}");
    wait_until("the history", async || {
        let (_, event) = next_event(&cluster[1], "").await;
        let steps = event["history"]["groups"][GROUP].as_array().into_iter().flatten();
        steps.map(|step| step[2].as_u64().unwrap()).sum::<u64>() == 2
    })
    .await;
}

#[tokio::test]
async fn totals_count_failed_gets_as_errors() {
    let sink = Sink::start().await;
    let node = Daemon::start(&format!("{FREE_PORTS}{}", sink.group("").replace("behind", "through"))).await;
    let errors = async || node.get_admin("/v1/overview").await.json()["totals"]["errors_per_second"].as_f64().unwrap();
    assert_eq!(node.send(get_key("missing")).await.status, 404);
    assert!(errors().await <= 0.0, "a missing key is not an error");
    sink.set_mode(SinkMode::Failing);
    wait_until("the error rate", async || {
        assert!(node.send(get_key("k")).await.status >= 500);
        errors().await > 0.0
    })
    .await;
}

#[tokio::test]
async fn many_viewers_share_one_round() {
    let node = Daemon::start_default().await;
    let viewers = futures_util::future::join_all((0..20).map(|_| node.get_admin("/v1/overview")));
    let start = tokio::time::Instant::now();
    assert!(viewers.await.iter().all(|response| response.status == 200));
    let (id, _) = next_event(&node, "").await;
    let rounds: u64 = id.split('-').nth(1).unwrap().parse().unwrap();
    assert!(rounds <= 1 + start.elapsed().as_secs(), "{rounds} rounds in {:?}", start.elapsed());
}

#[tokio::test]
async fn held_lock_is_listed_without_its_token() {
    let node = Daemon::start_default().await;
    crate::locks::services::wait_until_granting(&node).await;
    let grant = node.send(request(Method::POST, "/v1/locks/job%1B", &[], r#"{"ttl_ms":60000}"#)).await.json();
    let is_job = |lock: &Value| lock["name"] == r"job\x1b" && lock["fence"] == grant["fence"];
    let overview = wait_for_json(&node, "/v1/overview", |it| it["locks"].as_array().unwrap().iter().any(is_job)).await;
    assert!(!overview.to_string().contains(grant["token"].as_str().unwrap()), "{overview}");
}

#[tokio::test]
async fn paused_dead_and_silent_members_show_as_such() {
    let groups = format!("[groups.{GROUP}]");
    let mut cluster = Cluster::start(TransportKind::Grpc, 3, &groups).await;
    wait_for_json(&cluster[0], "/v1/overview", |overview| states(overview) == ["serving"; 3]).await;
    cluster[1].signal(Signal::STOP);
    cluster[2].kill();
    let is_noticed = |overview: &Value| {
        let has_own_report = overview["members"][0]["totals"].is_object();
        has_own_report && matches!(states(overview)[..], [_, "slow" | "unreachable", "unreachable"])
    };
    let overview = wait_for_json(&cluster[0], "/v1/overview", is_noticed).await;
    assert!(overview["members"][2]["totals"].is_null(), "{overview}");
    let inspected = cluster[0].get_admin(&format!("/v1/inspect?group={GROUP}&key=k")).await.json();
    assert_eq!(inspected["missing"], json!(["b", "c"]));
    cluster[1].signal(Signal::CONT);
    wait_for_json(&cluster[0], "/v1/overview", |overview| states(overview)[1] == "serving").await;

    // Like an older node, a peer over HTTP rejects the question.
    let cluster = Cluster::start(TransportKind::Http, 2, &groups).await;
    wait_for_json(&cluster[0], "/v1/overview", |overview| states(overview) == ["serving", "no report"]).await;
}

#[tokio::test]
async fn masked_keys_appear_nowhere_in_the_console() {
    let dir = tempfile::tempdir().unwrap();
    create_dead_letter(&dir.path().join("data"), "secret-order").await;
    let (data_dir, behind) = (dir.path().join("data"), behind_group(dir.path()));
    let config =
        format!("{FREE_PORTS}data_dir = {data_dir:?}\n[console]\nmask_keys = true\n[groups.{GROUP}]\n{behind}");
    let node = Daemon::start(&config).await;
    get_often(&node, b"secret-key").await;
    let overview = wait_for_json(&node, "/v1/overview", |it| it["groups"][0]["hot_keys"][0].is_object()).await;
    let hot = node.get_admin("/v1/hotkeys").await.json();
    assert!(overview["dead_letters"][0]["id"] == 1 && hot["is_masked"] == true, "{overview}");
    assert!(!format!("{overview}{hot}").contains("secret"), "{overview}{hot}");
}

#[tokio::test]
async fn console_needs_admin_and_shows_only_the_groups_of_the_token() {
    let node = Daemon::start(&config_with_tokens()).await;
    let get = async |token: &str, path: &str| {
        send_admin(&node, Method::GET, path, &[("authorization", &format!("Bearer {token}"))]).await
    };
    let inspect = format!("/v1/inspect?group={GROUP}&key=k");
    for path in ["/v1/overview", "/v1/overview/events", "/v1/hotkeys", &inspect] {
        assert_eq!((node.get_admin(path).await.status, get(READER, path).await.status), (401, 403), "{path}");
        let response = get(LIMITED, path).await;
        let reveals = ["private", "\"locks\"", "\"dead_letters\""].map(|word| response.text().contains(word));
        assert_eq!((response.status, reveals), (200, [false; 3]), "{response:?}");
    }
    for path in ["/v1/hotkeys?group=private", "/v1/inspect?group=private&key=k"] {
        assert_eq!(get(LIMITED, path).await.status, 403, "{path}");
    }
    let page = node.get_admin("/").await;
    assert!(page.status == 200 && page.header("content-security-policy").starts_with("default-src 'none'"));
}

#[tokio::test]
async fn another_sites_page_cannot_retry_a_dead_letter() {
    let node = Daemon::start_default().await;
    // The node has no dead letters, so 404 means that the request was let in.
    for (headers, status) in [
        (&[][..], 404),
        (&[("origin", "http://localhost")], 404),
        (&[("origin", "http://proxy.example"), ("content-type", "application/json")], 404),
        (&[("origin", "http://other.example")], 403),
        (&[("origin", "null")], 403),
        (&[("sec-fetch-site", "cross-site")], 403),
    ] {
        let response = send_admin(&node, Method::POST, "/v1/dead-letters/1/retry", headers).await;
        assert_eq!(response.status, status, "{headers:?}");
    }
}

#[tokio::test]
async fn demo_fits_80_columns_and_opens_the_console() {
    let dir = tempfile::tempdir().unwrap();
    let (browser, opened) = (dir.path().join("browser"), dir.path().join("opened"));
    fs::write(&browser, format!("#!/bin/sh\necho \"$1\" > {opened:?}\n")).unwrap();
    fs::set_permissions(&browser, fs::Permissions::from_mode(0o755)).unwrap();
    let mut demo = larder();
    demo.args(["demo", "--open", "--duration", "1100ms", "--keys", "100"]).env("BROWSER", browser);
    let output = output_of(demo).await;
    let text = str::from_utf8(&output.stdout).unwrap();
    assert!(output.status.success() && text.lines().all(|line| line.chars().count() <= 80), "{output:?}");
    let example = text.split_whitespace().last().unwrap();
    assert!(fs::exists(format!("{}/../../{example}/main.rs", env!("CARGO_MANIFEST_DIR"))).unwrap(), "{example}");
    let console = text.lines().find_map(|line| line.strip_prefix("console: ")).unwrap();
    wait_until("the browser", async || fs::read_to_string(&opened).is_ok_and(|url| url.trim() == console)).await;
}
