//! Tests the HTTP transport against non-Larder and broken servers, whose responses are scripted byte for byte.

use std::{sync::Arc, time::Duration};

use larder_core::{
    ErrorKind, Member, PeerClient, Transport, Value,
    peer::{PeerError, PeerGet, PeerResponse, WriteOp},
    testing::peer::{deadline, found, get_request, write},
};
use larder_peer::http::HttpTransport;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::mpsc,
    time::Instant,
};

/// Starts a TCP server that calls `talk` with each connection and its sequence number. Returns the server's URL.
async fn start_server<Fut>(talk: impl Fn(TcpStream, usize) -> Fut + Send + Sync + 'static) -> String
where
    Fut: Future<Output = ()> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        for number in 0..usize::MAX {
            let (stream, _) = listener.accept().await.unwrap();
            tokio::spawn(talk(stream, number));
        }
    });
    format!("http://{address}")
}

fn link(address: &str) -> Arc<dyn PeerClient> {
    HttpTransport::new().link(&Member::new("b", address)).unwrap()
}

/// Reads one request line and its headers. Returns `None` when the connection is closed.
async fn read_headers(stream: &mut TcpStream) -> Option<String> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.ok()?);
    }
    Some(String::from_utf8(head).unwrap())
}

/// Starts a server that sends the same bytes in response to every request, and optionally keeps the connection open.
async fn start_canned_server(response: &'static [u8], keep_alive: bool) -> String {
    start_server(move |mut stream, _| async move {
        while read_headers(&mut stream).await.is_some() {
            stream.write_all(response).await.unwrap();
            if !keep_alive {
                return;
            }
        }
    })
    .await
}

async fn get_from(response: &'static [u8], keep_alive: bool) -> Result<PeerResponse, PeerError> {
    link(&start_canned_server(response, keep_alive).await).get(get_request("k")).await
}

fn kind_and_message<T: std::fmt::Debug>(outcome: Result<T, PeerError>) -> (ErrorKind, String) {
    match outcome {
        Err(PeerError::Remote(error)) => (error.kind(), error.message().to_owned()),
        other => panic!("expected an answered error: {other:?}"),
    }
}

fn expect_unexplained_error(outcome: Result<PeerResponse, PeerError>) -> (ErrorKind, String) {
    match outcome {
        Err(PeerError::Unexplained(error)) => (error.kind(), error.message().to_owned()),
        other => panic!("expected an error without a reason: {other:?}"),
    }
}

fn assert_failed_after_send<T: std::fmt::Debug>(outcome: &Result<T, PeerError>) {
    assert!(matches!(outcome, Err(PeerError::Unreachable { sent: true, .. })), "{outcome:?}");
}

#[tokio::test]
async fn get_request_has_the_format_go_nodes_expect() {
    let (sender, mut requests) = mpsc::unbounded_channel();
    let address = start_server(move |mut stream, _| {
        let sender = sender.clone();
        async move {
            while let Some(head) = read_headers(&mut stream).await {
                sender.send(head).unwrap();
                stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\n\x0a\x01v").await.unwrap();
            }
        }
    })
    .await;
    let host = address.strip_prefix("http://").unwrap();
    for (member, path) in [
        (address.clone(), "/_groupcache/g/a%20b%2F..%2F%2Bc"),
        (host.to_owned(), "/_groupcache/g/a%20b%2F..%2F%2Bc"),
        (format!("{address}/base"), "/base/_groupcache/g/a%20b%2F..%2F%2Bc"),
        (format!("{address}/"), "//_groupcache/g/a%20b%2F..%2F%2Bc"),
    ] {
        let response = link(&member).get(get_request("a b/../+c")).await;
        assert_eq!(response.unwrap(), found("v"));
        let head = requests.recv().await.unwrap().to_lowercase();
        assert!(head.starts_with(&format!("get {} http/1.1\r\n", path.to_lowercase())), "{head}");
        assert!(head.contains(&format!("\r\nhost: {host}\r\n")), "{head}");
        assert!(!head.contains("content-length") && !head.contains("transfer-encoding"), "{head}");
    }
}

#[test]
fn addresses_are_hosts_with_ports_or_urls() {
    let link = |address: &str| HttpTransport::new().link(&Member::new("b", address)).map(drop);
    for good in
        ["10.0.0.1:8080", "cache-1.local:80", "[::1]:5273", "http://10.0.0.1:8080", "http://cache", "http://h:1/x"]
    {
        assert!(link(good).is_ok(), "{good}");
    }
    for bad in [
        "",
        ":80",
        "cache",
        "http://",
        "http://:80",
        "https://cache",
        "ftp://h:1",
        "h:99999",
        "http://h:99999",
        "h:x",
        "u@h:1",
        "http://u:p@h:1",
        "http://h:1/?q",
        "http://h:1/a b",
        "h h:1",
        "http://http://h:1",
    ] {
        assert!(link(bad).is_err_and(|error| error.is_invalid()), "{bad}");
    }
}

