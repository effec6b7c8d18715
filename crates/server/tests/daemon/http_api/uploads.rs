//! Slow uploads must not block requests with small bodies.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::http_api::{api::TestNode, client::Client};

/// The default `max_value`.
const VALUE_LEN_MAX: usize = 8 << 20;

/// The number of maximum-size bodies that the server reads concurrently.
const UPLOADS_MAX: usize = 32;

/// The largest body that bypasses the upload limit.
const SHORT_LEN_MAX: usize = 8 << 10;

/// Exhausts the upload limit with uploads that never finish.
async fn unfinished_uploads(daemon: &TestNode) -> Vec<Client> {
    let mut uploads = Vec::new();
    for number in 0..UPLOADS_MAX {
        let mut client = daemon.connect();
        let target = format!("/v1/groups/plain/keys/upload{number}");
        client.send(format!("PUT {target} HTTP/1.1\r\nHost: h\r\nContent-Length: {VALUE_LEN_MAX}\r\n\r\nbegun")).await;
        uploads.push(client);
    }
    // The paused clock only advances once all tasks are idle.
    sleep(Duration::from_millis(1)).await;
    uploads
}

#[tokio::test(start_paused = true)]
async fn small_bodies_are_not_blocked_by_stalled_uploads() {
    let daemon = TestNode::start().await;
    let acquired = daemon.request("POST", "/v1/locks/job", "", "{}").await;
    let token = acquired.json()["token"].as_str().unwrap().to_owned();
    let _uploads = unfinished_uploads(&daemon).await;

    let start = Instant::now();
    let longest = "x".repeat(SHORT_LEN_MAX);
    for (method, path, body) in [
        ("PUT", "/v1/groups/plain/keys/short", "value"),
        ("PUT", "/v1/groups/plain/keys/longest", &*longest),
        ("POST", "/v1/groups/plain/get-many", r#"{"keys":["short"]}"#),
        ("POST", "/v1/groups/plain/invalidate", r#"{"keys":["short"]}"#),
        ("PUT", "/v1/locks/job", &*format!("{{\"token\":{token:?}}}")),
    ] {
        let response = daemon.request(method, path, "Larder-Timeout-Ms: 1000\r\n", body).await;
        assert!(matches!(response.status, 200 | 204), "{method} {path}: {response:?}");
    }
    let mut chunked = daemon.connect();
    let head = "PUT /v1/groups/plain/keys/chunked HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n";
    assert_eq!(chunked.round_trip(format!("{head}2000\r\n{longest}\r\n0\r\n\r\n")).await.status, 204);
    assert_eq!(daemon.get("/v1/groups/plain/keys/chunked").await.text(), longest);
    assert!(start.elapsed() < Duration::from_millis(5), "they waited {:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn large_bodies_wait_for_upload_capacity_then_get_503() {
    let daemon = TestNode::start().await;
    let mut uploads = unfinished_uploads(&daemon).await;
    let long = "x".repeat(SHORT_LEN_MAX + 1);
    let head = "PUT /v1/groups/plain/keys/long HTTP/1.1\r\nHost: h\r\n";
    let with_length = format!("Content-Length: {}\r\n\r\n{long}", long.len());
    let chunked = format!("Transfer-Encoding: chunked\r\n\r\n{:x}\r\n{long}\r\n0\r\n\r\n", long.len());
    for body in [&with_length, &chunked] {
        let mut client = daemon.connect();
        let refused = client.round_trip(format!("{head}Larder-Timeout-Ms: 1000\r\n{body}")).await;
        assert_eq!((refused.status, &*refused.problem(), refused.header("retry-after")), (503, "overloaded", "1"));
    }
    let mut waiting = daemon.connect();
    waiting.send(format!("{head}{with_length}")).await;
    drop(uploads.pop());
    assert_eq!(waiting.read_response().await.unwrap().status, 204);
}
