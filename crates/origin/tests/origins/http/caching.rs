//! Validators and lifetimes: the response headers that decide how long a value is used.

use std::{
    collections::HashSet,
    sync::atomic::{AtomicUsize, Ordering},
};

use futures_util::future::join_all;
use larder_core::peer::Condition;

use super::*;
use crate::{behind::TIMEOUT, spellings};

#[tokio::test]
async fn content_type_and_etag_are_kept() {
    let server = Server::start(|_| MockResponse::new("200 OK\r\nContent-Type: text/plain\r\nETag: W/\"7\"", "x")).await;
    let value = value(load(&origin(&server), "k").await.unwrap());
    assert_eq!(value.content_type(), Some("text/plain"));
    assert_eq!(value.validator(), Some("W/\"7\""));
}

#[tokio::test]
async fn etag_is_revalidated_and_304_means_unchanged() {
    let server = Server::start(|received| match received.header("If-None-Match")[..] {
        [] => MockResponse::new("200 OK\r\nETag: \"1\"\r\nCache-Control: max-age=9", "x"),
        [_] => MockResponse::Keep(b"HTTP/1.1 304 Not Modified\r\nCache-Control: max-age=9\r\n\r\n".into()),
        _ => panic!("sent twice"),
    })
    .await;
    let config = HttpConfig::new(format!("http://{}/{{key}}", server.addr())).respect_cache_control(true);
    let origin = HttpOrigin::new(config).unwrap();
    let first = value(load(&origin, "k").await.unwrap());
    let again = revalidate(&origin, "k", first).await.unwrap();
    assert_eq!(again, Loaded { found: Found::Unchanged, ttl: Some(Duration::from_secs(9)) });
    assert_eq!(server.requests()[1].header("If-None-Match"), ["\"1\""]);
    assert_eq!(server.connections(), 1);

    revalidate(&origin, "k", Value::from("no etag")).await.unwrap();
    assert!(server.requests()[2].header("If-None-Match").is_empty());
}

#[tokio::test]
async fn cache_control_sets_the_ttl_unless_it_is_ignored() {
    let server = Server::start(|received| match received.target() {
        "/v/kept" => MockResponse::new("200 OK\r\nCache-Control: max-age=60\r\nAge: 20", "x"),
        "/v/not-kept" => MockResponse::new("200 OK\r\nCache-Control: no-store", "x"),
        "/v/missing" => MockResponse::new("404 Not Found\r\nCache-Control: max-age=3", ""),
        _ => MockResponse::new("200 OK", "x"),
    })
    .await;
    let config = HttpConfig::new(format!("http://{}/v/{{key}}", server.addr()));
    let respecting = HttpOrigin::new(config.clone().respect_cache_control(true)).unwrap();
    let ignoring = HttpOrigin::new(config.respect_cache_control(false)).unwrap();
    for (name, seconds) in [("kept", Some(40)), ("not-kept", Some(0)), ("missing", Some(3)), ("silent", None)] {
        assert_eq!(load(&respecting, name).await.unwrap().ttl, seconds.map(Duration::from_secs), "{name}");
        assert_eq!(load(&origin(&server), name).await.unwrap().ttl, seconds.map(Duration::from_secs), "{name}");
        assert_eq!(load(&ignoring, name).await.unwrap().ttl, None, "{name}");
    }
    let only_shortens = [origin(&server), respecting].map(|origin| origin.only_shortens_lifetimes());
    assert_eq!(only_shortens, [true, false]);
}

#[tokio::test]
async fn s_maxage_alone_leaves_the_groups_stale_if_error_by_default() {
    for (directives, window) in [("s-maxage=60", None), ("s-maxage=60, must-revalidate", Some(Duration::ZERO))] {
        let server =
            Server::start(move |_| MockResponse::new(&format!("200 OK\r\nCache-Control: {directives}"), "x")).await;
        assert_eq!(value(load(&origin(&server), "k").await.unwrap()).reuse().stale_if_error, window, "{directives}");
    }
}

#[tokio::test]
async fn lifetime_behind_a_bare_redirect_leaves_the_groups_stale_windows_by_default() {
    for (max_age, ttl) in [(60, 60), (3_600, 300)] {
        let server = Server::start(move |received| match received.target() {
            "/moved" => MockResponse::new("302 Found\r\nLocation: /page", ""),
            _ => MockResponse::new(&format!("200 OK\r\nCache-Control: max-age={max_age}"), "x"),
        })
        .await;
        let config = HttpConfig::new(format!("http://{}/{{key}}", server.addr())).follow_redirects(1);
        let loaded = load(&HttpOrigin::new(config).unwrap(), "moved").await.unwrap();
        assert_eq!((loaded.ttl, value(loaded).expiry()), (Some(Duration::from_secs(ttl)), None));
    }
}

