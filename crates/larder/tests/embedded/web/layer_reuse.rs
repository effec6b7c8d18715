//! Revalidation, stale responses, ranges, encodings and purges, with paused time.

use std::{sync::Arc, time::Duration};

use axum::{Router, body::Body, extract::Request, http::HeaderMap, routing::get};
use futures_util::{StreamExt, future::join_all, stream};
use larder::{
    CacheLayer, Node, TestCluster,
    cluster::Static,
    core::peer::Condition,
    internal::{ProxyOptions, proxy_layer},
    setup::Member,
    untyped::Group,
};
use tokio::{
    net::TcpListener,
    time::{Instant, advance, sleep, timeout},
};
use tower_service::Service;

use super::layer_rules::{App, FRESH, Outcome, SECOND};

const TAGGED: &str =
    "GET /a\nx-cache-control: max-age=10, stale-while-revalidate=10, stale-if-error=60\nx-cache-tag: t";

async fn proxy() -> App {
    App::on(TestCluster::new().start_node(Node::builder()).await.unwrap(), &Arc::default(), as_proxy)
}

async fn three_proxies() -> [App; 3] {
    let runs = Arc::default();
    TestCluster::new().start_nodes().await.unwrap().map(|node| App::on(node, &runs, as_proxy))
}

fn as_proxy(pages: &Group) -> CacheLayer {
    proxy_layer(pages.core().clone(), &ProxyOptions::default())
}

/// Sends thirty requests at once, spread over the nodes.
pub(super) async fn crowd(apps: &[App], head: &str) -> Vec<Outcome> {
    join_all(apps.iter().cycle().take(30).map(|app| app.send(head))).await
}

#[tokio::test(start_paused = true)]
async fn one_node_revalidates_an_expired_page_for_all() {
    let (apps, request) = (three_proxies().await, format!("GET /a\n{FRESH}\nx-etag: \"v\"\nx-seconds: 2"));
    apps[0].send(&format!("{request}\nx-link: old\nx-age: 50")).await;
    advance(SECOND * 10).await;
    let replies = crowd(&apps, &format!("{request}\nx-link: new")).await;
    assert!(replies.iter().all(|it| (it.status, it.run) == (200, Some(1)) && it.headers["link"] == "new"));
    let revalidated = replies.iter().filter(|it| it.cache_status() == "fwd=stale; fwd-status=304; stored");
    assert_eq!((revalidated.count(), apps[0].run_count()), (1, 2));
    assert_eq!(apps[1].send("GET /a").await.cache_status(), "hit; ttl=60");
}

