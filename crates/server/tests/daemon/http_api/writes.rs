//! PUT and DELETE headers, in the forms that real programs and browsers send.

use std::time::Duration;

use crate::http_api::{api::TestNode, client::RawResponse};

const KEY: &str = "/v1/groups/plain/keys/k";

async fn put(daemon: &TestNode, headers: &str, body: &str) -> RawResponse {
    daemon.request("PUT", KEY, headers, body).await
}

#[tokio::test(start_paused = true)]
async fn put_with_content_range_is_rejected() {
    let daemon = TestNode::start().await;
    put(&daemon, "", "the whole value").await;
    // `curl -C 4 -T file` resumes an upload this way.
    let refused = put(&daemon, "Content-Range: bytes 4-14/15\r\n", "whole value").await;
    assert_eq!((refused.status, &*refused.problem()), (400, "bad-request"));
    assert_eq!(daemon.get(KEY).await.text(), "the whole value");
}

#[tokio::test(start_paused = true)]
async fn content_encoding_is_rejected_with_advice() {
    let daemon = TestNode::start().await;
    for coding in ["gzip", "br, identity", "GZIP"] {
        let refused = put(&daemon, &format!("Content-Encoding: {coding}\r\nContent-Type: text/plain\r\n"), "x").await;
        assert_eq!((refused.status, &*refused.problem()), (415, "content-encoding"), "{coding}");
        assert_eq!(refused.header("accept-encoding"), "identity");
        assert!(refused.text().contains("application/gzip"), "{}", refused.text());
    }
    assert_eq!(daemon.get(KEY).await.status, 404);
    for (path, body) in
        [("/v1/groups/plain/get-many", "{}"), ("/v1/groups/plain/invalidate", "{}"), ("/v1/locks/l", "{}")]
    {
        assert_eq!(daemon.request("POST", path, "Content-Encoding: gzip\r\n", body).await.status, 415, "{path}");
    }
    assert_eq!(put(&daemon, "Content-Encoding: identity\r\n", "x").await.status, 204);
}

#[tokio::test(start_paused = true)]
async fn idempotency_key_cannot_be_reused_for_a_different_write() {
    let daemon = TestNode::start().await;
    let key = "Idempotency-Key: 1\r\n";
    let first = put(&daemon, key, "one").await;
    for (method, body) in [("PUT", "two"), ("PUT", ""), ("DELETE", "")] {
        let refused = daemon.request(method, KEY, key, body).await;
        assert_eq!((refused.status, &*refused.problem()), (422, "idempotency-key-reused"), "{method} {body}");
    }
    let again = put(&daemon, &format!("{key}Larder-Timeout-Ms: 500\r\n"), "one").await;
    assert_eq!((again.status, again.header("etag")), (204, first.header("etag")));
    assert_eq!(daemon.get(KEY).await.text(), "one");
    let deleted = daemon.request("DELETE", KEY, "Idempotency-Key: 2\r\n", "").await;
    assert_eq!((deleted.status, daemon.get(KEY).await.status), (204, 404));
    assert_eq!(daemon.request("DELETE", KEY, "Idempotency-Key: 2\r\n", "").await.status, 204);
    assert_eq!(put(&daemon, "Idempotency-Key: 2\r\n", "").await.status, 422, "an empty value is not a delete");
}

#[tokio::test(start_paused = true)]
async fn if_match_accepts_wildcard_and_lists() {
    let daemon = TestNode::start().await;
    let any = "If-Match: *\r\n";
    assert_eq!(put(&daemon, any, "0").await.problem(), "version-mismatch", "there is none");
    let one = put(&daemon, "", "1").await.header("etag").to_owned();
    assert_eq!(put(&daemon, any, "2").await.status, 204);
    let two = daemon.get(KEY).await.header("etag").to_owned();
    for (list, status) in [
        (format!("If-Match: {one}, \"a,b\"\r\n"), 412),
        // If-Match uses strong comparison, so a weak tag never matches.
        (format!("If-Match: W/{two}, {one}\r\n"), 412),
        (format!("If-Match: {one}\r\nIf-Match: \"x\" ,, {two}\r\n"), 204),
    ] {
        assert_eq!(put(&daemon, &list, "3").await.status, status, "{list}");
    }
    assert_eq!(daemon.request("DELETE", KEY, any, "").await.status, 204);
    assert_eq!(daemon.request("DELETE", KEY, any, "").await.status, 412);
}

