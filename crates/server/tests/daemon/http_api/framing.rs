//! Malformed requests, and ambiguous ones that two parsers might frame differently.

use larder_server::http::HttpLimits;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::http_api::client::{RawResponse, Server, get};

fn statuses(responses: &[RawResponse]) -> Vec<u16> {
    responses.iter().map(|response| response.status).collect()
}

/// Requests that must be rejected. Each is followed by a second request, which must not reach the handler.
const INVALID_REQUESTS: &[&str] = &[
    // Ambiguous framing.
    "POST /body HTTP/1.1\r\nHost: h\r\nContent-Length: 6\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
    "POST /body HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\nContent-Length: 6\r\n\r\n0\r\n\r\n",
    "POST /body HTTP/1.1\r\nHost: h\r\nContent-Length: 0\r\nContent-Length: 44\r\n\r\n",
    "POST /body HTTP/1.1\r\nHost: h\r\nContent-Length: 0\r\nContent-Length: 0\r\n\r\n",
    "POST /body HTTP/1.1\r\nHost: h\r\nContent-Length: 0, 0\r\n\r\n",
    "POST /body HTTP/1.1\r\nHost: h\r\nContent-Length: -1\r\n\r\n",
    "POST /body HTTP/1.1\r\nHost: h\r\nContent-Length: +0\r\n\r\n",
    "POST /body HTTP/1.1\r\nHost: h\r\nContent-Length: 0x0\r\n\r\n",
    "POST /body HTTP/1.1\r\nHost: h\r\nContent-Length: 0 \x0b\r\n\r\n",
    "POST /body HTTP/1.1\r\nHost: h\r\nContent-Length: 18446744073709551616\r\n\r\n",
    "POST /body HTTP/1.1\r\nHost: h\r\nContent-Length: \r\n\r\n",
    "POST /body HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n",
    "POST /body HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked, identity\r\n\r\n0\r\n\r\n",
    "POST /body HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\nTransfer-Encoding: identity\r\n\r\n0\r\n\r\n",
    "POST /body HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: \"chunked\"\r\n\r\n0\r\n\r\n",
    "POST /body HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: xchunked\r\n\r\n0\r\n\r\n",
    "POST /body HTTP/1.0\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
    // Ambiguous header lines.
    "POST /body HTTP/1.1\r\nHost: h\r\nContent-Length : 0\r\n\r\n",
    "POST /body HTTP/1.1\r\nHost: h\r\nTransfer-Encoding : chunked\r\n\r\n0\r\n\r\n",
    "POST /body HTTP/1.1\r\nHost: h\r\nX: y\r\n Content-Length: 44\r\n\r\n",
    "POST /body HTTP/1.1\r\nHost: h\r\nTransfer-Encoding:\r\n chunked\r\n\r\n0\r\n\r\n",
    "POST /body HTTP/1.1\r\n Host: h\r\n\r\n",
    "GET /k HTTP/1.1\r\nHost: h\r\nX: a\0b\r\n\r\n",
    "GET /k HTTP/1.1\r\nHost: h\r\nX\0: a\r\n\r\n",
    "GET /k HTTP/1.1\r\nHost: h\r\nX: a\rb\r\n\r\n",
    "GET /k HTTP/1.1\r\nHost: h\r\nX\r\n\r\n",
    "GET /k HTTP/1.1\r\nHost: h\r\n: a\r\n\r\n",
    "GET /k HTTP/1.1\r\nHost: h\r\nX: a\n\r\n",
    "GET /k HTTP/1.1\nHost: h\n\n",
    "GET /k HTTP/1.1\r\nHost: h\r\n\n",
    "\n\nGET /k HTTP/1.1\r\nHost: h\r\n\r\n",
    // Hosts and targets.
    "GET /k HTTP/1.1\r\n\r\n",
    "GET /k HTTP/1.1\r\nHost: h\r\nHost: h\r\n\r\n",
    "GET /k#/smuggled HTTP/1.1\r\nHost: h\r\n\r\n",
    "GET /k /l HTTP/1.1\r\nHost: h\r\n\r\n",
    "GET  /k HTTP/1.1\r\nHost: h\r\n\r\n",
    "GET\t/k HTTP/1.1\r\nHost: h\r\n\r\n",
    "GET /k\0 HTTP/1.1\r\nHost: h\r\n\r\n",
    "GET  HTTP/1.1\r\nHost: h\r\n\r\n",
    "GET /k HTTP/1.1 \r\nHost: h\r\n\r\n",
    "GET /k HTTP/2.0\r\nHost: h\r\n\r\n",
    "GET /k HTTP/1.2\r\nHost: h\r\n\r\n",
    "GET /k http/1.1\r\nHost: h\r\n\r\n",
    "GET /k\r\nHost: h\r\n\r\n",
    "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    "\u{16}\u{3}\u{1}\u{2}\0\u{1}\0\u{1}\u{fc}\u{3}\u{3}\r\n\r\n",
];

