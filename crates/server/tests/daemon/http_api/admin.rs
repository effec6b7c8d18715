//! Tests of the admin API.

use std::{
    io::Write,
    process::{Command, Stdio},
    sync::Mutex,
};

use larder::{
    Node,
    cluster::Static,
    setup::{Member, SystemClock},
};
use larder_core::{Clock, GroupConfig, group::Consistency};
use larder_server::{
    commands::Failure,
    config::Settings,
    http::{Api, ApiConfig, HttpLimits, Operations},
};
use larder_testkit::daemon::FREE_PORTS;
use tokio::sync::watch;

use crate::{
    http_api::{
        api::TestNode,
        client::{RawResponse, Server},
    },
    support::in_process::daemon_from,
};

/// Serves the admin API of `api`, which is not reloaded.
async fn serve_admin(api: &Api, draining: &watch::Sender<bool>) -> Server {
    let reload = daemon_from(FREE_PORTS).await.reload();
    let operations = Operations { draining: draining.clone(), reload, journal: None };
    Server::with_handler(api.admin(operations), HttpLimits::default())
}

async fn post(admin: &Server, path: &str) -> RawResponse {
    admin.connect().round_trip(format!("POST {path} HTTP/1.1\r\nHost: h\r\nContent-Length: 0\r\n\r\n")).await
}

#[tokio::test(start_paused = true)]
async fn a_serving_member_is_healthy_and_ready_until_it_drains() {
    let daemon = TestNode::start().await;
    let admin = serve_admin(&daemon.api, &daemon.draining).await;
    for path in ["/healthz", "/readyz"] {
        assert_eq!(admin.get(path).await.status, 200, "{path}");
    }
    assert_eq!(post(&admin, "/v1/drain").await.status, 202);
    assert!(*daemon.draining.borrow());
    assert_eq!(admin.get("/healthz").await.status, 200);
    let draining = admin.get("/readyz").await;
    assert_eq!((draining.status, &*draining.problem()), (503, "draining"));
    assert_eq!(admin.get("/v1/groups").await.problem(), "unknown-path");
}

#[tokio::test(start_paused = true)]
async fn node_missing_from_the_member_list_is_not_ready() {
    let others = Static::new([Member::new("b", "127.0.0.1:1")]).unwrap();
    let node = Node::builder().name("a").membership(others).start().await.unwrap();
    let (draining, watched) = watch::channel(false);
    let api = Api::new(ApiConfig {
        node: node.core().clone(),
        locks: node.locks().clone(),
        max_ages: Default::default(),
        draining: watched,
    });
    let admin = serve_admin(&api, &draining).await;
    assert_eq!(admin.get("/healthz").await.status, 200);
    assert_eq!(admin.get("/readyz").await.status, 503);
}

