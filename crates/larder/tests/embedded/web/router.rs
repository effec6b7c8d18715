//! `Node::router` and `Node::metrics_text`.

use std::time::Duration;

use axum::{Router, response::IntoResponse, routing::get};
use larder::{CacheLayer, Error, ErrorKind, Node, http_api::ProblemKind};

use crate::web::server::{Server, two_nodes};

#[tokio::test]
async fn keys_arrive_unchanged_and_are_served_by_both_nodes() {
    let [(a, _), (b, pages)] = two_nodes().await;
    let (first, second) = (Server::start(a.insecure_router()).await, Server::start(b.insecure_router()).await);
    for (path, key) in [("k", &b"k"[..]), ("/", b"/"), ("a//b/../c/", b"a//b/../c/"), ("%ff%252F{x}", b"\xff%2F{x}")] {
        let put = first.send_body(&format!("PUT /v1/groups/pages/keys/{path}"), path).await;
        assert_eq!(put.status, 204, "{put:?}");
        assert_eq!(pages.get(key).await.unwrap().as_deref(), Some(path.as_bytes()));
        let got = second.send(&format!("GET /v1/groups/pages/keys/{path}")).await;
        assert_eq!((&*got.body, got.header("etag")), (path, put.header("etag")));
    }
}

#[tokio::test]
async fn every_client_path_is_served_beside_the_programs_routes_and_fallback() {
    let node = Node::builder().first_start().start().await.unwrap();
    let mine = get(async || "mine");
    let app = Router::new().route("/v1/groups/{id}/members", mine.clone()).route("/problems/{id}", mine.clone());
    let server =
        Server::start(app.route("/v1/users", mine).fallback(async || "fallback").merge(node.insecure_router())).await;
    // The group is newer than the router.
    node.plain_group("late").open().unwrap();

    for path in ["/v1/users", "/v1/groups/7/members", "/problems/7"] {
        assert_eq!(server.send(&format!("GET {path}")).await.body, "mine", "{path}");
    }
    for request in ["GET /", "GET /v1/other", "POST /v1/drain", "POST /v1/reload", "GET /v1/dead-letters"] {
        assert_eq!(server.send(request).await.body, "fallback", "{request}");
    }
    for (request, body, status, expected) in [
        ("GET /healthz", "", 200, "ok\n"),
        ("POST /healthz", "", 405, "method-not-allowed"),
        ("GET /v1/groups", "", 200, "\"late\""),
        ("GET /v1/groups/late/keys/k", "", 404, "/problems/not-found"),
        ("GET /problems/not-found", "", 200, "no such key"),
        ("GET /v1/groups/late/keys/", "", 400, "bad-request"),
        ("GET /v1/groups/other/keys/k", "", 404, "unknown-group"),
        ("POST /v1/groups/late/get-many", r#"{"keys":["some"]}"#, 200, "some"),
        ("POST /v1/groups/late/invalidate", r#"{"all":true}"#, 204, ""),
        ("GET /v1/cluster", "", 200, "members"),
        ("GET /v1/cluster/owner/late/a/b", "", 200, "stand_in"),
        ("POST /v1/locks/a/b", "{}", 200, "fence"),
        ("GET /v1/locks", "", 200, "a/b"),
    ] {
        let reply = server.send_body(request, body).await;
        assert!(reply.status == status && reply.body.contains(expected), "{request}: {reply:?}");
    }
}

#[tokio::test]
async fn metrics_are_served_in_both_formats_and_without_a_server() {
    let node = Node::builder().start().await.unwrap();
    let server = Server::start(Router::new().nest("/cache", node.router())).await;
    node.plain_group("pages").open().unwrap().get("k").await.unwrap();
    let sample = "\nlarder_gets_total{group=\"pages\"} 1\n";

    let open_metrics = server.send("GET /cache/metrics").await.body;
    assert!(open_metrics.contains(&format!("# TYPE larder_gets counter{sample}")) && open_metrics.ends_with("# EOF\n"));
    for text in [server.send("GET /cache/metrics\naccept: text/plain").await.body, node.metrics_text()] {
        assert!(text.contains(&format!("# TYPE larder_gets_total counter{sample}")), "{text}");
        assert!(text.contains("\nprocess_cpu_seconds_total ") && !text.contains("# EOF"), "{text}");
    }
}

#[tokio::test]
async fn node_that_was_shut_down_or_dropped_is_not_ready() {
    for is_dropped in [false, true] {
        let node = Node::builder().start().await.unwrap();
        let server = Server::start(node.router()).await;
        assert_eq!(server.send("GET /readyz").await.status, 200);
        if is_dropped {
            drop(node);
        } else {
            node.shutdown().await;
        }
        let ready = server.send("GET /readyz").await;
        assert!(ready.status == 503 && ready.body.contains("draining"), "{ready:?}");
        assert_eq!(server.send("GET /healthz").await.status, 200);
    }
}

#[tokio::test]
async fn tokens_guard_everything_but_the_health_checks() {
    let reader = larder::serving::Token::new("reader", "secret").may([larder::serving::Permission::Read]);
    let node = Node::builder().token(reader).start().await.unwrap();
    node.plain_group("pages").open().unwrap().put("k", "v").await.unwrap();
    let servers = [Server::start(node.router()).await, Server::start(node.insecure_router()).await];
    for (head, without, with) in [
        ("GET /v1/groups/pages/keys/k", 401, 200),
        ("DELETE /v1/groups/pages/keys/k", 401, 403),
        ("GET /metrics", 401, 403),
        ("GET /healthz", 200, 200),
        ("GET /problems/forbidden", 200, 200),
    ] {
        for server in servers {
            let authorized = server.send(&format!("{head}\nauthorization: Bearer secret")).await;
            assert_eq!((server.send(head).await.status, authorized.status), (without, with), "{head}");
        }
    }
}

#[tokio::test]
async fn node_without_a_token_serves_only_health_and_metrics() {
    for builder in [Node::builder(), Node::builder().open_metrics(), Node::builder().insecure()] {
        let node = builder.start().await.unwrap();
        let pages = node.plain_group("pages").open().unwrap();
        pages.put("k", "1").await.unwrap();
        let open = Server::start(node.insecure_router()).await;
        let server = Server::start(node.router()).await;
        for (head, body) in [
            ("GET /v1/groups/pages/keys/k", ""),
            ("PUT /v1/groups/pages/keys/k", "2"),
            ("DELETE /v1/groups/pages/keys/k\nlarder-passed-on: 1", ""),
            ("POST /v1/groups/pages/increment/k", "{}"),
            ("POST /v1/groups/pages/get-many", r#"{"keys":["k"]}"#),
            ("POST /v1/groups/pages/invalidate", r#"{"all":true}"#),
            ("GET /v1/groups\nauthorization: Bearer any", ""),
            ("GET /v1/cluster", ""),
            ("POST /v1/locks/a", "{}"),
        ] {
            let reply = server.send_body(head, body).await;
            assert!(reply.status == 401 && reply.body.contains("insecure_router"), "{head}: {reply:?}");
        }
        for path in ["/healthz", "/readyz", "/metrics", "/problems/unauthenticated"] {
            assert_eq!(server.send(&format!("GET {path}")).await.status, 200, "{path}");
        }
        assert_eq!(open.send("GET /v1/groups/pages/keys/k").await.body, "1");
    }
}

#[tokio::test]
async fn only_a_group_with_a_layer_accepts_a_prefix() {
    let node = Node::builder().start().await.unwrap();
    let pages = node.plain_group("pages").open().unwrap();
    let server = Server::start(node.insecure_router()).await;
    let purge = async || server.send_body("POST /v1/groups/pages/invalidate", r#"{"prefixes":["shop.test/"]}"#).await;
    assert_eq!(purge().await.status, 400);
    let _layer = CacheLayer::new(&pages).unwrap();
    assert_eq!(purge().await.status, 204);
}

#[tokio::test]
async fn browser_runs_no_script_of_a_value() {
    let node = Node::builder().start().await.unwrap();
    node.plain_group("pages").open().unwrap();
    let server = Server::start(node.insecure_router()).await;
    let active = ["text/html", "image/svg+xml", "application/json+xml", "text/plain; a=b, text/html", "unknown"];
    let inert = ["application/json", "text/plain; charset=utf-8"];
    for (types, policy) in [(&active[..], "sandbox"), (&inert, "")] {
        for media_type in types {
            server.send_body(&format!("PUT /v1/groups/pages/keys/k\ncontent-type: {media_type}"), "<script>").await;
            let reply = server.send("GET /v1/groups/pages/keys/k").await;
            assert_eq!([reply.header("content-type"), reply.header("content-security-policy")], [media_type, policy]);
        }
    }
}

#[tokio::test]
async fn handler_that_returns_an_error_shows_its_kind_and_not_its_message() {
    for kind in ErrorKind::ALL.into_iter().chain(ErrorKind::OF_ACCESS) {
        let error = Error::new(kind, "the password is hunter2").with_retry_after(Duration::from_millis(1_001));
        assert_eq!(error.clone().into_response().extensions().get::<Error>().unwrap().kind(), kind);
        let reply =
            Server::start(Router::new().route("/", get(async || Err::<(), _>(error)))).await.send("GET /").await;
        let (status, title) = ProblemKind::from(kind).status_and_title();
        let expected = serde_json::json!({ "type": kind.slug(), "title": title, "status": status.as_u16() });
        assert_eq!(serde_json::from_str::<serde_json::Value>(&reply.body).unwrap(), expected);
        let headers = ["content-type", "cache-control", "retry-after"].map(|name| reply.header(name));
        assert_eq!((reply.status, headers), (status.as_u16(), ["application/problem+json", "no-store", "2"]));
    }
}

#[tokio::test]
async fn debug_output_of_a_group_and_a_layer_names_the_group() {
    let node = Node::builder().start().await.unwrap();
    let pages = node.plain_group("pages").open().unwrap();
    assert_eq!(format!("{pages:?}"), r#"Group("pages")"#);
    assert!(format!("{:?}", CacheLayer::new(&pages).unwrap()).contains(r#"Group("pages")"#));
}
