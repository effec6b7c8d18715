//! Requests with cookies that no setting mentions, and the pages that 0.1.1 may have stored for them.

use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use axum::http::header;
use larder::{
    CacheLayer, TestCluster,
    internal::{ProxyOptions, RuleActions, RuleConditions, SiteRules, proxy_layer},
};
use tokio::time::sleep;

use super::layer_rules::{App, FRESH, SECOND};

const EXPIRES: &str = "x-expires: Fri, 31 Dec 9999 00:00:00 GMT";

async fn is_hit(app: &App, head: &str) -> bool {
    app.send(head).await.cache_status().starts_with("hit")
}

#[tokio::test(start_paused = true)]
async fn response_to_a_cookie_is_stored_only_if_it_addresses_shared_caches_or_varies_by_cookie() {
    let app = App::start(|cache| cache.cdn_cache_control().share_authorized().default_ttl(SECOND * 9)).await;
    // The response's headers, and whether the same client and a stranger then get a hit.
    let cases = [
        (FRESH, [false, false]),
        (EXPIRES, [false, false]),
        ("x-cache-control: public, max-age=9", [false, false]),
        ("x-cache-control: public, max-age=9\nauthorization: a", [false, false]),
        ("x-cache-control: must-revalidate, max-age=9", [false, false]),
        ("x-surrogate-control: max-age=9", [false, false]),
        ("x-vary: Cookie", [false, false]),
        ("x-cache-control: s-maxage=9", [true, true]),
        ("x-cdn-cache-control: max-age=9", [true, true]),
        ("x-cache-control: max-age=9\nx-vary: Accept, cookie", [true, false]),
    ];
    for (number, (lines, expected)) in cases.into_iter().enumerate() {
        let stranger = format!("GET /{number}");
        let user = format!("{stranger}\ncookie: user=a");
        app.send(&format!("{user}\n{lines}")).await;
        assert_eq!([is_hit(&app, &user).await, is_hit(&app, &stranger).await], expected, "{lines}");
    }

    let without_cdn_headers = App::start(|cache| cache).await;
    without_cdn_headers.expect(&[("GET /a\ncookie: a\nx-cdn-cache-control: max-age=9", 1), ("GET /a", 2)]).await;
}

#[tokio::test(start_paused = true)]
async fn request_with_a_cookie_gets_an_anonymous_page_only_if_that_is_meant_for_everyone() {
    let app = App::start(|cache| cache.cdn_cache_control().default_ttl(SECOND * 9)).await;
    let cases = [
        (FRESH, false),
        (EXPIRES, false),
        ("x-cache-control: public", false),
        ("x-cache-control: public, max-age=9", true),
        ("x-cache-control: s-maxage=9", true),
        ("x-cdn-cache-control: max-age=9", true),
    ];
    for (number, (lines, expected)) in cases.into_iter().enumerate() {
        let anonymous = format!("GET /{number}\n{lines}");
        app.send(&anonymous).await;
        assert_eq!(is_hit(&app, &format!("{anonymous}\ncookie: user=a")).await, expected, "{lines}");
        assert!(is_hit(&app, &anonymous).await, "{lines}");
    }
}

/// Stores a page as 0.1.1 does, whose second flag says only whether the page is public.
async fn store_older_page(app: &App, path: &str, lines: &str) {
    app.send(&format!("GET {path}\n{lines}")).await;
    let mut fields = Vec::new();
    for field in ["larder response 1", "", path] {
        fields.extend((field.len() as u64).to_le_bytes());
        fields.extend(field.as_bytes());
    }
    let key = digest(&SHA256, &fields);
    let mut page = app.pages.get(key.as_ref()).await.unwrap().unwrap().to_vec();
    let stamp_len = if page[0] == b'T' { 13 + usize::from(page[12]) } else { 0 };
    page[stamp_len + 42] &= 1;
    app.pages.put(key.as_ref(), page).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn layer_retires_the_older_pages_that_may_be_personal() {
    let runs = Arc::default();
    let nodes: [_; 2] = TestCluster::new().start_nodes().await.unwrap();
    // The layer's pages don't record whether it ignored cookies when it stored them.
    let layer = |pages: &_| CacheLayer::new(pages).unwrap().default_ttl(SECOND * 60).ignore_cookies(["*"]);
    let apps = nodes.map(|node| App::on(node, &runs, layer));
    sleep(SECOND * 30).await;
    let cases = [
        (FRESH, false),
        (EXPIRES, false),
        ("x-cache-control: public, max-age=60", false),
        ("x-cache-control: max-age=60\nx-cdn-cache-control: max-age=60", false),
        ("x-cache-control: s-maxage=60", true),
        ("x-etag: \"v\"", true),
    ];
    for (number, (lines, is_kept)) in cases.into_iter().enumerate() {
        let path = format!("/{number}");
        store_older_page(&apps[0], &path, lines).await;
        let expected = apps[0].run_count() + usize::from(!is_kept);
        for app in &apps {
            assert_eq!(app.send(&format!("GET {path}\n{lines}")).await.run, Some(expected), "{lines}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn proxy_keeps_the_older_pages_that_no_cookie_could_reach() {
    let bypass = |conditions| {
        let mut rules = SiteRules::default();
        rules.add_bypass(None, &conditions, RuleActions::default());
        rules
    };
    let by_cookie = |name: &str| bypass(RuleConditions { cookies: vec![name.into()], ..RuleConditions::default() });
    let by_header = bypass(RuleConditions { headers: vec![(header::COOKIE, "*".into())], ..RuleConditions::default() });
    let with_ttl = || SiteRules::new(RuleActions { ttl: Some(SECOND * 60), ..RuleActions::default() });
    let cases = [
        (by_cookie("session"), FRESH, false),
        (by_cookie("*"), FRESH, true),
        (by_header, FRESH, true),
        (with_ttl(), FRESH, true),
        // An anonymous request may have renewed a personal page.
        (with_ttl(), "x-cache-control: max-age=60\nx-etag: \"v\"", false),
    ];
    for (number, (rules, lines, is_kept)) in cases.into_iter().enumerate() {
        let runs = Arc::default();
        let options = ProxyOptions { rules, ..ProxyOptions::default() };
        let nodes: [_; 2] = TestCluster::new().start_nodes().await.unwrap();
        let apps = nodes.map(|node| App::on(node, &runs, |pages| proxy_layer(pages.core().clone(), &options)));
        sleep(SECOND * 30).await;
        store_older_page(&apps[0], "/a", lines).await;
        // The node that does not own the page reads only its start.
        for app in &apps {
            assert_eq!(is_hit(app, "HEAD /a").await, is_kept, "case {number}");
        }
    }
}