#[tokio::test]
async fn reload_reports_each_changed_key_and_rejects_invalid_files() {
    let edited = format!("{FREE_PORTS}zone = 'b'\n[groups.default]\nttl = '5m'");
    let texts = Mutex::new(vec![edited, format!("{FREE_PORTS}[groups.x]"), "node.zone = 1".to_owned()]);
    let daemon = daemon_from(FREE_PORTS).await.reloading_from(move || {
        let text = texts.lock().unwrap().remove(0);
        Settings::parse(&text, &[]).map_err(|errors| Failure::invalid_config(None, &errors))
    });
    let node = TestNode::start().await;
    let operations = Operations { draining: node.draining.clone(), reload: daemon.reload(), journal: None };
    let admin = Server::with_handler(node.api.admin(operations), HttpLimits::default());
    let first = post(&admin, "/v1/reload").await;
    assert_eq!((first.status, first.header("content-type")), (200, "application/json"));
    assert_eq!(first.text(), r#"{"changed":["groups.default.ttl"],"needs_restart":["node.zone"]}"#);
    // The ttl keeps its reloaded value. An added or removed group is reported as a whole.
    let second = post(&admin, "/v1/reload").await;
    assert_eq!(second.text(), r#"{"changed":[],"needs_restart":["groups.default","groups.x"]}"#);
    let third = post(&admin, "/v1/reload").await;
    assert_eq!((third.status, &*third.problem()), (400, "bad-configuration"));
    assert!(third.text().contains("line 1: node.zone: expected a word"), "{}", third.text());
}

/// Parses metrics text into pairs of labelled name and value.
fn samples(text: &str) -> Vec<(&str, f64)> {
    let samples = text.lines().filter(|line| !line.starts_with('#'));
    samples.map(|line| line.rsplit_once(' ').unwrap()).map(|(name, value)| (name, value.parse().unwrap())).collect()
}

#[tokio::test(start_paused = true)]
async fn metrics_reflect_the_requests_served() {
    let daemon = TestNode::start().await;
    for path in ["/v1/groups/users/keys/1", "/v1/groups/users/keys/1", "/v1/groups/users/keys/broken"] {
        daemon.get(path).await;
    }
    daemon.request("PUT", "/v1/groups/plain/keys/k", "", "x").await;
    daemon.request("DELETE", "/v1/groups/plain/keys/k", "", "").await;
    let admin = serve_admin(&daemon.api, &daemon.draining).await;
    let response = admin.get("/metrics").await;
    assert!(response.header("content-type").starts_with("application/openmetrics-text; version=1.0.0"));
    assert!(response.text().ends_with("# EOF\n"));
    let samples = samples(response.text());
    let sample = |name: &str| {
        let found: Vec<_> = samples.iter().filter(|sample| sample.0 == name).collect();
        assert_eq!(found.len(), 1, "{name} appears {} times in {}", found.len(), response.text());
        found[0].1
    };
    for (name, expected) in [
        (r#"larder_gets_total{group="users"}"#, 3.0),
        (r#"larder_hits_total{group="users",tier="main"}"#, 1.0),
        (r#"larder_hits_total{group="users",tier="hot"}"#, 0.0),
        (r#"larder_misses_total{group="users"}"#, 2.0),
        (r#"larder_loads_total{group="users",source="origin"}"#, 1.0),
        (r#"larder_load_errors_total{group="users",kind="origin"}"#, 1.0),
        (r#"larder_origin_requests_total{group="users",op="load",result="ok"}"#, 1.0),
        (r#"larder_origin_requests_total{group="users",op="load",result="error"}"#, 1.0),
        (r#"larder_writes_total{group="plain",mode="none",result="ok"}"#, 2.0),
        (r#"larder_invalidations_total{group="plain"}"#, 1.0),
        (r#"larder_evictions_total{group="plain",tier="main",reason="invalidated"}"#, 1.0),
        (r#"larder_cache_items{group="users",tier="main"}"#, 1.0),
        (r#"larder_members{state="serving"}"#, 1.0),
        ("larder_owned_slots", 16_384.0),
        ("larder_view_changes_total", 0.0),
        (r#"larder_get_duration_seconds_count{group="users",outcome="hit"}"#, 1.0),
        (r#"larder_get_duration_seconds_count{group="users",outcome="miss"}"#, 1.0),
        (r#"larder_get_duration_seconds_count{group="users",outcome="error"}"#, 1.0),
        (r#"larder_get_duration_seconds_bucket{le="+Inf",group="users",outcome="hit"}"#, 1.0),
        (r#"larder_get_duration_seconds_bucket{le="10.0",group="users",outcome="hit"}"#, 1.0),
        (r#"larder_origin_duration_seconds_count{group="users",op="load"}"#, 2.0),
    ] {
        assert_eq!(sample(name), expected, "{name}");
    }
    assert!(sample(r#"larder_cache_bytes{group="users",tier="main"}"#) > 0.0);
    assert!(response.text().contains(concat!("larder_build_info{version=\"", env!("CARGO_PKG_VERSION"), "\",commit=")));
}

/// Gets `/metrics` with the given `Accept` header.
async fn metrics(admin: &Server, accept: &str) -> RawResponse {
    admin.connect().round_trip(format!("GET /metrics HTTP/1.1\r\nHost: h\r\nAccept: {accept}\r\n\r\n")).await
}

#[tokio::test(start_paused = true)]
async fn metrics_format_follows_the_accept_header() {
    let daemon = TestNode::start().await;
    daemon.get("/v1/groups/users/keys/1").await;
    let admin = serve_admin(&daemon.api, &daemon.draining).await;
    for accept in ["*/*", "text/html,*/*;q=0.8", PROMETHEUS_ACCEPTS] {
        let response = metrics(&admin, accept).await;
        assert!(response.header("content-type").starts_with("application/openmetrics-text; version=1.0.0"), "{accept}");
    }
    for accept in
        ["text/plain", "text/plain;version=0.0.4;q=0.5,*/*;q=0.1", "application/openmetrics-text;q=0.1, text/*"]
    {
        let response = metrics(&admin, accept).await;
        assert_eq!(response.header("content-type"), "text/plain; version=0.0.4; charset=utf-8", "{accept}");
        assert_eq!(response.header("vary"), "accept, accept-encoding");
        // In this format, the `TYPE` line also has the `_total` suffix.
        assert!(response.text().contains("# TYPE larder_gets_total counter\nlarder_gets_total{group=\"plain\"} 0\n"));
        assert!(response.text().contains("\n# TYPE larder_get_duration_seconds histogram\n"));
        assert!(!response.text().contains("# EOF"));
        assert!(samples(response.text()).contains(&(r#"larder_gets_total{group="users"}"#, 1.0)));
    }
}

/// The `Accept` header of Prometheus 2.42.
const PROMETHEUS_ACCEPTS: &str = "application/openmetrics-text;version=1.0.0,application/openmetrics-text;version=0.0.1;q=0.75,text/plain;version=0.0.4;q=0.5,*/*;q=0.1";

/// promtool is Prometheus's metrics linter. It reads the older text format.
#[tokio::test]
#[ignore = "needs promtool"]
async fn promtool_finds_nothing_wrong_with_the_metrics() {
    let daemon = TestNode::start().await;
    daemon.get("/v1/groups/users/keys/1").await;
    let admin = serve_admin(&daemon.api, &daemon.draining).await;
    let text = metrics(&admin, "text/plain").await;
    let mut promtool = Command::new("promtool")
        .args(["check", "metrics"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("install Debian's prometheus");
    promtool.stdin.take().unwrap().write_all(&text.body).unwrap();
    let output = promtool.wait_with_output().unwrap();
    let messages = String::from_utf8_lossy(&output.stderr).into_owned() + &String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{}: {messages}", output.status);
}

/// The metrics must have the standard Prometheus names, so that generic dashboards work.
#[tokio::test(start_paused = true)]
async fn process_metrics_are_exported() {
    let daemon = TestNode::start().await;
    let admin = serve_admin(&daemon.api, &daemon.draining).await;
    let response = metrics(&admin, "text/plain").await;
    let samples = samples(response.text());
    let sample = |name: &str| samples.iter().find(|sample| sample.0 == name).unwrap_or_else(|| panic!("no {name}")).1;
    assert!(sample("process_cpu_seconds_total") > 0.0);
    let (open, max) = (sample("process_open_fds"), sample("process_max_fds"));
    assert!(open > 2.0 && open <= max, "{open} of {max}");
    let (resident, virtual_size) = (sample("process_resident_memory_bytes"), sample("process_virtual_memory_bytes"));
    assert!(resident > 1e6 && resident <= virtual_size, "{resident} of {virtual_size}");
    let now = SystemClock.wall_ms() as f64 / 1_000.0;
    let age = now - sample("process_start_time_seconds");
    // The kernel reports its boot time in whole seconds.
    assert!((-2.0..3_600.0).contains(&age), "it started {age} seconds ago");
}

/// A node is ready only if it can serve every group.
#[tokio::test(start_paused = true)]
async fn node_with_a_strong_group_is_not_ready_without_a_proof() {
    let daemon = TestNode::start().await;
    let config = GroupConfig { consistency: Consistency::Strong, ..GroupConfig::default() };
    daemon.node.core().open_group("strong", config, None).unwrap();
    let admin = serve_admin(&daemon.api, &daemon.draining).await;
    let ready = admin.get("/readyz").await;
    assert_eq!((ready.status, &*ready.problem()), (503, "no-authority"));
}
