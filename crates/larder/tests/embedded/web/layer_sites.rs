//! What ordinary sites need: rules for cookies and queries, compression, and old pages while the handler hangs.

use std::{io::read_to_string, sync::Arc};

use flate2::read::GzDecoder;
use larder::{
    TestCluster,
    core::stats::Source,
    internal::{ProxyOptions, proxy_layer},
};
use tokio::time::{Instant, advance, sleep};

use super::{
    layer_reuse::crowd,
    layer_rules::{App, FRESH, Outcome, SECOND},
};

const TEXT: &str = "GET /a\nx-cache-control: max-age=60\nx-content-type: text/html\nx-len: 5000\nx-etag: \"v\"";
const GZIP: &str = "accept-encoding: br, gzip";

async fn three_proxies() -> [App; 3] {
    let runs = Arc::default();
    let options = || ProxyOptions { compresses: true, caches_errors: true, ..ProxyOptions::default() };
    let nodes = TestCluster::new().start_nodes().await.unwrap();
    nodes.map(|node| App::on(node, &runs, |pages| proxy_layer(pages.core().clone(), &options())))
}

/// Returns the run that has produced a compressed body.
fn gzipped_run(reply: &Outcome) -> usize {
    let described = ["content-encoding", "vary", "content-length"].map(|name| &reply.headers[name]);
    assert_eq!(described, ["gzip", "Accept-Encoding", &reply.body.len().to_string()]);
    read_to_string(GzDecoder::new(&*reply.body)).unwrap().parse().unwrap()
}

#[tokio::test(start_paused = true)]
async fn handler_sees_ignored_cookies_and_parameters_only_in_requests_that_bypass_the_cache() {
    let app = App::start(|cache| {
        cache.bypass_cookies(["user_*"]).ignore_cookies(["_g*"]).ignore_query(["utm_*"]).bypass_paths(["/admin/*"])
    })
    .await;
    for (head, run, seen) in [
        ("GET /a?utm_a=1\ncookie: _ga=\"; user_1=a", 1, "/a?utm_a=1 _ga=\"; user_1=a"),
        ("GET /a?utm_a=1\ncookie: _ga=1", 2, "/a -"),
        ("GET /a\ncookie: _ga=2", 2, "/a -"),
        ("GET /a\ncookie: _ga=2\ncookie: user_1=a", 3, "/a _ga=2"),
        ("POST /a?utm_b\ncookie: _ga=1; user_1=a", 4, "/a?utm_b _ga=1; user_1=a"),
        ("GET /a\ncookie: a=1; _ga=1;b=2", 5, "/a a=1; b=2"),
        ("GET /admin/?utm_a\ncookie: _ga=1", 6, "/admin/?utm_a _ga=1"),
        ("GET /admin/?utm_a", 7, "/admin/?utm_a -"),
        ("GET /nested/a?b&utm_a", 8, "/a?b -"),
        ("GET /nested/a?b", 8, "/a?b -"),
    ] {
        let reply = app.send(&format!("{head}\nx-cache-control: s-maxage=60")).await;
        assert_eq!((reply.run, reply.headers["seen"].to_str().unwrap()), (Some(run), seen), "{head}");
    }
}

#[tokio::test(start_paused = true)]
async fn text_is_rendered_once_and_compressed_only_for_clients_that_accept_it() {
    for first in [GZIP, "accept: */*"] {
        let apps = three_proxies().await;
        apps[0].send(&format!("{TEXT}\n{first}")).await;
        for app in &apps {
            assert_eq!(gzipped_run(&app.send(&format!("GET /a\n{GZIP}")).await), 1);
            sleep(SECOND).await;
            let plain = app.send("GET /a\naccept-encoding: gzip;q=0").await;
            assert!(plain.run == Some(1) && plain.headers["etag"] == "\"v\"" && plain.headers.contains_key("vary"));
            assert_eq!(app.send("HEAD /a").await.headers["content-length"], "5000");
            let range = app.send(&format!("GET /a\n{GZIP}\nrange: bytes=-2")).await;
            assert!(range.body == "01" && range.headers["content-range"] == "bytes 4998-4999/5000");
        }
        assert!(apps.iter().all(|app| app.pages.core().store_stats().bytes() < 2_000));
    }
}