#[tokio::test]
async fn private_response_or_request_body_in_an_older_snapshot_is_refused() {
    let config = HttpConfig::new("http://origin/{key}");
    let [default, as_before] = [config.clone(), config.respect_cache_control(false).read_back(false)]
        .map(|config| HttpOrigin::new(config).unwrap());
    let age = Duration::from_secs(3);
    let keep = |seconds| Reuse { clients_keep: Some(Duration::from_secs(seconds)), ..Reuse::default() };
    for (reuse, was_put, is_accepted) in [
        (keep(60), false, true),
        (keep(2), false, false),
        (Reuse { no_store: true, ..Reuse::default() }, false, false),
        (Reuse::default(), true, false),
    ] {
        let value = Value::from("x").with_reuse(reuse);
        assert_eq!(default.accepts_from_older_snapshot(&value, age, was_put), is_accepted, "{reuse:?}");
        assert!(as_before.accepts_from_older_snapshot(&value, age, was_put), "{reuse:?}");
    }
}

#[tokio::test]
async fn only_cookies_that_are_not_ignored_prevent_caching_and_are_reported() {
    for (headers, is_cached, reported) in [
        ("Set-Cookie: AWSALB=1\r\nSet-Cookie: AWSALBCORS=1; Path=/", true, None),
        ("Set-Cookie: AWSALB=1\r\nSet-Cookie: session=AWSALB", false, Some("\"session\"")),
        ("Set-Cookie: session=1\r\nCache-Control: private", false, None),
        ("Set-Cookie: session=1\r\nSurrogate-Control: no-store", false, None),
    ] {
        let server = Server::start(move |_| MockResponse::new(&format!("200 OK\r\n{headers}"), "x")).await;
        let config = HttpConfig::new(format!("http://{}/{{key}}", server.addr())).ignore_cookies(["AWSALB*"]);
        let origin = HttpOrigin::new(config).unwrap();
        assert_eq!(load(&origin, "k").await.unwrap().ttl.is_none(), is_cached, "{headers}");
        assert_eq!(origin.blocking_cookies().as_deref(), reported, "{headers}");
    }
    let error = HttpConfig::new("http://origin/{key}").ignore_cookies(["a=b"]).check().unwrap_err();
    assert_eq!(error.setting(), "ignore_cookies");
}

#[tokio::test]
async fn client_lifetime_applies_even_if_cache_control_is_ignored() {
    let cache_control = "max-age=60, stale-while-revalidate=9, stale-if-error=8";
    let server = Server::start(move |received| match received.target() {
        "/v/public" => MockResponse::new(&format!("200 OK\r\nCache-Control: {cache_control}\r\nAge: 20"), "x"),
        "/v/shared" => MockResponse::new("200 OK\r\nCache-Control: max-age=5, s-maxage=60", "x"),
        "/v/no-cache" => MockResponse::new("200 OK\r\nCache-Control: no-cache", "x"),
        "/v/private" => MockResponse::new("200 OK\r\nCache-Control: private, max-age=60", "x"),
        _ => MockResponse::new("200 OK", "x"),
    })
    .await;
    let config = HttpConfig::new(format!("http://{}/v/{{key}}", server.addr()));
    let respecting = HttpOrigin::new(config.clone().respect_cache_control(true)).unwrap();
    let ignoring = HttpOrigin::new(config.respect_cache_control(false)).unwrap();
    let seconds = |seconds| Some(Duration::from_secs(seconds));
    let keep = |clients_keep, no_store| Reuse { clients_keep, no_store, ..Reuse::default() };
    let never_stale = |reuse| Reuse { stale_while_revalidate: seconds(0), stale_if_error: seconds(0), ..reuse };
    let windows = Reuse { stale_while_revalidate: seconds(9), stale_if_error: seconds(8), ..Reuse::default() };
    for (name, respected, ignored) in [
        // Here the ttl already limits how long clients may cache the value.
        ("public", windows, keep(seconds(40), false)),
        ("shared", never_stale(keep(seconds(5), false)), keep(seconds(5), false)),
        ("no-cache", never_stale(keep(seconds(0), false)), keep(seconds(0), false)),
        ("private", never_stale(keep(seconds(0), true)), keep(seconds(0), true)),
        ("silent", Reuse::default(), Reuse::default()),
    ] {
        assert_eq!(value(load(&respecting, name).await.unwrap()).reuse(), respected, "{name}");
        assert_eq!(value(load(&ignoring, name).await.unwrap()).reuse(), ignored, "{name}");
    }
}