#[tokio::test(start_paused = true)]
async fn malformed_or_ambiguous_request_gets_one_400_and_a_close() {
    for head in INVALID_REQUESTS {
        let server = Server::start(HttpLimits::default());
        let responses = server.exchange(format!("{}{head}{}", get("/before"), get("/smuggled"))).await;
        assert_eq!(statuses(&responses), [200, 400], "{head:?}");
        assert!(responses[1].closes_connection() && responses[1].body.is_empty(), "{head:?}");
        assert_eq!(server.handler_state.paths(), ["/before"], "{head:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_chunked_body_is_rejected_and_smuggles_no_request() {
    for chunks in [
        "5\r\nhello\r\n0\r\n",
        "ffffffffffffffff\r\nhello",
        "10000000000000005\r\nhello\r\n0\r\n\r\n",
        "-5\r\nhello\r\n0\r\n\r\n",
        "+5\r\nhello\r\n0\r\n\r\n",
        "0x5\r\nhello\r\n0\r\n\r\n",
        "5 5\r\nhello\r\n0\r\n\r\n",
        " 5\r\nhello\r\n0\r\n\r\n",
        "\r\n0\r\n\r\n",
        "5\nhello\r\n0\r\n\r\n",
        "5\r\nhello!\r\n0\r\n\r\n",
        "5\r\nhell\r\n0\r\n\r\n",
        "5;a\nb\r\nhello\r\n0\r\n\r\n",
        "5\r\nhello\n0\r\n\r\n",
        "5\r\nhello\r\n0\n\n",
        "g\r\nhello\r\n0\r\n\r\n",
    ] {
        let server = Server::start(HttpLimits::default());
        let head = "POST /body HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n";
        let mut client = server.connect();
        client.send(format!("{head}{chunks}{}", get("/smuggled"))).await;
        if let Some(response) = client.read_response_or_timeout().await {
            assert_eq!(response.status, 400, "{chunks:?}: {}", response.text());
            assert!(client.read_response().await.is_none(), "{chunks:?}");
        }
        assert_eq!(server.handler_state.paths(), ["/body"], "{chunks:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn chunked_request_is_served_and_then_the_connection_closes() {
    let server = Server::start(HttpLimits::default());
    let request = "POST /body HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: Chunked\r\n\r\n\
        5;ext=\"1\"\r\nhello\r\n001\r\n!\r\n0\r\nTrailer: t\r\n\r\n";
    let responses = server.exchange(format!("{request}{}", get("/behind"))).await;
    assert_eq!(statuses(&responses), [200]);
    assert_eq!(responses[0].text(), "hello!");
    assert!(responses[0].closes_connection());
    assert_eq!(server.handler_state.paths(), ["/body"]);
}

#[tokio::test(start_paused = true)]
async fn pipelined_requests_are_answered_in_order_with_their_own_bodies() {
    let server = Server::start(HttpLimits::default());
    let put = |body: &str| format!("PUT /body HTTP/1.1\r\nHost: h\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let smuggling = get("/smuggled");
    let requests = [
        "\r\n\r\n".to_owned(),
        get("/one"),
        put(&smuggling),
        get("/two"),
        put(""),
        "\r\n".to_owned(),
        put("three"),
        "GET /last HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n".to_owned(),
        get("/never"),
    ]
    .concat();
    let expected = ["/one", &smuggling, "/two", "", "three", "/last"];
    for step in [1, 7, 61, requests.len()] {
        let mut client = server.connect();
        for piece in requests.as_bytes().chunks(step) {
            // The server closes the connection before the last pieces are sent.
            let _ = client.0.write_all(piece).await;
            tokio::task::yield_now().await;
        }
        let responses = client.read_all_responses().await;
        assert_eq!(responses.iter().map(RawResponse::text).collect::<Vec<_>>(), expected, "in steps of {step}");
    }
    assert!(!server.handler_state.paths().contains(&"/smuggled".to_owned()));
    assert!(!server.handler_state.paths().contains(&"/never".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn buffered_unread_body_is_skipped() {
    let server = Server::start(HttpLimits::default());
    let unread = "GET /unread HTTP/1.1\r\nHost: h\r\nContent-Length: 4\r\n\r\nbody";
    let mut client = server.connect();
    assert_eq!(client.round_trip(format!("{unread}{}", get("/next"))).await.text(), "/unread");
    assert_eq!(client.read_response().await.unwrap().text(), "/next");
}

#[tokio::test(start_paused = true)]
async fn large_unread_body_closes_the_connection_without_being_parsed() {
    let server = Server::start(HttpLimits::default());
    let body = get("/smuggled").repeat(10_000);
    let head = format!("POST /unread HTTP/1.1\r\nHost: h\r\nContent-Length: {}\r\n\r\n", body.len());
    let mut client = server.connect();
    let response = client.round_trip(head + &body[..1000]).await;
    assert_eq!((response.status, response.closes_connection()), (200, true));
    let _ = client.0.write_all(&body.as_bytes()[1000..]).await;
    assert!(client.read_response().await.is_none());
    assert_eq!(server.handler_state.paths(), ["/unread"]);
}

#[tokio::test(start_paused = true)]
async fn truncated_request_never_succeeds() {
    let server = Server::start(HttpLimits::default());
    let whole = "PUT /body HTTP/1.1\r\nHost: h\r\nContent-Length: 5\r\n\r\nhello";
    for len in 1..whole.len() {
        let mut client = server.connect();
        client.send(&whole[..len]).await;
        client.0.shutdown().await.unwrap();
        let responses = client.read_all_responses().await;
        assert!(responses.iter().all(|response| response.status == 400), "{len}: {responses:?}");
    }
    assert_eq!(server.get("/alive").await.text(), "/alive");
}

#[tokio::test(start_paused = true)]
async fn continue_is_sent_when_the_handler_reads_the_body() {
    let server = Server::start(HttpLimits::default());
    let mut client = server.connect();
    client.send("PUT /body HTTP/1.1\r\nHost: h\r\nContent-Length: 5\r\nExpect: 100-continue\r\n\r\n").await;
    let mut interim_response = [0; 25];
    client.0.read_exact(&mut interim_response).await.unwrap();
    assert_eq!(&interim_response, b"HTTP/1.1 100 Continue\r\n\r\n");
    assert_eq!(client.round_trip("hello").await.text(), "hello");
}
