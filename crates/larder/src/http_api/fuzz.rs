//! Fuzzes the headers and the JSON bodies of the client API, through its handler.

use bytes::Bytes;
use http::{HeaderValue, Request};
use http_body_util::Full;
use larder_core::{testing::fuzz::cases, trace::TraceContext};
use larder_peer::security::RemoteEnd;

use super::NodeApi;
use crate::Node;

const KEY: &str = "/v1/groups/g/keys/k";

/// The method, the path, and the header that carries the input, or else the body.
const CORPUS: [(&str, &str, &str, &str); 13] = [
    ("PUT", KEY, "if-match", r#""0123456789abcdef01234567", W/"x""#),
    ("GET", KEY, "if-none-match", r#"*, "0123456789abcdef01234567""#),
    ("PUT", KEY, "cache-control", r#"no-cache, max-age=60, private="a,b""#),
    ("PUT", KEY, "larder-ttl-ms", "1500"),
    ("PUT", KEY, "larder-tags", "a, b,c"),
    ("PUT", KEY, "idempotency-key", r#""8e03978e""#),
    ("PUT", KEY, "content-type", "text/plain; charset=utf-8"),
    ("DELETE", KEY, "larder-fill", "0123456789abcdef01234567;failed"),
    ("GET", KEY, "larder-timeout-ms", "1000"),
    ("POST", "/v1/groups/g/get-many", "", r#"{"keys":["a","\u00e9"],"keys_b64":["/w=="]}"#),
    ("POST", "/v1/groups/g/invalidate", "", r#"{"keys":["a"],"tags":["t"],"all":false}"#),
    ("POST", "/v1/locks/job", "", r#"{"ttl_ms":100,"wait_ms":0}"#),
    ("PUT", "/v1/locks/job", "", r#"{"token":"0123456789abcdef"}"#),
];

#[tokio::test(start_paused = true)]
async fn fuzz_headers_and_bodies() {
    let node = Node::builder().start().await.unwrap();
    let _group = node.plain_group("g").open().unwrap();
    let api = NodeApi::new(node.core().clone(), node.locks().clone(), node.draining(), node.security().clone());
    for case in cases(&CORPUS.map(|(.., input)| input), 3_000) {
        let (method, path, header, _) = CORPUS[case.entry];
        let request = Request::builder().method(method).uri(path);
        let request = match HeaderValue::from_bytes(&case.bytes) {
            _ if header.is_empty() => request.body(Full::new(Bytes::copy_from_slice(&case.bytes))),
            Ok(value) => request.header(header, value).body(Full::default()),
            Err(_) => continue,
        };
        let status = api.answer_client(request.unwrap(), &RemoteEnd::default()).await.status();
        assert!(!status.is_server_error() || status == 504, "{status}");
    }
}

#[test]
fn fuzz_traceparent() {
    let header = "0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    for case in cases(&[format!("00-{header}"), format!("01-{header}-more")], 3_000) {
        let Some(context) = TraceContext::from_traceparent(&case.bytes) else { continue };
        assert_eq!(TraceContext::from_traceparent(context.to_string().as_bytes()), Some(context));
        assert_eq!(context.to_string().as_bytes()[2..53], case.bytes.trim_ascii()[2..53]);
    }
}
