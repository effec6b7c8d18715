//! Fill tickets over HTTP: the `Larder-Fill` header.

use std::time::Duration;

use larder_core::testing::clock::TokioClock;
use tokio::time::{Instant, sleep};

use crate::http_api::{api::TestNode, client::RawResponse};

const KEY: &str = "/v1/groups/plain/keys/k";

async fn send(daemon: &TestNode, method: &str, fill: &str, body: &str) -> RawResponse {
    daemon.request(method, KEY, &format!("Larder-Fill: {fill}\r\n"), body).await
}

async fn take_ticket(daemon: &TestNode) -> String {
    let missed = send(daemon, "GET", "2000", "").await;
    assert_eq!((missed.status, &*missed.problem(), missed.header("cache-control")), (404, "not-found", "no-store"));
    missed.header("larder-fill").to_owned()
}

/// Sends a request once the waiter's GET has arrived. Returns both responses.
async fn with_waiter(daemon: &TestNode, method: &str, fill: &str, body: &str) -> (RawResponse, RawResponse) {
    let holder = async {
        sleep(Duration::from_millis(100)).await;
        send(daemon, method, fill, body).await
    };
    let (started, responses) = (Instant::now(), tokio::join!(holder, send(daemon, "GET", "2000", "")));
    assert_eq!(started.elapsed(), Duration::from_millis(100), "the waiter is answered with the holder");
    responses
}

#[tokio::test(start_paused = true)]
async fn waiter_gets_the_value_that_the_ticket_holder_puts() {
    let daemon = TestNode::start_with_clock(TokioClock::new()).await;
    assert_eq!(send(&daemon, "HEAD", "60000", "").await.status, 404, "and takes no ticket");
    let ticket = take_ticket(&daemon).await;
    assert_eq!(daemon.get(KEY).await.status, 404, "a plain get misses at once");
    let (put, waited) = with_waiter(&daemon, "PUT", &ticket, "v").await;
    assert_eq!((put.status, waited.status, waited.text()), (204, 200, "v"));
    assert_eq!(waited.header("etag"), put.header("etag"));
    assert_eq!(send(&daemon, "PUT", &ticket, "again").await.status, 412);
}

#[tokio::test(start_paused = true)]
async fn delete_with_a_ticket_tells_waiters_that_there_is_no_such_key() {
    let daemon = TestNode::start_with_clock(TokioClock::new()).await;
    let ticket = take_ticket(&daemon).await;
    let (deleted, waited) = with_waiter(&daemon, "DELETE", &ticket, "").await;
    assert_eq!((deleted.status, waited.status), (204, 404));
    assert!(!waited.text().contains("Larder-Fill"), "the waiter has no ticket");
    assert_eq!(send(&daemon, "GET", "2000", "").await.header("cache-status"), "larder; hit; detail=negative");
}

#[tokio::test(start_paused = true)]
async fn failed_load_passes_the_lead_on_at_once() {
    let daemon = TestNode::start_with_clock(TokioClock::new()).await;
    let ticket = take_ticket(&daemon).await;
    let (deleted, waited) = with_waiter(&daemon, "DELETE", &format!("{ticket};failed"), "").await;
    assert_eq!((deleted.status, waited.status), (204, 404));
    assert_eq!(send(&daemon, "PUT", waited.header("larder-fill"), "v").await.status, 204);
}

#[tokio::test(start_paused = true)]
async fn overtaken_or_late_put_is_refused_and_keeps_nothing() {
    let daemon = TestNode::start_with_clock(TokioClock::new()).await;
    let overtaken = take_ticket(&daemon).await;
    assert_eq!(daemon.request("DELETE", KEY, "", "").await.status, 204);
    let (late, started) = (take_ticket(&daemon).await, Instant::now());
    take_ticket(&daemon).await;
    assert_eq!(started.elapsed(), Duration::from_secs(2));
    for ticket in [overtaken, late] {
        let refused = send(&daemon, "PUT", &ticket, "old").await;
        assert_eq!((refused.status, &*refused.problem()), (412, "version-mismatch"));
        assert!(refused.text().contains("The ticket has expired"), "{}", refused.text());
    }
    assert_eq!(daemon.get(KEY).await.status, 404);
}

#[tokio::test(start_paused = true)]
async fn malformed_fill_headers_are_rejected_and_leave_the_ticket_open() {
    let daemon = TestNode::start_with_clock(TokioClock::new()).await;
    let ticket = take_ticket(&daemon).await;
    let wrong = [
        ("GET", "0".to_owned()),
        ("GET", "60001".to_owned()),
        ("GET", "5s".to_owned()),
        ("PUT", "2000".to_owned()),
        ("PUT", format!("{ticket};failed")),
        ("PUT", format!("{ticket}\r\nIf-None-Match: *")),
        ("DELETE", format!("{ticket};broken")),
    ];
    for (method, fill) in wrong {
        assert_eq!(send(&daemon, method, &fill, "").await.status, 400, "{method} {fill}");
    }
    assert_eq!(send(&daemon, "PUT", &ticket, "v").await.status, 204);
    let loaded = daemon.request("GET", "/v1/groups/users/keys/1", "Larder-Fill: 2000\r\n", "").await;
    assert_eq!(loaded.status, 200, "a group with an origin loads the key itself");
}
