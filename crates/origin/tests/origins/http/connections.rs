//! Response bodies of any length, and the reuse of connections.

use super::*;

fn assert_too_large(result: Result<Loaded, LoadError>) {
    let error = result.unwrap_err();
    assert!(error.downcast_ref::<Error>().is_some_and(Error::is_too_large), "{error}");
}

#[tokio::test]
async fn oversized_content_length_is_rejected_before_the_body() {
    let server =
        Server::start(|_| MockResponse::Hang(b"HTTP/1.1 200 OK\r\nContent-Length: 1099511627776\r\n\r\n".into())).await;
    assert_too_large(load(&origin(&server), "k").await);
    server.wait_for_disconnect().await;
}

#[tokio::test]
async fn a_body_without_a_length_is_cut_off_at_the_limit() {
    let chunked = |_: &_| {
        MockResponse::Repeat(
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n".into(),
            b"10\r\n0123456789abcdef\r\n",
        )
    };
    let server = Server::start(chunked).await;
    assert_too_large(load(&origin(&server), "k").await);
    server.wait_for_disconnect().await;

    let until_closed = |_: &_| MockResponse::Repeat(b"HTTP/1.1 200 OK\r\n\r\n".into(), b"0123456789abcdef");
    let server = Server::start(until_closed).await;
    assert_too_large(load(&origin(&server), "k").await);
    server.wait_for_disconnect().await;
}

#[tokio::test]
async fn chunked_body_is_read_into_an_exactly_sized_buffer() {
    let chunks = (VALUE_LEN_MAX / 16).min(1_000);
    let server = Server::start(move |_| {
        let mut response = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n".to_vec();
        response.extend(b"10\r\n0123456789abcdef\r\n".repeat(chunks));
        response.extend(b"0\r\n\r\n");
        MockResponse::Keep(response)
    })
    .await;
    let value = value(load(&origin(&server), "k").await.unwrap());
    assert_eq!(&value[..], "0123456789abcdef".repeat(chunks).as_bytes());
    assert_eq!(value.into_bytes().try_into_mut().unwrap().capacity(), chunks * 16);
}