#[tokio::test(start_paused = true)]
async fn revalidated_page_has_the_tags_of_both_responses() {
    for tag in ["old", "new"] {
        let (app, request) = (proxy().await, format!("GET /a\n{FRESH}\nx-etag: \"v\"\nx-cache-tag: "));
        app.send(&format!("{request}old")).await;
        advance(SECOND * 60).await;
        app.expect(&[(&format!("{request}new"), 1), ("GET /a", 1)]).await;
        app.pages.invalidate_tags([tag]).await.unwrap();
        app.expect(&[("GET /a", 3)]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn stale_page_is_served_at_once_during_one_refresh() {
    let apps = three_proxies().await;
    apps[0].send(TAGGED).await;
    advance(SECOND * 11).await;
    let (started, replies) = (Instant::now(), crowd(&apps, &format!("{TAGGED}\nx-seconds: 2")).await);
    assert!(replies.iter().all(|it| it.run == Some(1) && it.cache_status().ends_with("detail=stale")));
    assert!(started.elapsed() < SECOND);
    sleep(SECOND * 5).await;
    assert_eq!((apps[2].send("GET /a").await.run, apps[0].run_count()), (Some(2), 2));
}

#[tokio::test(start_paused = true)]
async fn library_serves_stale_pages_only_if_asked_to() {
    for (app, run) in [(App::start(|cache| cache).await, 2), (App::start(CacheLayer::serve_stale).await, 1)] {
        app.send(TAGGED).await;
        advance(SECOND * 11).await;
        assert_eq!(app.send(TAGGED).await.run, Some(run));
    }
}

#[tokio::test(start_paused = true)]
async fn stale_page_replaces_errors_until_it_is_purged() {
    let (apps, failing) = (three_proxies().await, "GET /a\nx-status: 503\nx-seconds: 2");
    apps[0].send(TAGGED).await;
    advance(SECOND * 30).await;
    assert!(crowd(&apps, failing).await.iter().all(|it| (it.status, it.run) == (200, Some(1))));
    assert_eq!(apps[0].run_count(), 2);
    apps[1].pages.invalidate_tags(["t"]).await.unwrap();
    apps[0].expect(&[(TAGGED, 3)]).await;
    advance(SECOND * 30).await;
    let purge = async {
        sleep(SECOND).await;
        apps[1].pages.invalidate_tags(["t"]).await.unwrap();
    };
    let (reply, ()) = tokio::join!(apps[0].send(failing), purge);
    assert_eq!((reply.status, reply.run), (503, Some(4)));
}

#[tokio::test(start_paused = true)]
async fn after_any_failure_the_stale_page_is_served_without_waiting_until_its_window_ends() {
    for (status, max_age) in [(408, 1), (429, 1), (504, 1), (504, 0), (508, 1), (522, 1)] {
        let (apps, failing) = (three_proxies().await, format!("GET /a\nx-status: {status}\nx-seconds: 3"));
        apps[0].send(&format!("GET /a\nx-cache-control: max-age={max_age}, stale-if-error=60")).await;
        sleep(SECOND * 20).await;
        assert_eq!(apps[0].send(&failing).await.run, Some(1), "{status}");
        for round in 1..4 {
            let started = Instant::now();
            assert!(crowd(&apps, &failing).await.iter().all(|reply| reply.run == Some(1)));
            assert!(started.elapsed() < SECOND, "{status}");
            sleep(SECOND * 5).await;
            assert_eq!(apps[0].run_count(), 2 + round, "it is still revalidated");
        }
        advance(SECOND * 60).await;
        assert_eq!(apps[1].send(&failing).await.status, status);
    }
}

#[tokio::test(start_paused = true)]
async fn refresh_that_turns_out_personal_ends_the_stale_page_and_is_not_shared() {
    let app = proxy().await;
    app.send(&format!("{TAGGED}\nx-cache-control: public\nx-etag: \"v\"")).await;
    advance(SECOND * 11).await;
    assert!(!app.send("GET /a\ncookie: a\nx-set-cookie: b").await.headers.contains_key("set-cookie"));
    sleep(SECOND).await;
    let reply = app.send("GET /a").await;
    assert_eq!((reply.run, reply.headers.get("set-cookie")), (Some(3), None));
}

#[tokio::test(start_paused = true)]
async fn page_without_a_lifetime_is_revalidated_for_each_anonymous_request() {
    let (app, request) = (proxy().await, "GET /a\nx-cache-control: no-cache, public\nx-etag: \"v\"");
    let [cookie, token] = ["cookie", "authorization"].map(|name| format!("{request}\n{name}: x"));
    app.expect(&[(&cookie, 1), (request, 2), (request, 2), (&cookie, 4), (&token, 5), (request, 2)]).await;
    let started = Instant::now();
    crowd(std::slice::from_ref(&app), &format!("{request}\nx-seconds: 2")).await;
    assert_eq!((started.elapsed(), app.run_count()), (SECOND * 2, 36));
    let dated = "GET /b\nx-cache-control: no-cache\nx-last-modified: Sun, 09 Sep 2001 01:46:40 GMT";
    assert_eq!(app.send(dated).await.cache_status(), "fwd=uri-miss");
}

#[tokio::test(start_paused = true)]
async fn failing_page_is_tried_by_a_few_and_holds_back_only_anonymous_waiters() {
    let (apps, failing) = (three_proxies().await, "GET /a\nx-status: 500\nx-seconds: 1");
    apps[0].send(&format!("{failing}\ncookie: a")).await;
    let replies = crowd(&apps, failing).await;
    let mut own_pages = Vec::from_iter(replies.iter().filter(|it| it.status == 500).map(|it| it.run.unwrap()));
    own_pages.sort_unstable();
    assert_eq!(own_pages, [2, 3, 4]);
    assert_eq!(replies.iter().filter(|it| (it.status, it.run) == (503, None)).count(), 27);
    for other in [format!("{failing}\ncookie: a"), failing.replace("GET", "POST")] {
        let started = Instant::now();
        assert!(crowd(&apps, &other).await.iter().all(|it| it.status == 500));
        assert!(started.elapsed() < SECOND * 2);
    }
    apps[0].send(failing).await;
    let (runs, replies) = (apps[0].run_count(), crowd(&apps, &format!("GET /a\n{FRESH}\nx-seconds: 1")).await);
    assert!(replies.iter().all(|it| (it.status, it.run) == (200, Some(runs + 1))));
}

#[tokio::test(start_paused = true)]
async fn visitors_of_a_hanging_page_wait_for_two_timeouts_at_most() {
    for seconds in [2, 60] {
        let runs = Arc::default();
        let options = || ProxyOptions { upstream_timeout: Some(SECOND * seconds), ..ProxyOptions::default() };
        let nodes: [Node; 2] = TestCluster::new().start_nodes().await.unwrap();
        let apps = nodes.map(|node| App::on(node, &runs, |pages| proxy_layer(pages.core().clone(), &options())));
        let hanging = format!("GET /a\nx-status: 504\nx-seconds: {seconds}");
        let visit = async |number: u32| {
            sleep(SECOND * seconds * number / 4).await;
            let started = Instant::now();
            let status = apps[number as usize % 2].send(&hanging).await.status;
            assert!(matches!(status, 503 | 504), "{status}");
            started.elapsed()
        };
        let longest = join_all((0..10).map(visit)).await.into_iter().max().unwrap();
        assert!(longest.as_secs() <= u64::from(2 * seconds), "{longest:?}");

        // A page that has not failed may take longer.
        let slow = format!("GET /b\n{FRESH}\nx-seconds: 7");
        assert!(crowd(&apps, &slow).await.iter().all(|it| it.status == 200));
    }
}

#[tokio::test(start_paused = true)]
async fn slow_page_is_requested_once_even_if_its_first_client_leaves() {
    let (apps, slow, started) = (three_proxies().await, format!("GET /a\n{FRESH}\nx-seconds: 30"), Instant::now());
    assert!(timeout(SECOND, apps[0].send(&slow)).await.is_err());
    let with_cookie = async { (apps[1].send("GET /a\ncookie: a").await.run, started.elapsed().as_secs()) };
    let (replies, with_cookie) = tokio::join!(crowd(&apps, &slow), with_cookie);
    assert!(replies.iter().all(|it| it.run == Some(1)));
    assert_eq!((with_cookie, started.elapsed().as_secs()), ((Some(2), 1), 30));
}

#[tokio::test(start_paused = true)]
async fn nobody_waits_for_the_ticket_of_a_member_that_has_left() {
    // One of these pages has an owner that stays.
    let (apps, pages) = (three_proxies().await, Vec::from_iter((0..8).map(|page| format!("GET /{page}\n{FRESH}"))));
    for page in &pages {
        assert!(timeout(SECOND, apps[0].send(&format!("{page}\nx-seconds: 600"))).await.is_err());
    }
    let [App { node, .. }, survivor, _other] = apps;
    node.shutdown().await;
    let started = Instant::now();
    join_all(pages.iter().map(|page| survivor.send(page))).await;
    assert_eq!(started.elapsed().as_secs(), 0);
}

#[tokio::test(start_paused = true)]
async fn range_of_a_whole_file_fills_the_proxys_cache() {
    let (app, request) =
        (proxy().await, format!("GET /a\n{FRESH}\nrange: bytes=0-\nx-accept-ranges: bytes\nx-content-length: 1"));
    for reply in [app.send(&request).await, app.send(&request).await] {
        assert_eq!(
            (reply.status, reply.run, reply.headers["content-range"].as_bytes()),
            (206, Some(1), &b"bytes 0-0/1"[..])
        );
    }
}

#[tokio::test(start_paused = true)]
async fn proxy_waits_half_a_second_at_most_for_a_silent_owner() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let members = Static::new([Member::new("b", silent.local_addr().unwrap().to_string())]).unwrap();
    let app = App::on(Node::builder().name("a").membership(members).start().await.unwrap(), &Arc::default(), as_proxy);
    for request in ["GET /a", "HEAD /a", "GET /a\ncookie: a", "POST /a"] {
        let started = Instant::now();
        assert_eq!(app.send(request).await.status, 200);
        assert!(started.elapsed() < SECOND / 2, "{request}: {:?}", started.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn proxy_keys_pages_by_the_url_that_a_load_balancer_reports() {
    let headers =
        ["x-forwarded-proto: https", "x-forwarded-host: a", "x-forwarded-prefix: a", "forwarded: for=1;host=a"];
    let (app, requests) = (proxy().await, headers.map(|header| format!("GET /a\n{header}")));
    app.expect(&Vec::from_iter(requests.iter().map(String::as_str).zip(1..))).await;
    app.expect(&[("GET /a\nforwarded: for=2;host=a\nx-forwarded-for: 2", 4)]).await;
    app.cache.invalidate_prefix("a", "/").await.unwrap();
    app.expect(&[(&requests[0], 1), (&requests[1], 5), (&requests[3], 6)]).await;
    let in_order = |first: usize, second: usize| format!("GET /a\n{}\n{}", headers[first], headers[second]);
    app.expect(&[(&in_order(0, 1), 7), (&in_order(1, 0), 7)]).await;
    app.expect(&[("GET /a\nx-forwarded-host: a,b,c,d", 8), ("GET /a\nx-forwarded-host: a,b,c,d", 9)]).await;
}

#[tokio::test(start_paused = true)]
async fn range_is_cut_from_a_cached_body() {
    let app = App::start(|cache| cache).await;
    app.send(&format!("GET /a\n{FRESH}\nx-len: 10\nx-etag: \"v\"")).await;
    for (headers, expected) in [
        ("bytes=-2", (206, Some("bytes 8-9/10"), "2")),
        ("bytes=8-\nif-range: \"v\"", (206, Some("bytes 8-9/10"), "2")),
        ("bytes=8-\nif-range: W/\"v\"", (200, None, "10")),
        ("bytes=10-", (416, Some("bytes */10"), "0")),
    ] {
        let reply = app.send(&format!("GET /a\nrange: {headers}")).await;
        let header = |name| reply.headers.get(name).map(|value| value.to_str().unwrap());
        assert_eq!((reply.status, header("content-range"), header("content-length").unwrap()), expected, "{headers}");
        assert_eq!(reply.run, (reply.status != 416).then_some(1));
    }
}

#[tokio::test(start_paused = true)]
async fn each_encoding_of_the_handler_has_one_variant() {
    let browser = "gzip, deflate, br, zstd";
    // Each request has what the client accepts, what the handler would choose for it, and the run that answers.
    for requests in [
        [(browser, "gzip", 1), ("GZIP;q=0.5", "gzip", 1), ("", "", 2), ("gzip;q=0.0", "", 2), ("br, gzip", "gzip", 1)],
        [("identity", "", 1), (browser, "br", 2), ("gzip", "gzip", 3), ("br, gzip", "br", 2), ("deflate", "", 1)],
        [("gzip", "br", 1), ("gzip", "br", 1), (browser, "br", 2), ("", "", 3), (browser, "br", 2)],
    ] {
        let heads = requests.map(|(accepted, chosen, _)| {
            format!("GET /a\nx-vary: accept-encoding\naccept-encoding: {accepted}\nx-content-encoding: {chosen}")
        });
        let expected = Vec::from_iter(heads.iter().map(String::as_str).zip(requests.map(|(.., run)| run)));
        App::start(|cache| cache).await.expect(&expected).await;
    }
}

#[tokio::test(start_paused = true)]
async fn stream_is_cached_on_request_without_holding_back_its_client() {
    let handler = get(async |request: HeaderMap| {
        let pieces = stream::iter(["a", "b"]).then(async |piece| {
            sleep(SECOND).await;
            Ok::<_, !>(piece)
        });
        ([("content-type", request["type"].clone())], Body::from_stream(pieces))
    });
    for (buffers, media_type, is_cached) in
        [(true, "a/b", true), (false, "a/b", false), (true, "Text/Event-Stream; a", false)]
    {
        let app = App::start(|cache| if buffers { cache.buffer_streams() } else { cache }).await;
        let mut router = Router::new().route("/", handler.clone()).layer(app.cache.clone().default_ttl(SECOND * 60));
        let mut send =
            async || router.call(Request::get("/").header("type", media_type).body(Body::empty()).unwrap()).await;
        let started = Instant::now();
        let first = send().await.unwrap().into_body().into_data_stream().next().await.unwrap().unwrap();
        assert_eq!((&first[..], started.elapsed()), (&b"a"[..], SECOND));
        // The first client has left by now.
        let (second, body) = send().await.unwrap().into_parts();
        assert_eq!(second.headers.contains_key("age"), is_cached, "{media_type}");
        assert_eq!(axum::body::to_bytes(body, 2).await.unwrap(), "ab");
    }
}

#[tokio::test(start_paused = true)]
async fn tags_and_prefixes_purge_the_pages_that_have_them() {
    let app = App::start(|cache| cache).await;
    let pages = ["/b/1\nx-surrogate-key: s t", "/b/c/2?q\nx-cache-tag: u,t\nx-vary: a", "/bc\nx-larder-tags: s t, u"];
    let pages = pages.map(|page| format!("GET {page}\nhost: h"));
    let expect = async |runs: [usize; 3]| app.expect(&Vec::from_iter(pages.iter().map(String::as_str).zip(runs))).await;
    expect([1, 2, 3]).await;
    app.pages.invalidate_tags(["t"]).await.unwrap();
    expect([4, 5, 3]).await;
    app.pages.invalidate_tags(["s t"]).await.unwrap();
    app.cache.invalidate_prefix("other", "/").await.unwrap();
    expect([4, 5, 6]).await;
    app.cache.invalidate_prefix("H", "/b/").await.unwrap();
    expect([7, 8, 6]).await;
}

#[tokio::test(start_paused = true)]
async fn response_in_flight_during_a_purge_of_its_new_tag_is_not_stored() {
    // The slow request holds a ticket, adds a variant, replaces a marker, or replaces or revalidates a response.
    let expired = "GET /a\nx-cache-control: max-age=1";
    let (with_window, with_validator) = (format!("{expired}, stale-if-error=60"), format!("{expired}\nx-etag: \"v\""));
    for (before, slow) in
        [("GET /b", ""), ("GET /b", "\nx-vary: a"), ("GET /a", ""), (&with_window, ""), (&with_validator, "")]
    {
        for node in 0..3 {
            let apps = three_proxies().await;
            apps[0].send(before).await;
            advance(SECOND * 2).await;
            let purge = async {
                sleep(SECOND).await;
                apps[0].pages.invalidate_tags(["t"]).await.unwrap();
            };
            let slow = format!("{TAGGED}\nx-seconds: 2{slow}");
            let (reply, ()) = tokio::join!(apps[node].send(&slow), purge);
            assert!(!reply.cache_status().contains("stored"), "{before}");
            assert_eq!(apps[1].send(TAGGED).await.run, Some(3), "{before}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn response_whose_put_arrives_just_after_a_purge_is_not_served() {
    for reader in 0..3 {
        let (apps, time) = (three_proxies().await, Duration::from_secs(5));
        apps[0].send(TAGGED).await;
        let group = apps[0].pages.core();
        let mut page = group.scan(0, b"", 10, time).await.unwrap();
        while page.keys.is_empty() {
            page = group.scan(page.cursor, b"", 10, time).await.unwrap();
        }
        let value = group.get(&page.keys[0], time).await.unwrap().value.unwrap();
        apps[0].pages.invalidate_tags(["t"]).await.unwrap();
        group.put(&page.keys[0], value, None, Condition::Always, time).await.unwrap();
        assert_eq!(apps[reader].send(TAGGED).await.run, Some(2));
    }
}
