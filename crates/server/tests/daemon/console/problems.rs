//! Causes each problem, checks that the console reports it in time, fixes it, and checks that the report clears.

use futures_util::{FutureExt, future::join_all};
use http::{HeaderValue, StatusCode, header::SET_COOKIE};
use larder_testkit::{
    certificates::{Authority, YEAR},
    daemon::config_with_data,
    http::server::{serve, status},
    poll::poll_every,
    servers::{RedisServer, Server},
};
use tokio::net::TcpListener;

use super::*;

pub(super) const NAMED_WITHIN: Duration = Duration::from_secs(10);

const CHECK_INTERVAL: Duration = Duration::from_millis(200);

async fn problems(node: &Daemon) -> Vec<Value> {
    node.get_admin("/v1/overview").await.json()["problems"].as_array().unwrap().clone()
}

/// Returns the problem of this kind, once `node` lists it.
pub(crate) async fn named(node: &Daemon, kind: &str) -> Value {
    first_listed(node, kind, |problem| problem["kind"] == kind).await
}

/// Waits for a problem that replaces an earlier one of its kind, which stays listed until the node's next check.
pub(crate) async fn wait_for_detail(node: &Daemon, kind: &str, text: &str) {
    let has_text = |problem: &Value| problem["detail"].as_str().is_some_and(|detail| detail.contains(text));
    first_listed(node, text, |problem| problem["kind"] == kind && has_text(problem)).await;
}

async fn first_listed(node: &Daemon, what: &str, is_wanted: impl Fn(&Value) -> bool) -> Value {
    let mut found = None;
    poll_every(CHECK_INTERVAL, NAMED_WITHIN, what, async || {
        found = problems(node).await.into_iter().find(&is_wanted);
        found.is_some()
    })
    .await;
    found.unwrap()
}

pub(crate) async fn all_gone(node: &Daemon, what: &str) {
    poll_every(CHECK_INTERVAL, PATIENCE / 2, what, async || problems(node).await.is_empty()).await;
}

#[track_caller]
pub(crate) fn assert_says(problem: &Value, field: &str, text: &str) {
    assert!(problem[field].as_str().unwrap().contains(text), "{problem}");
}

/// The cases mostly wait, so they run together.
#[tokio::test]
#[ignore = "needs redis, an idle machine"]
async fn each_problem_is_named_within_ten_seconds_and_gone_once_fixed() {
    let cases = [
        failing_origin().boxed_local(),
        dead_change_feed().boxed_local(),
        stalled_flush_and_dead_letter().boxed_local(),
        undelivered_invalidations().boxed_local(),
        two_lost_members().boxed_local(),
        lost_member_of_an_idle_http_cluster().boxed_local(),
        failed_reload_and_old_certificate().boxed_local(),
    ];
    join_all(cases).await;
}