#[tokio::test]
async fn value_from_a_go_node_has_no_metadata() {
    let response =
        b"HTTP/1.1 200 OK\r\nContent-Type: application/x-protobuf\r\nDate: Sat, 01 Jan 2022 00:00:00 GMT\r\n\
        Content-Length: 5\r\n\r\n\x0a\x03abc";
    assert_eq!(get_from(response, true).await.unwrap(), found("abc"));
    let chunked = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n\x0a\x03\r\n3\r\nabc\r\n0\r\n\r\n";
    assert_eq!(get_from(chunked, true).await.unwrap(), found("abc"));
    let until_closed = b"HTTP/1.0 200 OK\r\n\r\n\x0a\x03abc";
    assert_eq!(get_from(until_closed, false).await.unwrap(), found("abc"));
    let nothing = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";
    assert_eq!(get_from(nothing, true).await.unwrap(), found(Value::from("")));
}

#[tokio::test]
async fn errors_from_a_go_node_are_reported_as_unexplained() {
    let failed = b"HTTP/1.1 500 Internal Server Error\r\nContent-Length: 14\r\n\r\nno such table\n";
    assert_eq!(expect_unexplained_error(get_from(failed, true).await), (ErrorKind::Origin, "no such table".into()));
    let no_group = b"HTTP/1.1 404 Not Found\r\nContent-Length: 17\r\n\r\nno such group: g\n";
    assert_eq!(
        expect_unexplained_error(get_from(no_group, true).await),
        (ErrorKind::UnknownGroup, "no such group: g".into())
    );
    let bad = b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n";
    assert_eq!(expect_unexplained_error(get_from(bad, true).await), (ErrorKind::Invalid, "400 Bad Request".into()));
    let long = b"HTTP/1.1 500 Oh\r\nContent-Length: 1000000000\r\n\r\n";
    assert_eq!(expect_unexplained_error(get_from(long, true).await).0, ErrorKind::Origin, "the body must not be read");
}

#[tokio::test]
async fn response_from_a_non_node_counts_as_unreachable() {
    for foreign in [
        &b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 6\r\n\r\n<html>"[..],
        b"HTTP/1.1 301 Moved Permanently\r\nLocation: /_groupcache/g/x\r\nContent-Length: 0\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\n<html>",
        b"SSH-2.0-OpenSSH_9.2\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\nContent-Length: 6\r\n\r\n\x0a\x03abc",
    ] {
        assert_failed_after_send(&get_from(foreign, true).await);
    }
}

#[tokio::test]
async fn truncated_response_counts_as_unreachable() {
    for truncated in [
        &b""[..],
        b"HTTP/1.1 200",
        b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n\x0a\x03a",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n\x0a\x03\r\n3\r\na",
    ] {
        assert_failed_after_send(&get_from(truncated, false).await);
    }
}

#[tokio::test]
async fn oversized_response_is_rejected_before_it_is_read() {
    let announced = b"HTTP/1.1 200 OK\r\nContent-Length: 1000000000\r\n\r\n";
    assert_eq!(kind_and_message(get_from(announced, true).await).0, ErrorKind::TooLarge);
}

#[tokio::test]
async fn endless_response_body_is_rejected() {
    let address = start_server(|mut stream, _| async move {
        read_headers(&mut stream).await;
        let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n").await;
        while stream.write_all(b"10\r\n0123456789abcdef\r\n").await.is_ok() {}
    })
    .await;
    assert_eq!(kind_and_message(link(&address).get(get_request("k")).await).0, ErrorKind::TooLarge);
}

