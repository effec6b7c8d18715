//! Token permissions that `real_clients.rs` doesn't cover, and replacing tokens while a node runs.

use larder_testkit::http::client::{get_key, put_key, send_request};
use tokio::time::Instant;

use super::*;

fn config(tokens: &str) -> String {
    format!("[node]\n{FREE_PORTS}[groups.g]\n[groups.private]\n{}{tokens}", token("all", "may = ['lock', 'admin']"))
}

#[tokio::test]
async fn limited_token_reaches_no_other_group_by_any_route() {
    let limited = token("limited", "may = ['read', 'write', 'lock', 'admin']\ngroups = ['g']");
    let node = Client::PLAIN.start(&config(&(limited + &token("read", "may = ['read']")))).await;
    let send = async |token: &str, address, line: &str, headers: &[(&str, &str)]| {
        let (method, path) = line.split_once(' ').unwrap();
        let body = if path.starts_with("/v1/locks") { "{}" } else { r#"{"keys":["k"]}"# };
        send_request(address, as_token(token, request(method.parse().unwrap(), path, headers, body))).await.unwrap()
    };
    for line in [
        "GET /v1/groups/private/keys/k",
        "HEAD /v1/groups/%70rivate/keys/k",
        "GET /v1/groups/missing/keys/k",
        "PUT /v1/groups/private/keys/k",
        "DELETE /v1/groups/private/keys/k",
        "POST /v1/groups/private/get-many",
        "POST /v1/groups/private/invalidate",
        "POST /v1/groups/private/sync",
        "GET /v1/cluster/owner/private/k",
        "GET /_groupcache/private%2Fg/k",
        "POST /v1/locks/%00load%00private%00k",
    ] {
        assert_eq!(send("limited", node.client_address, line, &[]).await.status, 403, "{line}");
    }
    assert_eq!(
        send("limited", node.admin_address, "GET /v1/dead-letters", &[]).await.problem(),
        (403, "forbidden".into())
    );
    let ticket = send("read", node.client_address, "GET /v1/groups/g/keys/k", &[("larder-fill", "1000")]).await;
    assert_eq!(ticket.status, 403, "a ticket would make other callers wait");
    for (token, status) in [("limited", 204), ("all", 403)] {
        assert_eq!(send(token, node.client_address, "POST /v1/sync", &[]).await.status, status, "{token}");
    }

    let groups = send("limited", node.client_address, "GET /v1/groups", &[]).await.json();
    assert_eq!(groups["groups"].as_array().unwrap().iter().map(|it| &it["name"]).collect::<Vec<_>>(), ["g"]);
    assert_eq!(send("all", node.client_address, "POST /v1/locks/%00load%00private%00k", &[]).await.status, 200);
    assert_eq!(send("limited", node.client_address, "POST /v1/locks/job", &[]).await.status, 200);
    let locks = send("limited", node.client_address, "GET /v1/locks", &[]).await.json();
    assert_eq!(locks["locks"].as_array().unwrap().iter().map(|it| &it["name"]).collect::<Vec<_>>(), ["job"]);

    // Without a certificate nothing proves a node, so a standalone node accepts no caller as one.
    let peer = node.peer_address.unwrap().to_string();
    let bench =
        larder_testkit::daemon::larder().args(["bench", "--group", "private", "--peer", &peer]).output().unwrap();
    assert!(String::from_utf8_lossy(&bench.stderr).contains("only nodes may send this request"), "{bench:?}");
}

#[tokio::test]
async fn reload_replaces_tokens_on_open_connections_but_never_removes_the_last() {
    let node = Client::PLAIN.start(&config(&token("old", "may = ['write']"))).await;
    let mut connection = Connection::open(node.client_address).await.unwrap();
    let mut put = async |token| connection.send(as_token(token, put_key("k", "v"))).await.unwrap();
    assert_eq!((put("old").await.status, put("new").await.status), (204, 401));
    assert_eq!(node.get_admin("/metrics").await.header("www-authenticate"), "Bearer");

    let opened =
        config(&token("new", "may = ['write']")).replace("[groups.g]", "[security]\nopen_metrics = true\n[groups.g]");
    let report = Client::PLAIN.reload(&node, &opened).await;
    assert_eq!(report["changed"], serde_json::json!(["security.open_metrics", "security.tokens"]));
    assert_eq!((put("old").await.problem(), put("new").await.status), ((401, "unauthenticated".into()), 204));
    assert_eq!(node.get_admin("/metrics").await.sample("larder_token_requests_total{token=\"new\"}"), 1);

    let report = Client::PLAIN.reload(&node, &format!("[node]\n{FREE_PORTS}[groups.g]\n[groups.private]")).await;
    assert_eq!(report["needs_restart"], serde_json::json!(["security.tokens"]));
    assert_eq!(node.send(get_key("k")).await.status, 401);
}

#[tokio::test]
async fn unknown_tokens_are_answered_ever_more_slowly() {
    let node = Client::PLAIN.start(&config("")).await;
    for guess in 1..=5 {
        let began = Instant::now();
        assert_eq!(node.send(as_token(&guess.to_string(), get_key("k"))).await.status, 401);
        assert!(began.elapsed() >= Duration::from_millis(50) * guess);
    }
}

#[tokio::test]
async fn page_of_another_site_cannot_change_a_node_without_tokens() {
    let node = Daemon::start_default().await;
    let drain = request(Method::POST, "/v1/drain", &[("sec-fetch-site", "cross-site")], "");
    assert_eq!(send_request(node.admin_address, drain).await.unwrap().status, 403);
    let invalidate = async |media_type| {
        let headers = [("sec-fetch-site", "cross-site"), ("content-type", media_type)];
        node.send(request(Method::POST, "/v1/groups/default/invalidate", &headers, r#"{"all":true}"#)).await.status
    };
    assert_eq!((invalidate("text/plain").await, invalidate("application/json").await), (403, 204));
    assert_eq!(node.readiness_status().await, 200);
}