#[tokio::test(start_paused = true)]
async fn compressed_page_has_an_entity_tag_of_its_own_and_is_revalidated() {
    let (apps, request) = (three_proxies().await, format!("{TEXT}\n{GZIP}"));
    let etag = apps[0].send(&request).await.headers["etag"].to_str().unwrap().to_owned();
    for app in &apps {
        let reply = app.send(&format!("{request}\nif-none-match: {etag}")).await;
        assert!(reply.status == 304 && reply.headers["etag"] == etag);
        assert_eq!(app.send(&format!("{request}\nrange: bytes=9-\nif-range: {etag}")).await.status, 200);
    }
    advance(SECOND * 61).await;
    let reply = apps[1].send(&request).await;
    assert_eq!((gzipped_run(&reply), reply.cache_status()), (1, "fwd=stale; fwd-status=304; stored"));
    advance(SECOND * 61).await;
    apps[2].expect(&[(&format!("{request}\nx-cache-control: no-transform"), 1), (&request, 1)]).await;
}

const OWN_GZIP: &str = "x-vary: Accept-Encoding\nx-content-encoding: gzip\nx-gzip: 1";

fn entry_count(apps: &[App]) -> u64 {
    apps.iter().map(|app| app.pages.core().store_stats().main.items).sum()
}

