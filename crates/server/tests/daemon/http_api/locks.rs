//! Tests of the HTTP lock API, independent of the lock backend.

use std::time::Duration;

use larder_core::{
    lock::{LOCK_NAME_LEN_MAX, LockName},
    testing::fake_locks::LockServiceFault,
};
use tokio::time::Instant;

use crate::{
    http_api::{api::TestNode, client::Client},
    support::raw_response::RawResponse,
};

impl TestNode {
    async fn acquire(&self, name: &str, body: &str) -> RawResponse {
        self.request("POST", &format!("/v1/locks/{name}"), "", body).await
    }

    async fn renew(&self, name: &str, token: &str) -> RawResponse {
        self.request("PUT", &format!("/v1/locks/{name}"), "", format!("{{\"token\":{token:?}}}")).await
    }

    async fn release(&self, name: &str, token: &str) -> RawResponse {
        self.request("DELETE", &format!("/v1/locks/{name}?token={token}"), "", "").await
    }

    /// Sends an acquire request and returns its connection once the request is waiting.
    async fn start_waiter(&self, name: &str, body: &str) -> Client {
        let mut client = self.connect();
        let len = body.len();
        client.send(format!("POST /v1/locks/{name} HTTP/1.1\r\nHost: h\r\nContent-Length: {len}\r\n\r\n{body}")).await;
        self.locks.wait_for_waiters(1).await;
        client
    }
}

#[track_caller]
fn token(response: &RawResponse) -> String {
    assert_eq!(response.status, 200, "{response:?}");
    response.json()["token"].as_str().unwrap().to_owned()
}

#[track_caller]
fn assert_problem(response: &RawResponse, status: u16, kind: &str) {
    assert_eq!((response.status, &*response.problem()), (status, kind), "{response:?}");
    assert_eq!(response.header("content-type"), "application/problem+json");
    assert_eq!(response.header("retry-after").is_empty(), status != 503, "{response:?}");
}

