//! The operator's rules: what they may cache, and what becomes of cached pages when they change.

use std::{sync::Arc, time::Duration};

use larder::{
    CacheLayer, TestCluster,
    internal::{ProxyOptions, RuleActions, RuleConditions, SiteRules, proxy_layer},
};
use tokio::time::{advance, sleep};

use super::{
    layer_reuse::crowd,
    layer_rules::{App, FRESH, SECOND},
};

/// Starts one proxy for each set of rules, in one cluster.
async fn proxies<const N: usize>(rules: [SiteRules; N]) -> [App; N] {
    let runs = Arc::default();
    let mut options = rules.into_iter().map(|rules| ProxyOptions { rules, ..ProxyOptions::default() });
    let nodes = TestCluster::new().start_nodes().await.unwrap();
    nodes.map(|node| App::on(node, &runs, |pages| proxy_layer(pages.core().clone(), &options.next().unwrap())))
}

fn one_rule(conditions: &RuleConditions, actions: RuleActions) -> SiteRules {
    let mut rules = SiteRules::default();
    rules.add_rule(1, conditions, actions);
    rules
}

fn with_ttl(seconds: u32) -> RuleActions {
    RuleActions { ttl: Some(SECOND * seconds), ..RuleActions::default() }
}

fn with_api_key() -> RuleConditions {
    RuleConditions { headers: vec![("api-key".parse().unwrap(), "*".into())], ..RuleConditions::default() }
}

/// Requests a new page with each of the header lines, and checks for how many seconds a stranger then gets it.
async fn assert_shared_for(app: &App, cases: &[(&str, u32)]) {
    for (number, (lines, seconds)) in cases.iter().enumerate() {
        app.send(&format!("GET /{number}\n{lines}")).await;
        let stranger = app.send(&format!("GET /{number}")).await;
        assert_eq!(stranger.cache_status().strip_prefix("hit; ttl=").unwrap_or("0"), seconds.to_string(), "{lines}");
    }
}

#[tokio::test(start_paused = true)]
async fn response_to_an_authorized_request_is_shared_only_if_it_addresses_shared_caches() {
    let public = "authorization: a\nx-cache-control: public, max-age=9";
    let protected = "authorization: a\nx-cache-control: no-store, must-revalidate\nx-cdn-cache-control: max-age=9";
    let app = App::start(CacheLayer::cdn_cache_control).await;
    let cases = [
        (public, 0),
        ("authorization: a\nx-cache-control: max-age=9, must-revalidate", 0),
        ("authorization: a\nx-cdn-cache-control: max-age=9", 0),
        ("authorization: a\nx-cache-control: s-maxage=9", 9),
        ("authorization: a\nx-cdn-cache-control: public, max-age=5", 5),
        (&format!("{public}\nx-cdn-cache-control: max-age=5"), 0),
        (protected, 0),
    ];
    assert_shared_for(&app, &cases).await;
    let lenient = App::start(|cache| cache.cdn_cache_control().share_authorized()).await;
    assert_shared_for(&lenient, &[(public, 9), (protected, 0)]).await;
}

#[tokio::test(start_paused = true)]
async fn ttl_replaces_the_lifetime_only_of_pages_that_cannot_be_personal() {
    let status_ttl = vec![(500..=599, SECOND), (503..=503, SECOND * 3), (410..=410, Duration::ZERO)];
    let actions = RuleActions { status_ttl, drop_set_cookie: true, ..with_ttl(100) };
    let [app] = proxies([one_rule(&RuleConditions::default(), actions)]).await;
    let cases = [
        ("x-cache-control: max-age=5\nx-age: 50", 100),
        ("x-cache-control: no-cache\nx-set-cookie: a=1", 100),
        ("x-cache-control: private", 0),
        ("x-cache-control: no-store\nx-cdn-cache-control: no-cache", 0),
        ("authorization: a\nx-cache-control: public", 0),
        ("cookie: a=1", 0),
        ("cookie: a=1\nx-cache-control: max-age=5\nx-set-cookie: a=1", 0),
        ("cookie: a=1\nx-cache-control: max-age=500", 0),
        ("cookie: a=1\nx-cache-control: s-maxage=500", 100),
        ("x-status: 404", 0),
        ("x-status: 410\nx-cache-control: max-age=5", 0),
        ("x-status: 500", 1),
        ("x-status: 503", 3),
        ("x-status: 503\ncookie: a=1\nx-cache-control: max-age=5", 0),
    ];
    assert_shared_for(&app, &cases).await;
    assert!(app.send("GET /0\ncookie: a=1").await.cache_status().starts_with("fwd=request"));
}