#[tokio::test(start_paused = true)]
async fn page_that_varies_only_by_encoding_has_one_entry_for_all_clients() {
    for (first, plain_tag) in [(format!("{GZIP}\n{OWN_GZIP}"), "W/\"v\""), ("x-vary: Accept-Encoding".into(), "\"v\"")]
    {
        let apps = three_proxies().await;
        apps[0].send(&format!("{}\n{first}", TEXT.replace("\"v\"", plain_tag))).await;
        for app in &apps {
            assert_eq!(gzipped_run(&app.send(&format!("GET /a\n{GZIP}")).await), 1);
            let plain = app.send("GET /a").await;
            assert!(plain.run == Some(1) && !plain.headers.contains_key("content-encoding"));
            assert_eq!([&plain.headers["etag"], &plain.headers["content-length"]], [plain_tag, "5000"]);
            let confirmed = app.send(&format!("GET /a\nif-none-match: {plain_tag}")).await;
            assert!(confirmed.status == 304 && confirmed.headers["etag"] == plain_tag);
        }
        assert_eq!(entry_count(&apps), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn page_that_may_not_be_decompressed_keeps_a_variant_for_each_encoding() {
    let weak = TEXT.replace("\"v\"", "W/\"v\"");
    for (text, rest) in [
        (TEXT, OWN_GZIP.to_owned()),
        (&weak, format!("{OWN_GZIP}\nx-cache-control: no-transform")),
        (&weak, format!("{OWN_GZIP}\nx-repr-digest: a")),
        (&weak, OWN_GZIP.replace("encoding: gzip", "encoding: br")),
        (&weak, OWN_GZIP.replace("x-gzip: 1", "x-gzip: 20000")),
    ] {
        let (apps, compressed) = (three_proxies().await, format!("{text}\n{GZIP}\n{rest}"));
        apps[0].send(&compressed).await;
        sleep(SECOND).await;
        apps[1].expect(&[(TEXT, 2)]).await;
        assert!(apps[2].send(&compressed).await.cache_status().starts_with("hit"), "{rest}");
    }
}

#[tokio::test(start_paused = true)]
async fn page_that_the_handler_has_compressed_without_vary_reaches_only_clients_that_accept_it() {
    let compressed = format!("{TEXT}\n{GZIP}\nx-content-encoding: gzip");
    three_proxies().await[0].expect(&[(&compressed, 1), (TEXT, 2), (&compressed, 1)]).await;
}

#[tokio::test(start_paused = true)]
async fn wait_for_a_hanging_revalidation_counts_from_its_start() {
    let (apps, hanging) = (three_proxies().await, "GET /a\nx-seconds: 30\nx-status: 504");
    apps[0].send("GET /a\nx-cache-control: max-age=1, stale-if-error=600").await;
    advance(SECOND * 2).await;
    let started = Instant::now();
    let visit = async |apps: &[App], at: u32| {
        sleep((SECOND * at).saturating_sub(started.elapsed())).await;
        assert!(crowd(apps, hanging).await.iter().all(|reply| reply.run == Some(1)));
        started.elapsed().as_secs()
    };
    assert_eq!(tokio::join!(visit(&apps[..1], 0), visit(&apps, 7), visit(&apps, 15)), (10, 10, 15));
    assert_eq!(apps[0].run_count(), 2);
    // The next attempt keeps nobody waiting.
    assert_eq!((visit(&apps[..1], 35).await, visit(&apps, 36).await, apps[0].run_count()), (35, 36, 3));
    sleep(SECOND * 32).await;
    apps[0].expect(&[("GET /a", 1)]).await;
    sleep(SECOND).await;
    apps[0].expect(&[("GET /a", 4)]).await;
}

#[tokio::test(start_paused = true)]
async fn error_with_a_lifetime_is_cached_unless_it_is_personal_or_would_replace_a_page() {
    let [app, _b, _c] = three_proxies().await;
    for (status, is_cached) in [(299, true), (400, true), (503, true), (401, false), (403, false), (429, false)] {
        let request = format!("GET /{status}\nx-status: {status}\n{FRESH}");
        assert_eq!(app.send(&request).await.run == app.send(&request).await.run, is_cached, "{status}");
    }
    let page = app.send("GET /a\nx-cache-control: max-age=1, stale-if-error=60").await.run.unwrap();
    for status in [503, 599, 500] {
        advance(SECOND * 2).await;
        app.expect(&[(&format!("GET /a\nx-status: {status}"), page)]).await;
    }
    let withdrawn = format!("GET /b\nx-status: 451\n{FRESH}");
    app.send("GET /b\nx-cache-control: max-age=1, stale-if-error=60").await;
    advance(SECOND * 2).await;
    assert_eq!([app.send(&withdrawn).await.status, app.send("GET /b").await.status], [451, 451]);
}

#[tokio::test(start_paused = true)]
async fn head_condition_and_range_do_not_fetch_the_page_from_its_owner() {
    let apps = three_proxies().await;
    let page = format!("GET /a\n{FRESH}\nx-len: 60000\nx-etag: \"v\"\nx-vary: a");
    apps[0].send(&page).await;
    // The page's owner is left out, because it may fetch the small index of the variants from another node.
    let groups = apps.iter().map(|app| app.pages.core());
    let others = Vec::from_iter(groups.filter(|pages| pages.store_stats().bytes() < 60_000));
    assert_eq!(others.len(), 2);
    let fetches = || Vec::from_iter(others.iter().map(|pages| pages.stats().loads.of(Source::Peer).sum()));
    let before = fetches();
    for app in &apps {
        assert_eq!(app.send("HEAD /a").await.headers["content-length"], "60000");
        assert_eq!(app.send("GET /a\nif-none-match: \"v\"").await.status, 304);
        assert_eq!(app.send("GET /a\nrange: bytes=59997-").await.body, "001");
    }
    assert_eq!((fetches(), apps[0].run_count()), (before.clone(), 1));
    for app in &apps {
        assert_eq!(app.send("GET /a\nif-none-match: \"other\"").await.run, Some(1));
    }
    assert_ne!(fetches(), before);
}

#[tokio::test(start_paused = true)]
async fn slow_page_without_a_lifetime_is_refreshed_after_its_client_has_got_the_old_one() {
    let ([app, _b, _c], page) = (three_proxies().await, "GET /a\nx-cache-control: max-age=0, stale-if-error=600");
    app.expect(&[(page, 1), (&format!("{page}\nx-seconds: 11"), 1)]).await;
    sleep(SECOND * 2).await;
    app.expect(&[("GET /a\nx-status: 500", 2), (&format!("{page}\nx-seconds: 1"), 2)]).await;
    sleep(SECOND * 2).await;
    app.expect(&[("GET /a\nx-status: 500", 4)]).await;
}
