//! Listener shutdown and request cancellation.

use std::time::Duration;

use larder_server::http::HttpLimits;
use tokio::{io::AsyncWriteExt, time::Instant};

use crate::http_api::client::{Server, get};

#[tokio::test(start_paused = true)]
async fn shutdown_finishes_running_requests_and_closes_idle_connections() {
    let mut server = Server::start(HttpLimits::default());
    let mut idle = server.connect();
    idle.round_trip(get("/idle")).await;
    let mut running = server.connect();
    running.send(get("/gate") + &get("/never")).await;
    let start = Instant::now();
    while server.handler_state.paths().len() < 2 {
        tokio::task::yield_now().await;
    }
    server.stop();
    assert!(idle.read_response().await.is_none());
    server.handler_state.gate.notify_one();
    let response = running.read_response().await.unwrap();
    assert_eq!(response.text(), "open");
    assert!(response.closes_connection());
    assert!(running.read_response().await.is_none());
    drop(running);
    assert_eq!(server.task.await.unwrap(), 0);
    assert!(start.elapsed() < Duration::from_secs(2));
    assert_eq!(server.handler_state.paths(), ["/idle", "/gate"]);
}

#[tokio::test(start_paused = true)]
async fn shutdown_aborts_requests_after_the_drain_timeout() {
    let mut server = Server::start(HttpLimits { drain_time_max: Duration::from_secs(3), ..HttpLimits::default() });
    let mut running = server.connect();
    running.send(get("/gate")).await;
    while server.handler_state.paths().is_empty() {
        tokio::task::yield_now().await;
    }
    let start = Instant::now();
    server.stop();
    assert_eq!(server.task.await.unwrap(), 1);
    assert!(start.elapsed().abs_diff(Duration::from_secs(3)) < Duration::from_millis(5), "{:?}", start.elapsed());
    assert!(running.read_response().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn client_disconnect_cancels_the_handler() {
    let server = Server::start(HttpLimits::default());
    let mut client = server.connect();
    client.send(get("/gate")).await;
    while server.handler_state.paths().is_empty() {
        tokio::task::yield_now().await;
    }
    drop(client);
    server.handler_state.dropped.notified().await;
}

#[tokio::test(start_paused = true)]
async fn half_closed_connection_has_one_second_to_get_its_response() {
    let server = Server::start(HttpLimits::default());
    for (path, expected) in [("/at-once", Some("/at-once")), ("/gate", Some("open")), ("/five-minutes", None)] {
        let mut client = server.connect();
        client.send(get(path)).await;
        client.0.shutdown().await.unwrap();
        tokio::time::sleep(Duration::from_millis(900)).await;
        server.handler_state.gate.notify_one();
        let start = Instant::now();
        let responses = client.read_all_responses().await;
        assert_eq!(responses.first().map(|response| response.text()), expected);
        let limit = if expected.is_some() { Duration::from_millis(5) } else { Duration::from_millis(105) };
        assert!(start.elapsed() < limit, "{path}: {:?}", start.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn handler_panic_closes_only_its_own_connection() {
    let server = Server::start(HttpLimits::default());
    let mut other = server.connect();
    other.round_trip(get("/one")).await;
    assert!(server.exchange(get("/panic")).await.is_empty());
    assert_eq!(other.round_trip(get("/two")).await.text(), "/two");
    assert_eq!(server.get("/three").await.text(), "/three");
}

#[tokio::test(start_paused = true)]
async fn rejected_clients_input_is_drained_for_one_second() {
    let server = Server::start(HttpLimits::default());
    let mut client = server.connect();
    let start = Instant::now();
    client.send("PUT /k HTTP/1.1\r\nHost: h\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n").await;
    // This exceeds the pipe's capacity, so it only completes if the server keeps reading.
    let response = client.round_trip(vec![b'x'; 1 << 20]).await;
    assert_eq!(response.status, 400);
    assert!(client.read_response().await.is_none());
    while client.0.write_all(b"x").await.is_ok() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(start.elapsed() < Duration::from_millis(1_100), "{:?}", start.elapsed());
}
