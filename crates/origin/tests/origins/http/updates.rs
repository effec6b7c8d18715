//! Puts and deletes, and what their responses say about the outcome.

use super::*;

/// Runs a write with a timeout, so that a hang fails the test.
async fn apply(origin: &HttpOrigin, update: Update) -> Result<(), UpdateError> {
    timeout_at(update.deadline, origin.update(update)).await.expect("the change was not answered")
}

#[tokio::test]
async fn headers_may_hold_more_than_ascii() {
    let server = Server::start(|_| MockResponse::new("204 No Content", "")).await;
    let config = HttpConfig::new(format!("http://{}/{{key}}", server.addr())).header("X-Site", "Café");
    let value = Value::from("menu").with_content_type("text/plain; name=é");
    apply(&HttpOrigin::new(config).unwrap(), store::update(&key("k"), Change::Put(value), 3)).await.unwrap();
    let seen = ["X-Site", "Content-Type"].map(|name| server.requests()[0].header(name).join(", "));
    assert_eq!(seen, ["Café", "text/plain; name=é"]);
}

#[tokio::test]
async fn put_sends_body_content_type_version_and_idempotency_key() {
    let server = Server::start(|_| MockResponse::new("204 No Content", "")).await;
    let config = HttpConfig::new(format!("http://{}/v/{{key}}?full=1", server.addr())).header("Authorization", "token");
    let origin = HttpOrigin::new(config).unwrap();
    let value = Value::from("{}").with_content_type("application/json");
    let first = store::update(&key("a/b"), Change::Put(value), 3);
    apply(&origin, Update { idempotency_key: Some("once".into()), ..first }).await.unwrap();
    apply(&origin, put(&key(".a"), "", 4)).await.unwrap();
    apply(&origin, delete(&key("a/b"), 5)).await.unwrap();

    let received = server.requests();
    let seen: Vec<_> =
        received.iter().map(|received| (received.method(), received.target(), received.body())).collect();
    assert_eq!(
        seen,
        [("PUT", "/v/a%2Fb?full=1", &b"{}"[..]), ("PUT", "/v/.a?full=1", b""), ("DELETE", "/v/a%2Fb?full=1", b"")]
    );
    let headers = ["Content-Type", "Content-Length", "Larder-Version", "Idempotency-Key", "Authorization"];
    let seen = received.iter().map(|received| headers.map(|name| received.header(name).join(", ")));
    let versions = [3, 4, 5].map(|sequence| version(sequence).to_string());
    let [third, fourth, fifth] = versions.each_ref().map(String::as_str);
    let expected = [
        ["application/json", "2", third, "once", "token"],
        ["", "0", fourth, fourth, "token"],
        ["", "", fifth, fifth, "token"],
    ];
    assert_eq!(seen.collect::<Vec<_>>(), expected.map(|line| line.map(str::to_owned)));
}

#[tokio::test]
async fn status_code_determines_the_write_outcome() {
    #[derive(Clone, Copy, PartialEq, Debug)]
    enum WriteOutcome {
        Applied,
        Refused,
        Retryable,
        Conflict,
        Unknown,
    }
    use WriteOutcome::{Applied, Conflict, Refused, Retryable, Unknown};
    // Each status with the expected outcomes of a PUT and a DELETE.
    let statuses = [
        ("200 OK", Applied, Applied),
        ("201 Created", Applied, Applied),
        ("202 Accepted", Applied, Applied),
        ("204 No Content", Applied, Applied),
        ("303 See Other\r\nLocation: /", Unknown, Unknown),
        ("308 Permanent Redirect\r\nLocation: /", Unknown, Unknown),
        ("400 Bad Request", Refused, Refused),
        ("401 Unauthorized", Retryable, Retryable),
        ("403 Forbidden", Retryable, Retryable),
        ("404 Not Found", Refused, Applied),
        ("405 Method Not Allowed", Refused, Refused),
        ("408 Request Timeout", Unknown, Unknown),
        ("409 Conflict", Conflict, Conflict),
        ("410 Gone", Refused, Applied),
        ("412 Precondition Failed", Conflict, Conflict),
        ("413 Content Too Large", Refused, Refused),
        ("423 Locked", Retryable, Retryable),
        ("425 Too Early", Retryable, Retryable),
        ("429 Too Many Requests", Retryable, Retryable),
        ("500 Internal Server Error", Unknown, Unknown),
        ("502 Bad Gateway", Unknown, Unknown),
        ("503 Service Unavailable", Unknown, Unknown),
        ("999 hunter2", Unknown, Unknown),
    ];
    for (status, on_put, on_delete) in statuses {
        let server = Server::start(move |_| {
            MockResponse::Close(format!("HTTP/1.1 {status}\r\nX-Why: {SECRET}\r\nConnection: close\r\n\r\n").into())
        })
        .await;
        let origin = origin(&server);
        for (update, expected) in [(put(&key("k"), "v", 1), on_put), (delete(&key("k"), 2), on_delete)] {
            let response = apply(&origin, update).await;
            let text = response.as_ref().err().map(UpdateError::to_string).unwrap_or_default();
            assert!(!text.contains(SECRET), "{text}");
            let outcome = match response {
                Ok(()) => Applied,
                Err(UpdateError::Refused(_)) => Refused,
                Err(UpdateError::Unreached(_)) => Retryable,
                Err(UpdateError::Conflict) => Conflict,
                Err(UpdateError::Unknown(_)) => Unknown,
            };
            assert_eq!(outcome, expected, "{status}: {text}");
            assert!(matches!(outcome, Applied | Conflict) || text.contains(&status[..3]), "{text}");
        }
        assert_eq!(server.requests().len(), 2, "{status}");
    }
}

