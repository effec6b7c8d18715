//! The listener's timeouts and connection limits.

use std::{io, time::Duration};

use larder_server::http::HttpLimits;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::{Instant, sleep},
};

use crate::http_api::client::{BIG_LEN, Client, Server, get};

const SECOND: Duration = Duration::from_secs(1);

/// Compares durations with some slack, because timers have millisecond resolution.
fn assert_about(elapsed: Duration, expected: Duration) {
    assert!(elapsed.abs_diff(expected) < Duration::from_millis(5), "{elapsed:?} instead of {expected:?}");
}

#[tokio::test(start_paused = true)]
async fn silent_connection_is_closed_after_ten_seconds() {
    let server = Server::start(HttpLimits::default());
    assert_about(server.connect().wait_for_close().await, 10 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn slow_headers_time_out_after_ten_seconds() {
    let server = Server::start(HttpLimits::default());
    let mut client = server.connect();
    let start = Instant::now();
    let head = get(&format!("/{}", "k".repeat(100)));
    for byte in head.bytes() {
        sleep(SECOND / 2).await;
        if client.0.write_all(&[byte]).await.is_err() {
            break;
        }
    }
    assert_about(start.elapsed(), 10 * SECOND + SECOND / 2);
    assert!(server.handler_state.paths().is_empty());
}

#[tokio::test(start_paused = true)]
async fn idle_connection_is_closed_after_a_minute() {
    let server = Server::start(HttpLimits::default());
    let mut client = server.connect();
    for _ in 0..3 {
        assert_eq!(client.round_trip(get("/again")).await.text(), "/again");
        sleep(59 * SECOND).await;
    }
    assert_about(client.wait_for_close().await, SECOND);
}

#[tokio::test(start_paused = true)]
async fn header_timeout_of_a_later_request_starts_at_its_first_byte() {
    let server = Server::start(HttpLimits::default());
    let mut client = server.connect();
    client.round_trip(get("/first")).await;
    sleep(40 * SECOND).await;
    client.send("GET /half").await;
    sleep(9 * SECOND).await;
    client.send(" HTTP/1.1\r\n").await;
    assert_about(client.wait_for_close().await, SECOND);
    assert_eq!(server.handler_state.paths(), ["/first"]);
}

#[tokio::test(start_paused = true)]
async fn connection_stays_open_while_the_handler_runs() {
    let server = Server::start(HttpLimits::default());
    let mut client = server.connect();
    assert_eq!(client.round_trip(get("/five-minutes") + "GET /next HTT").await.text(), "done");
    sleep(9 * SECOND).await;
    assert_eq!(client.round_trip("P/1.1\r\nHost: h\r\n\r\n").await.text(), "/next");
    assert_about(client.wait_for_close().await, 60 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn client_that_does_not_read_is_disconnected_after_a_minute() {
    for pipelined in ["", "GET /next HTTP/1.1\r\nHost: h\r\n\r\n"] {
        let server = Server::start(HttpLimits::default());
        let mut client = server.connect();
        client.send(get("/big") + pipelined).await;
        sleep(61 * SECOND).await;
        let mut bytes = Vec::new();
        client.0.read_to_end(&mut bytes).await.unwrap();
        assert!(bytes.len() < BIG_LEN / 2, "{} bytes were sent to nobody", bytes.len());
    }
}

#[tokio::test(start_paused = true)]
async fn slow_reader_receives_the_whole_response() {
    let server = Server::start(HttpLimits::default());
    let mut client = server.connect();
    client.send(get("/big")).await;
    let mut read = 0;
    while read < BIG_LEN {
        sleep(50 * SECOND).await;
        read += client.0.read(&mut vec![0; 1 << 20]).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn oversized_headers_return_431() {
    let server = Server::start(HttpLimits { head_len_max: 8 * 1024, ..HttpLimits::default() });
    let long = "x".repeat(9 * 1024);
    let many = "X: y\r\n".repeat(101);
    for headers in [format!("X: {long}\r\n"), format!("{long}: x\r\n"), many] {
        let responses = server.exchange(format!("GET /k HTTP/1.1\r\nHost: h\r\n{headers}\r\n")).await;
        assert_eq!(responses.iter().map(|response| response.status).collect::<Vec<_>>(), [431], "{}", headers.len());
    }
    // A request line that never ends.
    let responses = server.exchange(format!("GET /{long}")).await;
    assert_eq!(responses[0].status, 431);
    assert!(server.handler_state.paths().is_empty());
    let fits = server.get(&format!("/{}", "k".repeat(8 * 1024 - 40))).await;
    assert_eq!(fits.status, 200);
}

#[tokio::test(start_paused = true)]
async fn connections_over_the_limit_get_503_and_are_closed() {
    let server = Server::start(HttpLimits { connections_max: 2, ..HttpLimits::default() });
    let mut first = server.connect();
    let mut second = server.connect();
    for client in [&mut first, &mut second] {
        assert_eq!(client.round_trip(get("/in")).await.status, 200);
    }
    let mut third = server.connect();
    let refused = third.round_trip(get("/out")).await;
    assert_eq!(refused.status, 503);
    assert!(
        refused.problem() == "overloaded" && refused.head.contains("retry-after: 1") && refused.closes_connection()
    );
    assert!(third.read_response().await.is_none());
    assert_eq!(server.handler_state.paths(), ["/in", "/in"]);

    drop(first);
    tokio::task::yield_now().await;
    let mut fourth = server.connect();
    assert_eq!(fourth.round_trip(get("/in-again")).await.status, 200);
    assert_eq!(second.round_trip(get("/still-in")).await.status, 200);
}

#[tokio::test(start_paused = true)]
async fn connections_far_over_the_limit_wait_to_be_accepted() {
    let server = Server::start(HttpLimits { connections_max: 1, ..HttpLimits::default() });
    let mut silent: Vec<Client> = (0..65).map(|_| server.connect()).collect();
    let mut late = server.connect();
    late.send(get("/late")).await;
    let start = Instant::now();
    assert_eq!(late.read_response().await.unwrap().status, 200, "taken once the silent ones are gone");
    assert_about(start.elapsed(), 10 * SECOND);
    assert_about(silent[0].wait_for_close().await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn failed_accept_is_retried_with_backoff() {
    let server = Server::start(HttpLimits::default());
    let start = Instant::now();
    for _ in 0..4 {
        server.connect.send(Err(io::Error::from_raw_os_error(24))).unwrap();
    }
    assert_eq!(server.get("/after").await.text(), "/after");
    assert_about(start.elapsed(), Duration::from_millis(5 + 10 + 20 + 40));
}

#[tokio::test(start_paused = true)]
async fn connection_aborted_during_accept_causes_no_backoff() {
    let server = Server::start(HttpLimits::default());
    let start = Instant::now();
    for _ in 0..100 {
        server.connect.send(Err(io::ErrorKind::ConnectionAborted.into())).unwrap();
    }
    assert_eq!(server.get("/after").await.text(), "/after");
    assert_about(start.elapsed(), Duration::ZERO);
}