async fn failing_origin() {
    let sink = Sink::start().await;
    let cluster = Cluster::start(TransportKind::Grpc, 2, &sink.group("").replace("behind", "through")).await;
    let key = cluster.key_owned_by(1, "k").await;
    sink.set_mode(SinkMode::Failing);
    poll_every(CHECK_INTERVAL, NAMED_WITHIN, "failed gets and writes", async || {
        assert!(cluster[0].send(get_key(&key)).await.status >= 500);
        assert!(cluster[0].send(put_key(&key, "v")).await.status >= 500);
        let at_caller = problems(&cluster[1]).await.into_iter().filter(|problem| problem["nodes"] == json!(["a"]));
        at_caller.map(|problem| problem["kind"].clone()).eq(["gets", "writes"])
    })
    .await;
    let origin = named(&cluster[0], "origin").await;
    assert_eq!([&origin["group"], &origin["nodes"]], [&json!(GROUP), &json!(["b"])]);
    assert_says(&origin, "detail", "503");
    assert_eq!(cluster.metric(r#"larder_problems{kind="origin"}"#).await, 1);
    assert_eq!(cluster.metric("larder_failed_requests_total").await, 2 * cluster.metric("larder_gets_total").await);
    let (client, admin) = (cluster[0].client_address.to_string(), cluster[0].admin_address.to_string());
    for command in [["status", "--node", &client], ["top", "--admin", &admin]] {
        let output = run_larder(&command).await;
        assert!(output.stdout.starts_with(b"! The origin of g has failed"), "{output:?}");
    }

    sink.set_mode(SinkMode::Healthy);
    wait_until("a load", async || cluster[0].send(get_key(&key)).await.status == 404).await;
    all_gone(&cluster[0], "the origin's recovery").await;
}

async fn dead_change_feed() {
    let mut redis = RedisServer::start();
    let origin = format!("[groups.g.origin]\nkind = 'redis'\nurl = '{}'\nlisten = true", redis.url());
    let node = Daemon::start(&format!("{FREE_PORTS}{origin}")).await;
    redis.kill();
    assert_eq!(named(&node, "change_feed").await["group"], GROUP);
    redis.restart();
    all_gone(&node, "the feed's return").await;
}

async fn stalled_flush_and_dead_letter() {
    let (sink, dir) = (Sink::start().await, tempfile::tempdir().unwrap());
    let node =
        Daemon::start(&config_with_data(dir.path(), &sink.group("write_delay = '0s'\nhard_timeout = '1m'"))).await;
    sink.set_mode(SinkMode::Hanging);
    assert_eq!(node.send(put_key("poison", "v")).await.status, 204);
    assert_says(&named(&node, "flush").await, "summary", "1 pending write");
    sink.set_mode(SinkMode::Healthy);
    assert_says(&named(&node, "dead_letters").await, "summary", "g has 1 dead letter");
    let retried = run_larder(&["dead-letters", "retry", "--all", "--admin", &node.admin_address.to_string()]).await;
    assert!(retried.status.success() && retried.stdout.starts_with(b"retried 1,"), "{retried:?}");
    wait_until("the second refusal", async || node.get_admin("/v1/dead-letters/2").await.status == 200).await;
    assert_eq!(send_admin(&node, Method::DELETE, "/v1/dead-letters/2", &[]).await.status, 204);
    all_gone(&node, "the dead letter's end").await;
}

async fn two_lost_members() {
    let (sink, dir) = (Sink::start().await, tempfile::tempdir().unwrap());
    let mut cluster = Cluster::with_data(TransportKind::Grpc, 3, &sink.group(""), dir.path()).await;
    for owner in 0..3 {
        let key = cluster.key_owned_by(owner, "k").await;
        wait_until("the first recovery", async || cluster[0].send(get_key(&key)).await.status == 404).await;
    }
    let others_slots = 16_384 - cluster[0].metric("larder_owned_slots").await;
    cluster[1].kill();
    assert_eq!(named(&cluster[0], "member").await["member"], "b");
    cluster[2].kill();
    cluster.set_member_list(0, "a");
    assert_eq!(cluster[0].post_admin("/v1/reload").await.status, 200);
    assert_says(&named(&cluster[0], "recovery").await, "detail", "b, c");
    assert!(cluster[0].stderr().contains("a member left member=c"));
    assert!(cluster[0].stderr().contains("the configuration was reloaded"));
    // The slots of the two members arrive at different times.
    let has_all_slots = async || cluster[0].metric("larder_write_behind_waiting_slots").await >= others_slots;
    wait_until("the claims", has_all_slots).await;
    assert_eq!(cluster[0].post_admin("/v1/takeover").await.status, 200);
    all_gone(&cluster[0], "the takeover").await;
}

async fn undelivered_invalidations() {
    let mut cluster = Cluster::start(TransportKind::Grpc, 2, "[groups.g]").await;
    let body = json!({ "tags": ["t"], "keys": [cluster.key_owned_by(1, "k").await] }).to_string();
    cluster[1].kill();
    assert_eq!(cluster[0].send(request(Method::POST, "/v1/groups/g/invalidate", &[], body)).await.status, 504);
    // The 504 comes at once, but an invalidation is no problem before it has been pending for this long.
    let pending_time = Duration::from_secs(10);
    let is_listed = async || problems(&cluster[0]).await.iter().any(|problem| problem["kind"] == "invalidations");
    poll_every(CHECK_INTERVAL, pending_time + NAMED_WITHIN, "invalidations", is_listed).await;
    assert_eq!(named(&cluster[0], "invalidations").await["group"], GROUP);
    assert_eq!(cluster[0].metric("larder_invalidations_pending").await, 2);
    cluster.restart(1).await;
    all_gone(&cluster[0], "the delivery").await;
}

async fn lost_member_of_an_idle_http_cluster() {
    let mut cluster = Cluster::start(TransportKind::Http, 2, "").await;
    cluster[1].kill();
    assert_eq!(named(&cluster[0], "member").await["member"], "b");
    cluster.restart(1).await;
    all_gone(&cluster[0], "the member's return").await;
}

async fn failed_reload_and_old_certificate() {
    let authority = Authority::new();
    let ([cert, key], ca) = (authority.issue("a", &["127.0.0.1"], 3_600), authority.ca());
    let config = format!("{FREE_PORTS}[security]\ninsecure = true\ncert = {cert:?}\nkey = {key:?}\nca = {ca:?}\n");
    let node = Daemon::start(&config).await;
    assert_says(&named(&node, "certificate").await, "detail", "expires in 1h");
    node.rewrite_config(&format!("{config}[groups.g]\nttl = 'soon'"));
    node.signal(Signal::HUP);
    assert_says(&named(&node, "reload").await, "detail", "groups.g.ttl");
    node.rewrite_config(&config);
    authority.issue("a", &["127.0.0.1"], YEAR);
    node.signal(Signal::HUP);
    all_gone(&node, "the renewal and the reload").await;
}

#[tokio::test]
async fn failed_load_is_reported_with_its_key_unless_keys_are_masked() {
    let origin = larder_testkit::http::origin::Origin::start().await;
    for is_masked in [false, true] {
        let group = format!("[groups.{GROUP}.origin]\nkind = 'http'\nurl = '{}{{key}}'\n", origin.url());
        let node = Daemon::start(&format!("{FREE_PORTS}[console]\nmask_keys = {is_masked}\n{group}")).await;
        assert_eq!(node.send(get_key("broken")).await.status, 502);
        let problem = named(&node, "origin").await;
        wait_until("the log line", async || node.stderr().contains("a load failed")).await;
        for report in [problem.to_string(), node.stderr()] {
            assert_eq!(report.contains("broken"), !is_masked, "{report}");
        }
    }
}

#[tokio::test]
async fn token_sees_the_problems_of_its_groups_and_only_an_admin_their_errors() {
    let origin = larder_testkit::http::origin::Origin::start().await;
    let origins =
        [GROUP, "private"].map(|it| format!("[groups.{it}.origin]\nkind = 'http'\nurl = '{}{{key}}'\n", origin.url()));
    let node = Daemon::start(&(config_with_tokens() + &origins.concat())).await;
    let get = async |token: &str, path: &str| {
        node.send(request(Method::GET, path, &[("authorization", &format!("Bearer {token}"))], "")).await
    };
    for group in [GROUP, "private"] {
        assert_eq!(get(READER, &format!("/v1/groups/{group}/keys/broken")).await.status, 502);
    }
    let failing_origins = async |token| {
        let cluster = get(token, "/v1/cluster?problems=true").await.json();
        let origins = cluster["problems"].as_array().unwrap().iter().filter(|problem| problem["kind"] == "origin");
        origins.map(|problem| json!([problem["group"], problem["detail"].is_string()])).collect::<Value>()
    };
    wait_until("both origins", async || failing_origins(READER).await == json!([[GROUP, false], ["private", false]]))
        .await;
    assert_eq!(failing_origins(LIMITED).await, json!([[GROUP, true]]));
}

/// Puts 2 MiB into a group.
pub(crate) async fn fill(node: &Daemon, group: &str) {
    for key in 0..128 {
        let put = request(Method::PUT, &format!("/v1/groups/{group}/keys/{key}"), &[], vec![0; 16 << 10]);
        assert_eq!(node.send(put).await.status, 204);
    }
}

#[tokio::test]
async fn evictions_are_a_problem_only_in_groups_that_should_keep_their_values() {
    let config = format!(
        "{FREE_PORTS}[groups.cache]\ncapacity = '512KiB'\n\
         [groups.copied]\ncapacity = '512KiB'\ncopies = 2\n\
         [proxy]\nlisten = '127.0.0.1:0'\nupstream = 'http://127.0.0.1:1'\n\
         [groups.pages]\ncapacity = '512KiB'\ncopies = 2\n\
         [groups.rejecting]\nwhen_full = 'reject'\n"
    );
    let node = Daemon::start(&config).await;
    for group in ["cache", "pages", "copied", "rejecting"] {
        fill(&node, group).await;
    }
    node.rewrite_config(&format!("{config}capacity = '512KiB'"));
    assert_eq!(node.post_admin("/v1/reload").await.status, 200);

    wait_until("both problems", async || {
        let evictions = problems(&node).await.into_iter().filter(|problem| problem["kind"] == "evictions");
        evictions.map(|problem| problem["group"].clone()).eq(["copied", "rejecting"])
    })
    .await;
    let problem = named(&node, "evictions").await;
    assert_says(&problem, "summary", "copied has evicted");
    assert_says(&problem, "action", "`capacity`");
    wait_until("the log line", async || node.stderr().contains("group=copied evicted=")).await;
    assert_eq!(node.get_admin("/metrics").await.sample(r#"larder_proxy_info{group="pages"}"#), 1);
}

#[tokio::test]
async fn rejected_writes_are_a_problem_that_says_that_the_group_is_full() {
    let group = "[groups.g]\ncapacity = '512KiB'\nwhen_full = 'reject'\n";
    let cluster = Cluster::start(TransportKind::Grpc, 2, group).await;
    let mut count = 0;
    // Only the other node is full, so the error has to cross the link.
    let mut put_another = async || {
        count += 1;
        let key = cluster.key_owned_by(1, &format!("k{count}-")).await;
        cluster[0].send(put_key(key, vec![0; 32 << 10])).await
    };
    wait_until("a full group", async || put_another().await.status != 204).await;

    let mut found = None;
    poll_every(CHECK_INTERVAL, PATIENCE, "the problem", async || {
        assert_eq!(put_another().await.problem(), (503, "overloaded".to_owned()));
        found = problems(&cluster[1]).await.into_iter().find(|problem| problem["kind"] == "writes");
        found.is_some()
    })
    .await;
    let problem = found.unwrap();
    assert_says(&problem, "summary", "The group g is full");
    assert_says(&problem, "action", "`capacity`");
}

#[tokio::test]
async fn cookie_that_prevents_caching_is_named_unless_it_is_ignored() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/{{key}}", listener.local_addr().unwrap());
    tokio::spawn(serve(listener, async |_| {
        let mut response = status(StatusCode::OK);
        response.headers_mut().insert(SET_COOKIE, HeaderValue::from_static("route=hunter2"));
        response
    }));
    let node = Daemon::start(&format!(
        "{FREE_PORTS}[groups.a]\norigin = {{ kind = 'http', url = '{url}', ignore_cookies = ['rout*'] }}\n\
         [groups.b]\norigin = {{ kind = 'http', url = '{url}' }}\n"
    ))
    .await;
    for group in ["a", "b"] {
        let response = node.send(request(Method::GET, &format!("/v1/groups/{group}/keys/k"), &[], "")).await;
        assert_eq!(response.status, 200);
    }
    let problem = named(&node, "cookies").await;
    assert_eq!([&problem["group"], &problem["detail"]], ["b", "the latest has set \"route\""]);
    assert_says(&problem, "action", "`ignore_cookies`");
    assert_eq!(node.metric(r#"larder_problems{kind="cookies"}"#).await, 1);
}

#[tokio::test]
async fn rejecting_group_is_logged_and_stays_a_problem_until_it_has_room() {
    let config = |capacity| {
        format!(
            "{FREE_PORTS}name = 'a'\n[groups.a]\nwhen_full = 'reject'\ncapacity = '512KiB'\n\
             [groups.b]\nwhen_full = 'reject'\ncapacity = '{capacity}'\n"
        )
    };
    let node = Daemon::start(&config("512KiB")).await;
    for group in ["a", "b"] {
        for key in 0..40 {
            node.send(request(Method::PUT, &format!("/v1/groups/{group}/keys/{key}"), &[], vec![0; 16 << 10])).await;
        }
    }
    let full_groups = async || Vec::from_iter(problems(&node).await.iter().map(|problem| problem["group"].clone()));
    wait_until("both problems", async || full_groups().await == ["a", "b"]).await;
    wait_until("the log line", async || node.stderr().contains("group=a rejected=")).await;

    // The rejections of `a` are older, so time alone would end its problem first.
    node.rewrite_config(&config("4MiB"));
    assert_eq!(node.post_admin("/v1/reload").await.status, 200);
    wait_until("one problem", async || full_groups().await == ["a"]).await;
}

#[tokio::test]
async fn certificates_of_the_proxy_and_for_an_origin_are_named_until_usable_ones_replace_them() {
    const EXPIRY: &str = "larder_certificate_expiry_seconds";
    let authority = Authority::new();
    let [cert, key] = authority.issue("site", &["127.0.0.1"], 3_600);
    let [client_cert, client_key] = authority.issue("client", &["larder"], 7_200);
    let node = Daemon::start(&format!(
        "{FREE_PORTS}[proxy]\nlisten = '127.0.0.1:0'\nupstream = 'http://127.0.0.1:1'\ncert = {cert:?}\nkey = {key:?}\n\
         [groups.g.origin]\nkind = 'http'\nurl = 'https://127.0.0.1:1/{{key}}'\nca_file = {:?}\n\
         cert_file = {client_cert:?}\nkey_file = {client_key:?}",
        authority.ca()
    ))
    .await;
    wait_for_detail(&node, "certificate", "proxy.cert: the certificate or its CA expires in").await;
    wait_for_detail(&node, "certificate", "origin.cert_file: the certificate or its CA expires in").await;
    assert!((1..=3_600).contains(&node.metric(EXPIRY).await));
    for file in ["site.pem", "client.pem"] {
        wait_until("the warning", async || node.stderr().contains(&format!("{file} or its CA expires soon"))).await;
    }

    // The node goes on presenting its old certificate to the origin, because the new one lacks its key.
    let [without_key, _] = authority.issue("other", &["larder"], YEAR);
    std::fs::copy(without_key, &client_cert).unwrap();
    authority.issue("site", &["127.0.0.1"], YEAR);
    wait_until("the proxy's renewal", async || node.metric(EXPIRY).await > 3_600).await;
    assert!(node.metric(EXPIRY).await <= 7_200);
    authority.issue("client", &["larder"], YEAR);
    all_gone(&node, "the renewals").await;
}