#[tokio::test(start_paused = true)]
async fn if_none_match_on_a_write_accepts_lists() {
    let daemon = TestNode::start().await;
    let one = put(&daemon, "If-None-Match: \"a\"\r\n", "1").await;
    assert_eq!(one.status, 204, "a missing key matches no tag");
    let one = one.header("etag");
    for (headers, status) in [
        (format!("If-None-Match: \"a\", {one}\r\n"), 412),
        // If-None-Match uses weak comparison, which ignores the `W/` prefix.
        (format!("If-None-Match: W/{one}\r\n"), 412),
        (format!("If-Match: *\r\nIf-None-Match: {one}\r\n"), 412),
        ("If-Match: *\r\nIf-None-Match: *\r\n".to_owned(), 412),
        ("If-None-Match: \"a\", W/\"b\"\r\n".to_owned(), 204),
    ] {
        assert_eq!(put(&daemon, &headers, "2").await.status, status, "{headers}");
    }
    for wrong in ["a", "\"a", "\"a\" \"b\"", "*, \"a\"", ""] {
        for name in ["If-Match", "If-None-Match"] {
            assert_eq!(put(&daemon, &format!("{name}: {wrong}\r\n"), "3").await.status, 400, "{name}: {wrong}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn idempotent_retry_with_a_version_list_gets_the_original_response() {
    let daemon = TestNode::start().await;
    let one = put(&daemon, "", "1").await.header("etag").to_owned();
    let headers = format!("Idempotency-Key: 1\r\nIf-Match: {one}, \"a\"\r\n");
    let first = put(&daemon, &headers, "2").await;
    let again = put(&daemon, &headers, "2").await;
    assert_eq!((first.status, again.status), (204, 204));
    assert_eq!(first.header("etag"), again.header("etag"));
}

/// The `help` link must not depend on the request path.
#[tokio::test(start_paused = true)]
async fn problem_help_link_is_the_same_from_every_path() {
    let daemon = TestNode::start().await;
    let mut helps = Vec::new();
    for path in ["/v1/groups/nobody/keys/k", "/v1/groups/nobody/keys/a/b/c", "/v1/cluster/owner/nobody/k"] {
        helps.push(daemon.get(path).await.json()["help"].as_str().unwrap().to_owned());
    }
    assert_eq!(helps, ["/problems/unknown-group"; 3]);
    let page = daemon.get(&helps[0]).await;
    assert_eq!((page.status, page.header("content-type")), (200, "text/plain; charset=utf-8"));
    assert!(page.text().contains("There is no such group."), "{}", page.text());
    assert_eq!(daemon.get("/problems/none-such").await.problem(), "unknown-path");
}

/// curl, wget and Python's urllib send the form content type by default, regardless of the body.
#[tokio::test(start_paused = true)]
async fn default_form_content_type_is_not_stored() {
    let daemon = TestNode::start().await;
    for (sent, stored) in [
        ("application/x-www-form-urlencoded", "application/octet-stream"),
        ("Application/X-WWW-Form-Urlencoded ", "application/octet-stream"),
        ("application/x-www-form-urlencoded; charset=utf-8", "application/x-www-form-urlencoded; charset=utf-8"),
        ("text/plain", "text/plain"),
    ] {
        put(&daemon, &format!("Content-Type: {sent}\r\n"), "x").await;
        assert_eq!(daemon.get(KEY).await.header("content-type"), stored, "{sent}");
    }
}

/// Windows programs often write a byte order mark.
#[tokio::test(start_paused = true)]
async fn byte_order_mark_before_json_is_ignored() {
    let daemon = TestNode::start().await;
    put(&daemon, "", "x").await;
    let many = daemon.request("POST", "/v1/groups/plain/get-many", "", "\u{feff}{\"keys\":[\"k\"]}").await;
    assert_eq!(many.json()["values"]["k"], "eA==");
    let deleted = daemon.request("POST", "/v1/groups/plain/invalidate", "", "\u{feff} {\"keys\":[\"k\"]}").await;
    assert_eq!((deleted.status, daemon.get(KEY).await.status), (204, 404));
    assert_eq!(daemon.request("POST", "/v1/locks/l", "", "\u{feff}{}").await.status, 200);
}

#[tokio::test(start_paused = true)]
async fn zero_ttl_is_rejected_and_the_old_value_remains() {
    let daemon = TestNode::start().await;
    put(&daemon, "", "old").await;
    for zero in ["Larder-Ttl-Ms: 0\r\n", "Cache-Control: max-age=0\r\n", "Origin: http://h\r\nLarder-Ttl-Ms: 0\r\n"] {
        let refused = put(&daemon, zero, "new").await;
        assert_eq!((refused.status, &*refused.problem()), (400, "bad-request"), "{zero}");
        assert!(refused.text().contains("DELETE"), "{}", refused.text());
    }
    assert_eq!(daemon.get(KEY).await.text(), "old");
}

/// With `cache: "no-cache"`, `fetch` adds `Cache-Control: max-age=0` to any request (Fetch, "HTTP-network-or-cache
/// fetch"). Browsers also add `Origin` to every request other than GET and HEAD.
#[tokio::test(start_paused = true)]
async fn max_age_zero_added_by_a_browser_is_ignored() {
    let daemon = TestNode::start().await;
    let browsers = [
        "Origin: http://127.0.0.1:8080\r\nCache-Control: max-age=0\r\n",
        "Origin: null\r\ncache-control: max-age=0\r\n",
        "Sec-Fetch-Mode: cors\r\nCache-Control: max-age=0\r\n",
    ];
    for headers in browsers {
        assert_eq!(put(&daemon, headers, "new").await.status, 204, "{headers}");
        tokio::time::sleep(Duration::from_secs(1)).await;
        let response = daemon.get(KEY).await;
        assert_eq!((response.text(), response.header("larder-ttl-ms")), ("new", ""), "the group's ttl should apply");
    }
    let explicit = put(&daemon, "Origin: http://h\r\nCache-Control: max-age=5\r\n", "x").await;
    assert_eq!(explicit.status, 204);
    assert!(!daemon.get(KEY).await.header("larder-ttl-ms").is_empty());
}

#[tokio::test(start_paused = true)]
async fn if_match_on_a_read_gives_only_the_named_version() {
    let daemon = TestNode::start().await;
    assert_eq!(daemon.request("GET", KEY, "If-Match: *\r\n", "").await.status, 404);
    let old = put(&daemon, "", "1").await.header("etag").to_owned();
    let new = put(&daemon, "", "2").await.header("etag").to_owned();
    for (tags, status) in [
        ("*".to_owned(), 200),
        (format!("{old}, {new}"), 200),
        (old.clone(), 412),
        (format!("W/{new}"), 412),
        (format!("{old}\r\nIf-None-Match: {new}"), 412),
        (format!("{new}\r\nIf-None-Match: {new}"), 304),
        ("unquoted".to_owned(), 400),
    ] {
        for method in ["GET", "HEAD"] {
            let response = daemon.request(method, KEY, &format!("If-Match: {tags}\r\n"), "").await;
            assert_eq!(response.status, status, "{method} {tags}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn utf16_json_is_accepted_and_invalid_json_gets_advice() {
    let daemon = TestNode::start().await;
    let get_many = async |body: &[u8]| daemon.request("POST", "/v1/groups/plain/get-many", "", body).await;
    for text in ["{\"keys\":[\"süd “🦀”\"]}", "\u{feff}{\"keys\":[\"süd “🦀”\"]}\r\n"] {
        for order in [u16::to_le_bytes, u16::to_be_bytes] {
            let body: Vec<u8> = text.encode_utf16().flat_map(order).collect();
            assert_eq!(get_many(&body).await.json()["missing"][0], "süd “🦀”");
        }
    }
    for (body, expected) in [
        (&b"{\"keys\":[\"s\xfcd\"]}"[..], "found the byte 0xFC: save the file as UTF-8"),
        (b"\xff\xfe{\0\"", "UTF-16 that is cut off"),
        ("{“keys”:[]}".as_bytes(), "typographic quotation mark: write"),
        ("{\r\n\"keys\":[\"ü\",\u{a0}\"b\"]}".as_bytes(), "(U+00A0): write a plain one"),
        ("\u{200b}{}".as_bytes(), "(U+200B): delete it"),
        (b"```json\n{}\n```", "delete their lines"),
        (b"{\n// ours\n}", "delete the comment"),
        (b"'{}'", "no single quotes"),
        (b"{\"keys\":[],}", "trailing comma"),
        (b"", "it is empty"),
    ] {
        let refused = get_many(body).await;
        assert!(refused.status == 400 && refused.text().contains(expected), "{}", refused.text());
    }
}