#[tokio::test]
async fn endless_response_headers_are_rejected() {
    let address = start_server(|mut stream, _| async move {
        let _ = stream.write_all(b"HTTP/1.1 200 OK\r\n").await;
        while stream.write_all(b"x-more: and more\r\n").await.is_ok() {}
    })
    .await;
    assert_failed_after_send(&link(&address).get(get_request("k")).await);
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn request_to_a_silent_server_times_out() {
    let address = start_server(|stream, _| async move {
        std::future::pending::<()>().await;
        drop(stream);
    })
    .await;
    let link = link(&address);
    let soon = || Instant::now() + Duration::from_millis(50);
    let get = link.get(PeerGet { deadline: soon(), ..get_request("k") }).await;
    assert!(matches!(get, Err(PeerError::TimedOut)), "{get:?}");
    let mut put = write("k", WriteOp::Delete);
    put.deadline = soon();
    assert!(matches!(link.write(put).await, Err(PeerError::TimedOut)));
    assert!(matches!(link.probe(soon()).await, Err(PeerError::TimedOut)));
}

#[tokio::test]
async fn probe_accepts_any_http_response() {
    let (sender, mut requests) = mpsc::unbounded_channel();
    let address = start_server(move |mut stream, _| {
        let sender = sender.clone();
        async move {
            sender.send(read_headers(&mut stream).await.unwrap()).unwrap();
            stream.write_all(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 12\r\n\r\nbad request\n").await.unwrap();
        }
    })
    .await;
    link(&address).probe(deadline()).await.unwrap();
    assert!(requests.recv().await.unwrap().starts_with("GET /_groupcache/ HTTP/1.1\r\n"));
}

#[tokio::test]
async fn sequential_requests_reuse_one_connection() {
    let address = start_server(|mut stream, number| async move {
        let response = format!("HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\n\x0a\x01{number}");
        while read_headers(&mut stream).await.is_some() {
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    })
    .await;
    let link = link(&address);
    for _ in 0..100 {
        assert_eq!(link.get(get_request("k")).await.unwrap(), found("0"));
    }
}

/// Starts a server that closes its first connection after reading the second request, like an idle timeout racing with
/// a send.
async fn start_closing_server() -> (String, mpsc::UnboundedReceiver<String>) {
    let (sender, requests) = mpsc::unbounded_channel();
    let address = start_server(move |mut stream, number| {
        let sender = sender.clone();
        async move {
            for request_index in 0.. {
                let Some(head) = read_headers(&mut stream).await else { return };
                sender.send(head).unwrap();
                if (number, request_index) == (0, 1) {
                    return;
                }
                let response = format!("HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\n\x0a\x01{number}");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        }
    })
    .await;
    (address, requests)
}

#[tokio::test]
async fn get_on_a_closing_connection_is_retried_on_a_new_one() {
    let (address, mut requests) = start_closing_server().await;
    let link = link(&address);
    assert_eq!(link.get(get_request("k")).await.unwrap(), found("0"));
    assert_eq!(link.get(get_request("k")).await.unwrap(), found("1"));
    drop(link);
    for _ in 0..3 {
        requests.recv().await.unwrap();
    }
    assert!(requests.try_recv().is_err());
}

#[tokio::test]
async fn write_on_a_closing_connection_is_not_retried() {
    let (address, mut requests) = start_closing_server().await;
    let link = link(&address);
    assert_eq!(link.get(get_request("k")).await.unwrap(), found("0"));
    assert_failed_after_send(&link.write(write("k", WriteOp::Delete)).await);
    assert_eq!(link.get(get_request("k")).await.unwrap(), found("1"));
    let mut lines = Vec::new();
    while let Ok(head) = requests.try_recv() {
        lines.push(head.lines().next().unwrap().to_owned());
    }
    let get = "GET /_groupcache/g/k HTTP/1.1";
    assert_eq!(lines, [get, "DELETE /v1/groups/g/keys/k HTTP/1.1", get]);
}

#[tokio::test]
async fn write_to_a_go_node_fails_as_read_only() {
    let go = b"HTTP/1.1 404 Not Found\r\nContent-Type: text/plain\r\nContent-Length: 19\r\n\r\n404 page not found\n";
    let outcome = link(&start_canned_server(go, true).await).write(write("k", WriteOp::Delete)).await;
    assert_eq!(kind_and_message(outcome).0, ErrorKind::ReadOnly);
    let proxy = b"HTTP/1.1 502 Bad Gateway\r\nContent-Length: 6\r\n\r\n<html>";
    assert_failed_after_send(&link(&start_canned_server(proxy, true).await).write(write("k", WriteOp::Delete)).await);
}

#[tokio::test]
async fn unparsable_response_is_not_retried() {
    let (sender, mut requests) = mpsc::unbounded_channel();
    let address = start_server(move |mut stream, _| {
        let sender = sender.clone();
        async move {
            for response in
                [&b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\n\x0a\x01v"[..], b"SSH-2.0-OpenSSH_9.2\r\n\r\n"]
            {
                sender.send(read_headers(&mut stream).await.unwrap()).unwrap();
                stream.write_all(response).await.unwrap();
            }
        }
    })
    .await;
    let link = link(&address);
    assert_eq!(link.get(get_request("k")).await.unwrap(), found("v"));
    assert_failed_after_send(&link.get(get_request("k")).await);
    assert!(requests.try_recv().is_ok() && requests.try_recv().is_ok() && requests.try_recv().is_err());
}

#[tokio::test]
async fn long_media_type_is_accepted() {
    let address = start_server(|mut stream, _| async move {
        while read_headers(&mut stream).await.is_some() {
            let media_type = "t".repeat(30_000);
            let head = format!("HTTP/1.1 200 OK\r\nLarder-Value-Type: {media_type}\r\nContent-Length: 3\r\n\r\n");
            stream.write_all(head.as_bytes()).await.unwrap();
            stream.write_all(b"\x0a\x01v").await.unwrap();
        }
    });
    let response = link(&address.await).get(get_request("k")).await;
    assert_eq!(response.unwrap(), found(Value::from("v").with_content_type("t".repeat(30_000))));
}

#[tokio::test]
async fn write_with_oversized_headers_fails_as_too_large() {
    let refused =
        start_canned_server(b"HTTP/1.1 431 Request Header Fields Too Large\r\nContent-Length: 0\r\n\r\n", false).await;
    let put = write("k", WriteOp::Put { value: "v".into(), ttl: None });
    assert_eq!(kind_and_message(link(&refused).write(put).await).0, ErrorKind::TooLarge);
}