#[tokio::test]
async fn expires_applies_when_max_age_is_missing() {
    const MINUTE: &str = "Date: Sun, 06 Nov 1994 08:49:37 GMT\r\nExpires: Sun, 06 Nov 1994 08:50:37 GMT";
    for (headers, seconds) in [
        (MINUTE.to_owned(), 60),
        (MINUTE.replace("GMT", "+0000"), 60),
        (MINUTE.replace("GMT", "UTC"), 60),
        (MINUTE.replace("GMT", "+0100"), 0),
        (format!("{MINUTE}\r\nAge: 20\r\nCache-Control: public"), 40),
        (format!("{MINUTE}\r\nCache-Control: max-age=600"), 600),
        (format!("{MINUTE}\r\nCache-Control: s-maxage=5"), 5),
        (MINUTE.replace("08:50", "08:40"), 0),
        ("Expires: -1".to_owned(), 0),
        ("Expires: Sun, 06 Nov 1994 08:50:37 GMT".to_owned(), 0),
        ("Expires: Fri, 31 Dec 9999 23:59:59 GMT".to_owned(), 1 << 31),
    ] {
        let head = format!("200 OK\r\n{headers}");
        let server = Server::start(move |_| MockResponse::new(&head, "x")).await;
        let config = HttpConfig::new(format!("http://{}/v/{{key}}", server.addr()));
        let respecting = HttpOrigin::new(config.clone()).unwrap();
        let ignoring = HttpOrigin::new(config.respect_cache_control(false)).unwrap();
        let lifetime = Some(Duration::from_secs(seconds));
        assert_eq!(load(&respecting, "k").await.unwrap().ttl, lifetime, "{headers}");
        let ignored = load(&ignoring, "k").await.unwrap();
        assert_eq!((ignored.ttl, value(ignored).reuse().clients_keep), (None, lifetime), "{headers}");
    }
}

#[tokio::test]
async fn status_304_can_update_the_cache_policy() {
    let server = Server::start(|received| match received.header("If-None-Match")[..] {
        [] => MockResponse::new("200 OK\r\nETag: \"1\"\r\nCache-Control: max-age=60", "x"),
        _ => MockResponse::Keep(b"HTTP/1.1 304 Not Modified\r\nCache-Control: no-store\r\n\r\n".into()),
    })
    .await;
    let first = value(load(&origin(&server), "k").await.unwrap());
    let again = value(revalidate(&origin(&server), "k", first).await.unwrap());
    assert_eq!((&again[..], again.validator(), again.reuse().no_store), (&b"x"[..], Some("\"1\""), true));
}

#[tokio::test]
async fn response_for_one_client_is_private_unless_cache_control_is_ignored() {
    for (header, is_private) in [
        ("Cache-Control: private, max-age=60", true),
        ("Cache-Control: no-store", true),
        ("Cache-Control: max-age=60\r\nVary: Accept, *", true),
        ("Set-Cookie: session=1\r\nCache-Control: public, max-age=60", true),
        ("Surrogate-Control: no-store", true),
        ("CDN-Cache-Control: max-age=60\r\nSurrogate-Control: no-store", true),
        ("CDN-Cache-Control: private\r\nCache-Control: max-age=60", true),
        ("CDN-Cache-Control: max-age=60\r\nCache-Control: no-store", true),
        ("Cache-Control: public; max-age=60", true),
        ("Surrogate-Control: content=\"ESI/1.0\"", false),
        ("Cache-Control: no-cache\r\nVary: Accept", false),
    ] {
        let server = Server::start(move |received| match received.target() {
            "/page" => MockResponse::new(&format!("200 OK\r\n{header}"), "x"),
            "/moved" => MockResponse::new(&format!("302 Found\r\nLocation: /public\r\n{header}"), ""),
            _ => MockResponse::new("200 OK\r\nCache-Control: max-age=60", "x"),
        })
        .await;
        let config = HttpConfig::new(format!("http://{}/{{key}}", server.addr())).follow_redirects(1);
        let respecting = HttpOrigin::new(config.clone()).unwrap();
        let ignoring = HttpOrigin::new(config.respect_cache_control(false)).unwrap();
        for name in ["page", "moved"] {
            let loaded = load(&respecting, name).await.unwrap();
            let (ttl, value) = (loaded.ttl, value(loaded));
            let is_uncached = ttl.or(value.expiry()) == Some(Duration::ZERO);
            assert_eq!(is_uncached && value.reuse().no_store, is_private, "{name}: {header}");
            assert_eq!(load(&ignoring, name).await.unwrap().ttl, None, "{name}: {header}");
        }
    }
}

