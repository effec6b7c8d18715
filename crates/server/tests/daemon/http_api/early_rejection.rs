//! Connection reuse after a request is rejected before its body is read.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::http_api::{api::TestNode, client::get};

/// Long enough for the node to process the headers before the body arrives.
const BODY_DELAY: Duration = Duration::from_millis(20);

#[tokio::test(start_paused = true)]
async fn a_refused_request_with_a_short_body_leaves_its_connection_usable() {
    let daemon = TestNode::start().await;
    let mut client = daemon.connect();
    for (line, status) in [
        ("PUT /v1/groups/users/keys/k HTTP/1.1", 405),
        ("POST /v1/groups/plain/keys/k HTTP/1.1", 405),
        ("POST /nowhere HTTP/1.1", 404),
        ("PUT /v1/groups/nobody/keys/k HTTP/1.1", 404),
        ("PUT /v1/groups/plain/keys/k HTTP/1.1\r\nIf-Match: \"another\"", 412),
        ("DELETE /v1/groups/plain/keys/k HTTP/1.1", 204),
    ] {
        // Python and curl send the body in a separate packet after the headers.
        client.send(format!("{line}\r\nHost: h\r\nContent-Length: 5\r\n\r\n")).await;
        sleep(BODY_DELAY).await;
        let refused = client.round_trip("hello").await;
        assert_eq!((refused.status, refused.closes_connection()), (status, false), "{line}");
        client.send(get("/v1/groups/users/keys/next")).await;
        assert_eq!(client.read_response().await.expect("the connection stays open").text(), "user next", "{line}");
    }
}

#[tokio::test(start_paused = true)]
async fn rejection_closes_the_connection_if_the_body_is_large_or_missing() {
    let daemon = TestNode::start().await;
    let put = "PUT /v1/groups/plain/keys/k HTTP/1.1\r\nHost: h\r\n";
    let refused_put = "PUT /v1/groups/users/keys/k HTTP/1.1\r\nHost: h\r\n";
    for (head, status) in [
        // Bodies that are too large to accept, or too large to drain.
        (format!("{put}Content-Length: {}\r\n\r\n", (8 << 20) + 1), 413),
        (format!("{refused_put}Content-Length: {}\r\n\r\n", 1 << 20), 405),
        (format!("{refused_put}Transfer-Encoding: chunked\r\n\r\n"), 405),
        // The body never arrives.
        (format!("{refused_put}Content-Length: 5\r\n\r\n"), 405),
        // The client waits for a 100 Continue that the server doesn't send.
        (format!("{refused_put}Content-Length: 5\r\nExpect: 100-continue\r\n\r\n"), 405),
    ] {
        let (mut client, start) = (daemon.connect(), Instant::now());
        let refused = client.round_trip(&head).await;
        assert_eq!((refused.status, refused.closes_connection()), (status, true), "{head}");
        assert!(start.elapsed() < Duration::from_millis(300), "{head} took {:?}", start.elapsed());
        assert!(client.read_response().await.is_none(), "{head}");
    }
}