#[tokio::test]
async fn truncated_or_malformed_response_is_an_error() {
    let endless_head =
        MockResponse::Repeat(b"HTTP/1.1 200 OK\r\n".into(), b"X-Filler: 0123456789abcdef0123456789abcdef\r\n");
    let long_head = format!("200 OK\r\nX-Filler: {}", "x".repeat(200_000));
    let responses = Mutex::new(vec![
        // This one is sent last. Its connection stays usable, and a request that finds it closed is repeated.
        MockResponse::new("200 OK\r\nContent-Encoding: gzip", "\x1f\u{8}"),
        endless_head,
        MockResponse::new(&long_head, "value"),
        MockResponse::Close(b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhalf".into()),
        MockResponse::Close(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhel".into()),
        MockResponse::Close(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nxx".into()),
        MockResponse::Close(b"HTTP/1.1 200 OK\r\nContent-Le".into()),
        MockResponse::Close(b"SSH-2.0-hunter2\r\n\r\n".into()),
        MockResponse::Close(b"\x16\x03\x01\x00\x00".into()),
        MockResponse::Close(Vec::new()),
    ]);
    let len = responses.lock().unwrap().len();
    let server = Server::start(move |_| responses.lock().unwrap().pop().unwrap()).await;
    let origin = origin(&server);
    for _ in 0..len {
        let error = load(&origin, "k").await.unwrap_err().to_string();
        assert!(error.starts_with("the origin http://127.0.0.1:") && !error.contains(SECRET), "{error}");
    }
    assert_eq!(server.requests().len(), len);
}

#[tokio::test]
async fn connection_is_reused_after_any_status() {
    let server = Server::start(|received| match received.target() {
        "/v/missing" => MockResponse::new("404 Not Found", "x".repeat(15_000)).late(),
        "/v/failing" => MockResponse::new("500 Internal Server Error", "x".repeat(15_000)).late(),
        _ => MockResponse::new("200 OK", "x".repeat(100_000)),
    })
    .await;
    let origin = origin(&server);
    // The client drops a connection if draining an error body takes too long. Allow for that on a stalled machine.
    let (mut slow, drain_time_max) = (0, Duration::from_millis(100));
    for _ in 0..5 {
        for (key, fails) in [("there", false), ("missing", false), ("failing", true)] {
            let start = Instant::now();
            assert_eq!(load(&origin, key).await.is_err(), fails);
            slow += usize::from(start.elapsed() >= drain_time_max);
        }
    }
    assert_eq!(server.requests().len(), 15);
    assert!((1..=1 + slow).contains(&server.connections()), "{} with {slow} slow loads", server.connections());
}

/// Advances tokio's clock without sleeping.
async fn advance_time(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn busy_connection_is_replaced_after_a_minute_without_failing_requests() {
    let server = Server::start(|received| match received.target() {
        "/v/late" => MockResponse::new("200 OK", "x".repeat(100_000)).late(),
        _ => MockResponse::new("200 OK", "x"),
    })
    .await;
    let origin = origin(&server);
    // Keep the connection from reaching its idle timeout.
    for _ in 0..29 {
        load(&origin, "k").await.unwrap();
        advance_time(Duration::from_secs(2)).await;
    }
    assert_eq!(server.connections(), 1);
    let late = async {
        let loaded = load(&origin, "late").await;
        assert_eq!(value(loaded.unwrap()).len(), 100_000);
    };
    let others = async {
        while server.requests().len() < 30 {
            tokio::task::yield_now().await;
        }
        advance_time(Duration::from_secs(3)).await;
        load(&origin, "k").await.unwrap();
    };
    tokio::join!(late, others);
    load(&origin, "k").await.unwrap();
    assert_eq!(server.connections(), 2);
    // The two concurrent loads needed a second connection anyway. Sequential loads show that age alone replaces a
    // connection.
    for _ in 0..31 {
        advance_time(Duration::from_secs(2)).await;
        load(&origin, "k").await.unwrap();
    }
    assert_eq!(server.connections(), 3);
}

#[tokio::test]
async fn large_error_body_is_not_drained() {
    let server = Server::start(|_| MockResponse::new("404 Not Found", "x".repeat(1_000_000))).await;
    let origin = origin(&server);
    for connections in 1..=3 {
        assert_eq!(load(&origin, "k").await.unwrap(), Loaded::nothing());
        assert_eq!(server.connections(), connections);
    }
}

#[tokio::test]
async fn endless_404_body_does_not_block_the_load() {
    let endless = |_: &_| MockResponse::Repeat(b"HTTP/1.1 404 Not Found\r\n\r\n".into(), b"<p>not here</p>");
    let stuck = |_: &_| MockResponse::Hang(b"HTTP/1.1 404 Not Found\r\nContent-Length: 9\r\n\r\n".into());
    for server in [Server::start(endless).await, Server::start(stuck).await] {
        assert_eq!(load(&origin(&server), "k").await.unwrap(), Loaded::nothing());
        server.wait_for_disconnect().await;
    }
}

#[tokio::test]
async fn dropped_load_closes_its_connection() {
    let server = Server::start(|_| MockResponse::Hang(Vec::new())).await;
    let origin = origin(&server);
    let task = tokio::spawn(async move { load(&origin, "k").await });
    while server.requests().is_empty() {
        tokio::task::yield_now().await;
    }
    task.abort();
    server.wait_for_disconnect().await;
}

#[tokio::test]
async fn unreachable_origin_is_reported_as_unreachable() {
    let server = Server::start_on_own_ip(|_| MockResponse::Close(Vec::new())).await;
    let origin = origin(&server);
    drop(server);
    tokio::task::yield_now().await;
    let error = load(&origin, "k").await.unwrap_err().to_string();
    assert!(error.contains("can't be reached") && error.contains("refused"), "{error}");
}