#[tokio::test]
async fn cookie_on_a_304_or_on_the_way_to_a_404_prevents_caching() {
    let server = Server::start(|received| match received.target() {
        "/same" => MockResponse::Keep(b"HTTP/1.1 304 Not Modified\r\nSet-Cookie: session=1\r\n\r\n".into()),
        "/missing" => MockResponse::new("404 Not Found\r\nSet-Cookie: session=1", ""),
        "/moved" => MockResponse::new("301 Moved\r\nLocation: /gone\r\nSet-Cookie: session=1", ""),
        _ => MockResponse::new("404 Not Found", ""),
    })
    .await;
    let config = HttpConfig::new(format!("http://{}/{{key}}", server.addr())).follow_redirects(1);
    let origin = HttpOrigin::new(config).unwrap();
    let renewed = revalidate(&origin, "same", Value::new("x").with_validator("\"1\"")).await.unwrap();
    assert_eq!((renewed.ttl, value(renewed).reuse().no_store), (Some(Duration::ZERO), true));
    for name in ["missing", "moved"] {
        assert_eq!(load(&origin, name).await.unwrap(), Loaded::nothing().with_ttl(Duration::ZERO), "{name}");
    }
}

#[tokio::test]
async fn headers_for_cdns_shorten_the_lifetime_but_do_not_extend_it() {
    for (headers, seconds) in [
        ("CDN-Cache-Control: max-age=5\r\nCache-Control: max-age=60", Some(5)),
        ("CDN-Cache-Control: max-age=600\r\nCache-Control: max-age=60", Some(60)),
        ("Surrogate-Control: no-cache\r\nCache-Control: max-age=60", Some(0)),
        ("Surrogate-Control: max-age=0", Some(0)),
        ("Surrogate-Control: max-age=31536000, stale-if-error=60", None),
    ] {
        let server = Server::start(move |_| MockResponse::new(&format!("200 OK\r\n{headers}"), "x")).await;
        let loaded = load(&origin(&server), "k").await.unwrap();
        assert_eq!(loaded.ttl, seconds.map(Duration::from_secs), "{headers}");
        assert!(value(loaded).reuse().stale_if_error.is_none_or(|window| window.is_zero()), "{headers}");
    }
}

#[tokio::test]
async fn response_with_a_cookie_reaches_one_caller_also_after_a_write() {
    let tokens = AtomicUsize::new(0);
    let server = Server::start(move |_| {
        MockResponse::new("200 OK\r\nSet-Cookie: session=1", tokens.fetch_add(1, Ordering::Relaxed).to_string())
    })
    .await;
    let nodes = spellings::start(None, || origin(&server)).await;
    nodes[0].group.put("written", Value::from("v"), None, Condition::Always, TIMEOUT).await.unwrap();
    for name in ["written", "loaded"] {
        let answers = join_all(nodes.iter().cycle().take(12).map(|node| node.get(name))).await;
        assert_eq!(answers.iter().flatten().collect::<HashSet<_>>().len(), 12, "{name}");
    }
}

const MODIFIED: &str = "Sun, 06 Nov 1994 08:49:37 GMT";

#[tokio::test]
async fn last_modified_is_the_validator_without_an_etag() {
    let server = Server::start(|received| {
        let date = if received.target() == "/v/just-now" { MODIFIED } else { "Sun, 06 Nov 1994 08:49:38 GMT" };
        match received.header("If-Modified-Since")[..] {
            [MODIFIED] => MockResponse::Keep(b"HTTP/1.1 304 Not Modified\r\n\r\n".into()),
            _ => MockResponse::new(&format!("200 OK\r\nLast-Modified: {MODIFIED}\r\nDate: {date}"), "x"),
        }
    })
    .await;
    let origin = origin(&server);
    let first = value(load(&origin, "k").await.unwrap());
    assert_eq!(revalidate(&origin, "k", first).await.unwrap().found, Found::Unchanged);
    assert!(server.requests()[1].header("If-None-Match").is_empty());
    // No validator, because the value could change again within the same second.
    assert_eq!(value(load(&origin, "just-now").await.unwrap()).validator(), None);
}

/// Many servers return 304 for any file that is not newer.
#[tokio::test]
async fn file_replaced_by_an_older_one_is_reloaded() {
    const OLDER: &str = "Sat, 05 Nov 1994 08:49:37 GMT";
    let server = Server::start(|received| {
        let is_kept = received.target() == "/v/kept";
        match received.header("If-Modified-Since")[..] {
            [_] => {
                let date = if is_kept { MODIFIED } else { OLDER };
                MockResponse::Keep(format!("HTTP/1.1 304 Not Modified\r\nLast-Modified: {date}\r\n\r\n").into())
            }
            _ => MockResponse::new(&format!("200 OK\r\nLast-Modified: {OLDER}\r\nDate: {MODIFIED}"), "older"),
        }
    })
    .await;
    let origin = origin(&server);
    let previous = || Value::new("newer").with_validator(MODIFIED);
    assert_eq!(revalidate(&origin, "kept", previous()).await.unwrap().found, Found::Unchanged);
    let loaded = value(revalidate(&origin, "replaced", previous()).await.unwrap());
    assert_eq!((&loaded[..], loaded.validator()), (&b"older"[..], Some(OLDER)));
    assert_eq!(server.requests().len(), 3);
}