#[tokio::test(start_paused = true)]
async fn rule_can_override_private_for_anonymous_requests_and_has_its_own_stale_window() {
    let actions = RuleActions { ignore_cache_control: true, stale_if_error: Some(SECOND * 9), ..with_ttl(5) };
    let [app] = proxies([one_rule(&RuleConditions::default(), actions)]).await;
    let private = "x-cache-control: private, no-store, max-age=9";
    assert_shared_for(&app, &[(private, 5), (&format!("{private}\ncookie: a=1"), 0)]).await;
    advance(SECOND * 10).await;
    assert_eq!(app.send("GET /0\nx-status: 500").await.run, Some(1));
}

#[tokio::test(start_paused = true)]
async fn header_that_selects_a_rule_keeps_the_pages_of_its_clients_apart() {
    let [app] = proxies([one_rule(&with_api_key(), with_ttl(9))]).await;
    let requests = [("GET /a\napi-key: 1", 1), ("GET /a\napi-key: 2", 2), ("GET /a", 3)];
    app.expect(&requests).await;
    app.expect(&requests).await;
}

#[tokio::test(start_paused = true)]
async fn node_with_a_new_bypass_serves_no_page_of_a_node_without_it_and_renders_each_once() {
    let mut strict = SiteRules::default();
    strict.add_bypass(Some(1), &with_api_key(), RuleActions::default());
    let [old, new @ ..] = proxies([SiteRules::default(), strict.clone(), strict]).await;
    old.expect(&[("GET /a\napi-key: 1", 1), ("GET /a", 1)]).await;
    for app in &new {
        assert!(app.send("HEAD /a").await.cache_status().starts_with("fwd="));
    }
    let replies = crowd(&new, &format!("GET /a\n{FRESH}\nx-seconds: 1")).await;
    assert!(replies.iter().all(|reply| reply.run == Some(4)));
}

/// A new node delays the replacement of an entry until its predecessor's leases would have expired.
async fn settled_proxies<const N: usize>(rules: [SiteRules; N]) -> [App; N] {
    let apps = proxies(rules).await;
    sleep(SECOND * 30).await;
    apps
}

fn bypassing(cookies: &[&str]) -> SiteRules {
    let (mut rules, cookies) = (SiteRules::default(), cookies.iter().map(ToString::to_string).collect());
    rules.add_bypass(None, &RuleConditions { cookies, ..RuleConditions::default() }, RuleActions::default());
    rules
}

fn everywhere(actions: RuleActions) -> SiteRules {
    one_rule(&RuleConditions::default(), actions)
}