#[tokio::test]
async fn flush_is_a_conflict_only_if_the_origin_shows_a_version_that_is_not_older() {
    let header = |sequence| format!("\r\nLarder-Version: {}", version(sequence));
    let malformed = "\r\nLarder-Version: z".to_owned();
    let cases = [(String::new(), false), (malformed, false), (header(4), false), (header(5), true), (header(6), true)];
    for status in ["409 Conflict", "412 Precondition Failed"] {
        for (header, is_conflict) in &cases {
            let head = format!("{status}{header}");
            let server = Server::start(move |_| MockResponse::new(&head, "duplicate email")).await;
            let results = origin(&server).flush_and_confirm(vec![put(&key("k"), "v", 5)]).await;
            let [Err(error)] = &results[..] else { panic!("{results:?}") };
            if *is_conflict {
                assert!(matches!(error, UpdateError::Conflict), "{status}{header}: {error:?}");
            } else {
                assert!(matches!(error, UpdateError::Refused(_)) && !error.is_premature(), "{header}: {error:?}");
                assert_eq!(error.reason(), Some("duplicate email"));
            }
        }
    }
}

#[tokio::test]
async fn write_is_never_resent_after_a_broken_response() {
    let broken = Mutex::new(vec![
        MockResponse::Close(b"SSH-2.0-hunter2\r\n\r\n".into()),
        MockResponse::Close(b"HTTP/1.1 20".into()),
        MockResponse::Close(Vec::new()),
    ]);
    let len = broken.lock().unwrap().len();
    let server = Server::start(move |received| match received.method() {
        "GET" => MockResponse::new("200 OK", "x"),
        _ => broken.lock().unwrap().pop().unwrap(),
    })
    .await;
    let origin = origin(&server);
    for generated in 1..=len {
        // Make the write reuse a connection, which is when HTTP clients tend to retry.
        load(&origin, "k").await.unwrap();
        let response = apply(&origin, put(&key("k"), "v", 1)).await;
        assert!(matches!(response, Err(UpdateError::Unknown(_))), "{response:?}");
        assert_eq!(server.requests().iter().filter(|received| received.method() == "PUT").count(), generated);
    }
}

#[tokio::test]
async fn write_to_an_unreachable_origin_is_retryable() {
    let server = Server::start_on_own_ip(|_| MockResponse::Close(Vec::new())).await;
    let origin = origin(&server);
    drop(server);
    tokio::task::yield_now().await;
    let response = apply(&origin, put(&key("k"), "v", 1)).await;
    let Err(UpdateError::Unreached(error)) = response else { panic!("{response:?}") };
    assert!(error.to_string().contains("can't be reached"), "{error}");
}

#[tokio::test]
async fn invalid_idempotency_key_is_refused_without_sending() {
    let server = Server::start(|_| MockResponse::new("200 OK", "")).await;
    let update = Update { idempotency_key: Some("a\r\nb: c".into()), ..put(&key("k"), "v", 1) };
    let response = apply(&origin(&server), update).await;
    assert!(matches!(response, Err(UpdateError::Refused(_))), "{response:?}");
    assert!(server.requests().is_empty());
}

#[test]
fn put_is_read_back_unless_that_is_turned_off() {
    let config = HttpConfig::new("http://127.0.0.1/{key}");
    let configs = [config.clone(), config.read_back(false)];
    assert_eq!(configs.map(|config| HttpOrigin::new(config).unwrap().reads_back()), [true, false]);
}
