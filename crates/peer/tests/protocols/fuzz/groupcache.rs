//! Fuzzes the groupcache protocol: the paths and headers of requests, and whole responses to gets and writes.

use std::sync::Arc;

use http::{HeaderMap, HeaderValue, StatusCode};
use http_body_util::BodyExt;
use larder_core::{
    Member, Transport,
    peer::{PeerGet, PeerResponse, WriteOp},
    testing::{
        fuzz::cases,
        peer::{EchoNode, get_request, write},
    },
};
use larder_peer::http::{HttpTransport, groupcache, headers, path};
use larder_testkit::clock::FrozenClock;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy, sink},
    net::TcpListener,
    sync::watch,
};

use crate::node::WALL_MS;

const VALUE_LEN_MAX: usize = 20;

#[tokio::test]
async fn fuzz_requests() {
    // A path, a timeout and a role.
    for case in cases(&["/_groupcache/g/a%20b%2F%ff 250 stand-in", "/_groupcache/users/42 60000 owner"], 2_000) {
        let mut parts = case.bytes.splitn(3, |byte| *byte == b' ');
        let raw_path = String::from_utf8_lossy(parts.next().unwrap());
        let values = [headers::TIMEOUT_MS, headers::ASKED_AS].into_iter().zip(parts);
        let request: HeaderMap =
            values.filter_map(|(name, value)| Some((name, HeaderValue::from_bytes(value).ok()?))).collect();
        let response = groupcache::serve(&EchoNode, &FrozenClock(WALL_MS), &raw_path, &request).await;
        if response.status() != StatusCode::OK {
            assert!(response.status() == StatusCode::BAD_REQUEST && !case.is_intact, "{response:?}");
            continue;
        }
        let decoded = path::decode(&raw_path).unwrap();
        let key = decoded.splitn(4, |byte| *byte == b'/').nth(3).unwrap();
        assert!(response.into_body().collect().await.unwrap().to_bytes().ends_with(key));
    }
}

#[tokio::test]
async fn fuzz_responses() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let member = Member::new("b", listener.local_addr().unwrap().to_string());
    let (response, current) = watch::channel(Vec::new());
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let response = current.borrow().clone();
            tokio::spawn(async move {
                stream.read_u8().await?;
                stream.write_all(&response).await?;
                stream.shutdown().await?;
                // Closing with unread bytes would reset the connection.
                copy(&mut stream, &mut sink()).await
            });
        }
    });
    let meta = "ETag: \"00000000000100000000002a\"\r\nLarder-Load-Start: 1\r\nLarder-Age-Ms: 5\r\nLarder-Ttl-Ms: 900";
    let corpus = [
        (format!("200 OK\r\n{meta}\r\nCache-Control: max-age=3\r\nLarder-Value-Type: a/b"), "\x18\x07\x0a\x05value"),
        ("200 OK".to_owned(), "\x0a\x05value\x11\0\0\0\0\0\0\0\0"),
        (format!("404 Not Found\r\nLarder-Error: not-found\r\n{meta}"), "no such key\n"),
        ("503 Busy\r\nLarder-Error: overloaded\r\nRetry-After: 1".to_owned(), r#"{"type":"overloaded","detail":"x"}"#),
    ]
    // Without a length, a body ends with the connection, so every mutation of it reaches the message's parser.
    .map(|(head, body)| format!("HTTP/1.1 {head}\r\nConnection: close\r\n\r\n{body}"));
    for case in cases(&corpus, 300) {
        response.send_replace(case.bytes.clone());
        let link = HttpTransport::new().link(&member).unwrap();
        let got = Arc::clone(&link).get(PeerGet { value_len_max: VALUE_LEN_MAX, ..get_request("k") }).await;
        if let Ok(PeerResponse::Found { value: Some(value), .. }) = &got {
            assert!(value.len() <= VALUE_LEN_MAX && (**value == *b"value" || !case.is_intact));
        }
        let written = link.write(write("k", WriteOp::Delete)).await;
        if case.is_intact {
            assert_eq!((got.is_ok(), written.is_ok()), (case.entry < 3, case.entry < 2), "{got:?}, {written:?}");
        }
    }
}