#[tokio::test(start_paused = true)]
async fn nodes_with_different_rules_settle_on_pages_that_each_of_them_allows() {
    let host = || everywhere(RuleActions { upstream_host: Some("other".parse().unwrap()), ..RuleActions::default() });
    let dropping = || everywhere(RuleActions { drop_set_cookie: true, ..RuleActions::default() });
    // After the first node has stored run 1 and the second has had a request, each serves this run.
    let cases = [
        ([bypassing(&["a", "b"]), bypassing(&["a"])], [1, 1]),
        ([everywhere(with_ttl(10)), everywhere(with_ttl(99))], [1, 1]),
        ([SiteRules::default(), dropping()], [1, 1]),
        ([bypassing(&["a"]), bypassing(&["a", "b"])], [2, 2]),
        ([everywhere(with_ttl(99)), everywhere(with_ttl(10))], [2, 2]),
        ([dropping(), SiteRules::default()], [2, 2]),
        ([bypassing(&["a"]), bypassing(&["b"])], [3, 2]),
        ([SiteRules::default(), host()], [3, 2]),
    ];
    for (rules, [first_run, second_run]) in cases {
        let [first, second] = settled_proxies(rules).await;
        first.expect(&[("GET /a", 1)]).await;
        for _ in 0..3 {
            second.expect(&[("GET /a", second_run)]).await;
            first.expect(&[("GET /a", first_run)]).await;
        }
        for app in [&first, &second] {
            assert!(app.send("HEAD /a").await.cache_status().starts_with("hit"));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn page_for_clients_with_cookies_is_not_replaced_by_one_that_they_may_not_have() {
    let rules = |cookies| {
        let mut rules = bypassing(cookies);
        rules.add_rule(1, &RuleConditions::default(), with_ttl(60));
        rules
    };
    let [lax, strict] = settled_proxies([rules(&["a"]), rules(&["a", "b"])]).await;
    let anonymous = "GET /a\nx-cache-control: s-maxage=60";
    let with_cookie = &*format!("{anonymous}\ncookie: b=1");
    assert_eq!(lax.send(with_cookie).await.run, Some(1));
    for _ in 0..3 {
        assert_eq!(strict.send(anonymous).await.run, Some(2));
        assert_eq!(lax.send(with_cookie).await.run, Some(3));
    }
}

#[tokio::test(start_paused = true)]
async fn node_that_may_not_store_a_page_leaves_it_to_those_that_may() {
    let with_cookie = format!("GET /a\n{FRESH}\nx-set-cookie: a=1");
    let dropping = RuleActions { drop_set_cookie: true, ..RuleActions::default() };
    for (actions, request) in [(with_ttl(99), "GET /a"), (dropping, &with_cookie)] {
        let [caching, plain] = settled_proxies([everywhere(actions), SiteRules::default()]).await;
        for (app, run) in [(&caching, 1), (&plain, 2), (&caching, 3), (&plain, 4), (&caching, 3)] {
            assert_eq!(app.send(request).await.run, Some(run), "{request}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn response_to_a_login_is_retired_once_its_cookie_is_no_longer_ignored() {
    let rules = |by_rule: &[&str], by_site: &[&str], in_shop: &str| {
        let mut actions = RuleActions { drop_set_cookie: true, ..with_ttl(99) };
        actions.filter.ignore_cookies = by_rule.iter().collect();
        let mut site = RuleActions::default();
        site.filter.ignore_cookies = by_site.iter().collect();
        let mut rules = SiteRules::new(site);
        let logged_in = RuleConditions { cookies: vec!["session".into()], ..RuleConditions::default() };
        rules.add_bypass(None, &logged_in, RuleActions::default());
        let shop = RuleConditions { paths: vec!["/shop/*".into()], cookies: vec![in_shop.into()], ..logged_in };
        rules.add_bypass(Some(2), &shop, RuleActions::default());
        rules.add_rule(1, &RuleConditions::default(), actions);
        rules
    };
    for (by_site, in_shop) in [(&[][..], "cart"), (&["session"], "cart"), (&["session"], "*")] {
        let [ignoring, corrected] =
            settled_proxies([rules(&["session"], &[], in_shop), rules(&[], by_site, in_shop)]).await;
        ignoring.expect(&[("GET /a\nx-set-cookie: session=1", 1), ("GET /a", 1)]).await;
        corrected.expect(&[("GET /a", 2)]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn failing_page_is_tried_by_a_few_after_a_new_rule_has_retired_it() {
    let [lax, strict @ ..] = settled_proxies([SiteRules::default(), bypassing(&["a"]), bypassing(&["a"])]).await;
    lax.expect(&[("GET /a", 1)]).await;
    crowd(&strict, "GET /a\nx-status: 503\nx-seconds: 1").await;
    assert!(lax.run_count() <= 5, "{} runs for 30 requests", lax.run_count());
}

#[tokio::test(start_paused = true)]
async fn page_in_a_variant_for_its_rules_outlasts_a_higher_ttl() {
    let rules = |cookie, seconds| {
        let mut rules = bypassing(&[cookie]);
        rules.add_rule(1, &RuleConditions::default(), with_ttl(seconds));
        rules
    };
    let [first, renamed, raised] = settled_proxies([rules("a", 10), rules("b", 10), rules("b", 99)]).await;
    for (app, run) in [(&first, 1), (&renamed, 2), (&raised, 2)] {
        app.expect(&[("GET /a", run)]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn page_keeps_its_tags_when_a_node_that_does_not_read_them_compresses_it() {
    let (runs, [a, b]) = (Arc::default(), TestCluster::new().start_nodes().await.unwrap());
    let [reading, other] = [(a, true), (b, false)].map(|(node, reads_cms_tags)| {
        let options = ProxyOptions { reads_cms_tags, compresses: true, ..ProxyOptions::default() };
        App::on(node, &runs, |pages| proxy_layer(pages.core().clone(), &options))
    });
    reading.expect(&[("GET /a\nx-content-type: text/html\nx-len: 5000\nx-cache-tags: t", 1)]).await;
    assert_eq!(other.send("GET /a\naccept-encoding: gzip").await.headers["content-encoding"], "gzip");
    sleep(SECOND * 30).await;
    reading.pages.invalidate_tags(["t"]).await.unwrap();
    reading.expect(&[("GET /a", 2)]).await;
}

#[tokio::test(start_paused = true)]
async fn post_and_purge_reach_the_page_under_every_set_of_rules() {
    let [a, b, c] = proxies([bypassing(&["a"]), bypassing(&["b"]), bypassing(&["c"])]).await;
    let assert_rendered_anew = async || {
        a.expect(&[("GET /a", a.run_count() + 1)]).await;
        b.expect(&[("GET /a", b.run_count() + 1)]).await;
        a.expect(&[("GET /a", a.run_count() + 1), ("GET /a", a.run_count() + 1)]).await;
    };
    assert_rendered_anew().await;
    c.send("POST /a").await;
    assert_rendered_anew().await;
    c.cache.invalidate_prefix("", "/").await.unwrap();
    assert_rendered_anew().await;
}

#[tokio::test(start_paused = true)]
async fn page_without_a_stamp_is_served_unless_a_header_bypasses_the_cache() {
    let runs = Arc::default();
    let [earlier, upgraded, strict] = TestCluster::new().start_nodes().await.unwrap();
    // Like the proxy of an earlier release, the library's layer writes no stamps.
    let earlier = App::on(earlier, &runs, |pages| CacheLayer::new(pages).unwrap());
    let mut options = ProxyOptions::default();
    let upgraded = App::on(upgraded, &runs, |pages| proxy_layer(pages.core().clone(), &options));
    options.rules.add_bypass(None, &with_api_key(), RuleActions::default());
    let strict = App::on(strict, &runs, |pages| proxy_layer(pages.core().clone(), &options));
    for (app, run) in [(&earlier, 1), (&upgraded, 1), (&strict, 2)] {
        app.expect(&[("GET /a", run)]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn minimum_lengthens_only_short_lifetimes_and_a_login_keeps_its_cookie() {
    let actions = RuleActions { min_ttl: Some(SECOND * 9), drop_set_cookie: true, ..RuleActions::default() };
    let mut rules = one_rule(&RuleConditions::default(), actions);
    rules.add_bypass(
        None,
        &RuleConditions { cookies: vec!["user".into()], ..RuleConditions::default() },
        RuleActions::default(),
    );
    let [app] = proxies([rules]).await;
    let cases = [
        (FRESH, 60),
        ("x-cache-control: max-age=0", 9),
        ("x-set-cookie: a=1", 9),
        ("x-set-cookie: user=1", 0),
        ("x-set-cookie: a=1\nx-set-cookie: user=deleted; Max-Age=0", 9),
    ];
    assert_shared_for(&app, &cases).await;
    assert_eq!(app.send("GET /login\nx-status: 302\nx-set-cookie: state=1").await.headers["set-cookie"], "state=1");
}