#[tokio::test(start_paused = true)]
async fn lock_can_be_acquired_renewed_and_released() {
    let daemon = TestNode::start().await;
    let first = daemon.acquire("a", r#"{"ttl_ms":2000,"wait_ms":0}"#).await;
    assert_eq!((first.json()["ttl_ms"].as_u64(), first.header("cache-control")), (Some(2_000), "no-store"));
    let held = token(&first);
    assert_problem(&daemon.acquire("a", r#"{"wait_ms":0}"#).await, 409, "lock-held");
    assert_eq!(daemon.renew("a", &held).await.json()["ttl_ms"], 2_000);
    for wrong in ["another", "a%20b", &"x".repeat(200)] {
        assert_problem(&daemon.renew("a", wrong).await, 409, "lock-lost");
        assert_problem(&daemon.release("a", wrong).await, 409, "lock-lost");
    }
    let released = daemon.release("a", &held).await;
    assert_eq!((released.status, released.body.len()), (204, 0));
    assert_problem(&daemon.release("a", &held).await, 409, "lock-lost");
    assert_problem(&daemon.renew("a", &held).await, 409, "lock-lost");
    let second = daemon.acquire("a", "{}").await;
    assert_eq!(second.json()["ttl_ms"], 10_000, "the default");
    assert!(second.json()["fence"].as_u64() > first.json()["fence"].as_u64());
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_problem(&daemon.renew("a", &token(&second)).await, 409, "lock-lost");
}

#[tokio::test(start_paused = true)]
async fn lock_name_is_any_bytes_decoded_once() {
    let daemon = TestNode::start().await;
    for (path, name) in
        [("a/b//../c", &b"a/b//../c"[..]), ("a%2Fb%252F", b"a/b%2F"), ("%00%ff", b"\0\xff"), ("%3F", b"?")]
    {
        let held = token(&daemon.acquire(path, r#"{"wait_ms":0}"#).await);
        daemon.locks.revoke(&LockName::new(name).unwrap());
        assert_problem(&daemon.release(path, &held).await, 409, "lock-lost");
    }
    let longest = "x".repeat(LOCK_NAME_LEN_MAX);
    assert_eq!(daemon.acquire(&longest, "{}").await.status, 200);
    assert_problem(&daemon.acquire(&format!("{longest}x"), "{}").await, 413, "too-large");
    for path in ["", "%", "%zz", "a?wait_ms=1"] {
        assert_problem(&daemon.acquire(path, "{}").await, 400, "bad-request");
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_lock_requests_are_rejected_and_acquire_nothing() {
    let daemon = TestNode::start().await;
    for body in [
        "",
        "null",
        "[10000,0]",
        r#"{"ttl_ms":0}"#,
        r#"{"ttl_ms":99}"#,
        r#"{"ttl_ms":60001}"#,
        r#"{"ttl_ms":"10s"}"#,
        r#"{"wait_ms":-1}"#,
        r#"{"wait_ms":3600000}"#,
        r#"{"ttl":10000}"#,
    ] {
        assert_problem(&daemon.acquire("a", body).await, 400, "bad-request");
    }
    assert_problem(&daemon.acquire("a", &format!("{{\"wait_ms\":{}0}}", " ".repeat(5_000))).await, 413, "too-large");
    for (method, path, body) in [
        ("PUT", "/v1/locks/a", ""),
        ("PUT", "/v1/locks/a", "{}"),
        ("PUT", "/v1/locks/a", r#"{"token":""}"#),
        ("PUT", "/v1/locks/a", r#"{"token":7}"#),
        ("DELETE", "/v1/locks/a", ""),
        ("DELETE", "/v1/locks/a?token=", ""),
        ("DELETE", "/v1/locks/a?toke=x", ""),
        ("DELETE", "/v1/locks/a?token=x&force=1", ""),
        ("DELETE", "/v1/locks/?token=x", ""),
    ] {
        assert_problem(&daemon.request(method, path, "", body).await, 400, "bad-request");
    }
    let wrong = daemon.request("GET", "/v1/locks/a", "", "").await;
    assert_eq!((wrong.status, wrong.header("allow")), (405, "POST, PUT, DELETE"));
    assert_eq!(daemon.locks.in_use(), 0);
}

#[tokio::test(start_paused = true)]
async fn lock_wait_ends_with_a_grant_or_a_timeout() {
    let daemon = TestNode::start().await;
    let held = token(&daemon.acquire("a", r#"{"ttl_ms":60000}"#).await);
    let start = Instant::now();
    // The wait exceeds the default request timeout.
    assert_problem(&daemon.acquire("a", r#"{"wait_ms":30000}"#).await, 409, "lock-held");
    assert_eq!(start.elapsed().as_secs(), 30);
    let mut waiter = daemon.start_waiter("a", r#"{"wait_ms":29000}"#).await;
    assert_eq!(daemon.release("a", &held).await.status, 204);
    let next = waiter.read_response_to("POST").await.unwrap();
    assert_ne!(token(&next), held);
    let start = Instant::now();
    let bounded = daemon.request("POST", "/v1/locks/a", "Larder-Timeout-Ms: 700\r\n", r#"{"wait_ms":5000}"#).await;
    assert_problem(&bounded, 504, "timed-out");
    assert_eq!(start.elapsed().as_millis(), 700);
}

#[tokio::test(start_paused = true)]
async fn client_that_disconnects_while_waiting_holds_no_lock() {
    let daemon = TestNode::start().await;
    let held = token(&daemon.acquire("a", r#"{"ttl_ms":60000}"#).await);
    drop(daemon.start_waiter("a", r#"{"ttl_ms":60000,"wait_ms":60000}"#).await);
    // Release immediately, before the server notices the disconnect.
    assert_eq!(daemon.release("a", &held).await.status, 204);
    let start = Instant::now();
    let next = daemon.acquire("a", r#"{"ttl_ms":60000,"wait_ms":30000}"#).await;
    assert!(next.status == 200 && start.elapsed() < Duration::from_secs(1), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn non_waiting_client_may_half_close_the_connection() {
    use tokio::io::AsyncWriteExt;

    let daemon = TestNode::start().await;
    let mut client = daemon.connect();
    let body = r#"{"wait_ms":0}"#;
    let len = body.len();
    client.send(format!("POST /v1/locks/a HTTP/1.1\r\nHost: h\r\nContent-Length: {len}\r\n\r\n{body}")).await;
    client.0.shutdown().await.unwrap();
    assert_eq!(client.read_response_to("POST").await.unwrap().status, 200);
}

#[tokio::test(start_paused = true)]
async fn lock_service_down_returns_503_and_hung_returns_504() {
    let daemon = TestNode::start().await;
    let held = token(&daemon.acquire("a", "{}").await);
    daemon.locks.set_fault(LockServiceFault::Unavailable);
    assert_problem(&daemon.acquire("b", "{}").await, 503, "owner-unreachable");
    assert_problem(&daemon.renew("a", &held).await, 503, "owner-unreachable");
    assert_problem(&daemon.release("a", &held).await, 503, "owner-unreachable");
    daemon.locks.set_fault(LockServiceFault::Unresponsive);
    assert_problem(&daemon.renew("a", &held).await, 504, "timed-out");
    daemon.locks.set_fault(LockServiceFault::None);
    assert_problem(&daemon.renew("a", &held).await, 409, "lock-lost");
}

#[tokio::test(start_paused = true)]
async fn lock_waiter_gets_503_when_the_node_drains() {
    let daemon = TestNode::start().await;
    let held = token(&daemon.acquire("a", "{}").await);
    let mut waiter = daemon.start_waiter("a", r#"{"wait_ms":60000}"#).await;
    daemon.draining.send_replace(true);
    assert_problem(&waiter.read_response_to("POST").await.unwrap(), 503, "draining");
    assert_eq!(daemon.renew("a", &held).await.status, 200, "draining must not release held locks");
}
