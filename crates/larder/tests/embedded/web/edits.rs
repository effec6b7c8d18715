//! The `increment` and `ttl` endpoints.

use larder::{
    Error, Node,
    serving::{Permission, Token},
    untyped::loader_fn,
};

use crate::web::server::{PATIENCE, Server, two_nodes};

const INCREMENT: &str = "POST /v1/groups/pages/increment/a/b%3F";
const SET_TTL: &str = "PUT /v1/groups/pages/ttl/a/b%3F";
const KEY: &str = "a/b?";

#[tokio::test]
async fn counter_and_its_ttl_change_through_either_node() {
    let [(a, _), (b, pages)] = two_nodes().await;
    let servers = [Server::start(a.insecure_router()).await, Server::start(b.insecure_router()).await];
    assert_eq!(servers[0].send_body(SET_TTL, r#"{"ttl_ms":1}"#).await.status, 404);
    let steps = [
        (INCREMENT, r#"{"by":5,"ttl_ms":7200000}"#, r#"{"value":5}"#, Some(2)),
        (INCREMENT, "", r#"{"value":6}"#, Some(2)),
        (INCREMENT, r#"{"by":-9,"ttl_ms":1}"#, r#"{"value":-3}"#, Some(2)),
        (SET_TTL, r#"{"ttl_ms":18000000}"#, "", Some(5)),
        (SET_TTL, r#"{"ttl_ms":null}"#, "", None),
    ];
    for ((head, body, expected, hours), server) in steps.into_iter().zip(servers.iter().cycle()) {
        assert_eq!(server.send_body(head, body).await.body, expected, "{body}");
        let ttl = pages.lookup(KEY, PATIENCE).await.unwrap().ttl_left;
        assert_eq!(ttl.map(|ttl| ttl.as_secs().div_ceil(3_600)), hours, "{body}");
    }
    for server in servers {
        assert_eq!(server.send_body(SET_TTL, r#"{"ttl_ms":1e30}"#).await.status, 204);
        assert_eq!(server.send("GET /v1/groups/pages/keys/a/b%3F").await.body, "-3");
    }
}

#[tokio::test]
async fn mistaken_edit_is_explained_and_changes_nothing() {
    let node = Node::builder().start().await.unwrap();
    let (pages, server) = (node.plain_group("pages").open().unwrap(), Server::start(node.insecure_router()).await);
    node.group("rows", loader_fn(async |_| Ok::<_, Error>(Some("1")))).open().unwrap();
    pages.put(KEY, "1").await.unwrap();
    pages.put("text", "one").await.unwrap();
    for (request, header, body, expected) in [
        (INCREMENT, "idempotency-key: 7", "", "idempotency-key"),
        (INCREMENT, "if-none-match: *", "", "if-none-match"),
        (INCREMENT, "larder-ttl-ms: 5", "", "ttl_ms"),
        (INCREMENT, "", r#"{"by":0.5}"#, "0.5"),
        (INCREMENT, "", r#"{"delta":2}"#, "delta"),
        (INCREMENT, "", r#"{"by":9223372036854775807}"#, "overflow"),
        (SET_TTL, "", "{}", "missing field"),
        (SET_TTL, "", r#"{"ttl_ms":0}"#, "at least 1"),
        ("POST /v1/groups/pages/increment/k?by=2", "", "", "no query"),
        ("POST /v1/groups/pages/increment/text", "", "", "integer"),
        ("POST /v1/groups/rows/increment/k", "", "", "origin"),
        ("PUT /v1/groups/rows/ttl/k", "", r#"{"ttl_ms":1}"#, "origin"),
    ] {
        let reply = server.send_body(&format!("{request}\n{header}"), body).await;
        assert!(reply.status == 400 && reply.body.contains(expected), "{request} {header} {body}: {reply:?}");
    }
    assert_eq!(pages.get(KEY).await.unwrap().as_deref(), Some(&b"1"[..]));
}

#[tokio::test]
async fn edits_need_write_and_an_increment_also_read() {
    let node = Node::builder()
        .token(Token::new("both", "both").may([Permission::Read, Permission::Write]))
        .token(Token::new("reader", "reader").may([Permission::Read]))
        .token(Token::new("writer", "writer").may([Permission::Write]));
    let node = node.start().await.unwrap();
    node.plain_group("pages").open().unwrap();
    let server = Server::start(node.router()).await;
    for (token, statuses) in [("both", [200, 204]), ("reader", [403, 403]), ("writer", [403, 204])] {
        for (request, status) in [INCREMENT, SET_TTL].into_iter().zip(statuses) {
            let head = format!("{request}\nauthorization: Bearer {token}");
            assert_eq!(server.send_body(&head, r#"{"ttl_ms":null}"#).await.status, status, "{head}");
        }
    }
}
