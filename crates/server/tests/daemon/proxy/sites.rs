//! The manual's recipes for applications, with the requests that those applications and their plugins send.

use super::*;

const RECIPES: &str = include_str!("../../../../../docs/proxy-recipes.md");

/// Returns the keys of a recipe's `[proxy]` table, with this machine as the application's server.
fn recipe(title: &str) -> String {
    let section = RECIPES.split("\n## ").find(|section| section.starts_with(title)).unwrap();
    let keys = section.split("```toml\n[proxy]\n").nth(1).unwrap().split("```").next().unwrap();
    keys.replace("10.0.3.0/28", "127.0.0.1")
}

pub(super) async fn send(node: &Daemon, method: &str, target: &str, headers: &[(&str, &str)]) -> HttpResponse {
    send_request(node.proxy_address.unwrap(), request(method.parse().unwrap(), target, headers, "")).await.unwrap()
}

#[tokio::test]
async fn recipes_share_pages_among_visitors_and_keep_users_apart() {
    for (title, session) in [
        ("WordPress", "wordpress_logged_in_5c01=a"),
        ("MediaWiki", "my_wiki_session=a"),
        ("Django", "sessionid=a"),
        ("Next.js", "__prerender_bypass=a"),
    ] {
        let site = Site::start().await;
        let node = start_proxy(site.address, &recipe(title)).await;
        let visit = async |target, cookie| get(&node, target, &[FRESH, ("cookie", cookie)]).await;
        let cookies = format!("_ga=1; {session}");
        assert!(visit("/a", &cookies).await.text().contains(&cookies), "{title}");
        let public = visit("/a?utm_source=news", "_ga=2").await;
        assert!(public.text().starts_with("GET /a\n") && !public.text().contains("cookie"), "{title}");
        assert!(is_hit(&visit("/a?fbclid=1", "_ga=3").await), "{title}");
        assert_eq!(
            visit("/a", &cookies).await.header("cache-status"),
            "larder; fwd=bypass; detail=bypass-cookie",
            "{title}"
        );
    }
}

#[tokio::test]
async fn plugins_purge_both_schemes_on_all_nodes_and_a_refused_pattern_is_a_problem() {
    let site = Site::start().await;
    let keys = format!("trusted_proxies = ['127.0.0.1']\n{}", recipe("WordPress"));
    let nodes = start_three_nodes(&table(site.address, &keys)).await;
    let page = [FRESH, ("x-forwarded-proto", "https"), ("reply-x-cache-tags", "p-1,home")];
    let first = get(&nodes[0], "/blog/a", &page).await;
    assert!(!first.headers.contains_key("x-cache-tags") && !first.text().contains("via"));
    // The editors' host has cached pages too.
    get(&nodes[0], "http://editor/logo", &[FRESH]).await;
    for (method, target, header, status, is_purged) in [
        ("PURGE", "http://larder/blog/a", ("user-agent", "MediaWiki"), 200, true),
        ("PURGE", "/blog/a?utm_id=1", ("x-purge-method", "default"), 200, true),
        ("PURGE", "/blog/.*", ("x-purge-method", "regex"), 200, true),
        ("BAN", "http://cache/tags", ("cache-tags", "p-2 home"), 200, true),
        ("PURGE", "http://cache/", ("x-magento-tags-pattern", ".*"), 200, true),
        ("BAN", "http://default/.*", ("user-agent", "Drupal"), 200, true),
        ("BAN", "http://editor/.*", ("user-agent", "Drupal"), 200, true),
        ("PURGE", "/shop/.*", ("x-purge-method", "regex"), 200, false),
        ("PURGE", "/blog/a", ("x-forwarded-for", "192.0.2.1"), 403, false),
        ("PURGE", "/blog/(a|b)", ("x-purge-method", "regex"), 400, false),
    ] {
        let before = site.request_count();
        assert_eq!(send(&nodes[0], method, target, &[header]).await.status, status, "{target}");
        for node in &nodes {
            get(node, "/blog/a?gclid=1", &page).await;
        }
        assert_eq!(site.request_count() - before, usize::from(is_purged), "{target}");
    }
    wait_for_detail(&nodes[0], "purges", "/blog/(a|b)").await;
    assert_eq!(nodes[0].get_admin("/metrics").await.sample(r#"larder_proxy_purges_total{result="ok"}"#), 8);
}

#[tokio::test]
async fn application_gets_its_own_entity_tags_and_by_default_the_purges() {
    let site = Site::start().await;
    let node = start_proxy(site.address, "").await;
    let padding = "text ".repeat(500);
    let json = [("reply-content-type", "application/json"), ("reply-etag", "\"v\""), ("padding", &padding), FRESH];
    get(&node, "/a", &json).await;
    let compressed = get(&node, "/a", &[("accept-encoding", "gzip")]).await;
    assert!(compressed.header("content-encoding") == "gzip" && compressed.header("etag") != "\"v\"");
    let update = send(&node, "PUT", "/a", &[("if-match", compressed.header("etag"))]).await;
    assert!(update.text().contains("if-match: \"v\"\n"));
    assert!(send(&node, "PURGE", "/a", &[]).await.text().starts_with("PURGE /a\n"));
}

/// The provider sends the browser back with a `GET`, which needs the cookie in which the login has kept its state.
#[tokio::test]
async fn recipes_let_a_visitor_log_in_through_a_provider() {
    for (title, targets, cookie) in [
        ("WordPress", "/wp-login.php?loginSocial=google /?code=1&state=2", "PHPSESSID=a"),
        ("MediaWiki", "/wiki/Special:PluggableAuthLogin?code=1&state=2", "my_wiki_session=a"),
        ("Django", "/accounts/github/login/callback/?code=1&state=2", "sessionid=a"),
        (
            "Next.js",
            "/api/auth/csrf /api/auth/callback/github?code=1 /auth/callback?code=1",
            "authjs.pkce.code_verifier=a",
        ),
    ] {
        let site = Site::start().await;
        let node = start_proxy(site.address, &recipe(title)).await;
        let start = get(&node, "/login", &[("status", "302"), ("reply-set-cookie", cookie)]).await;
        for target in targets.split(' ') {
            let callback = get(&node, target, &[("cookie", start.header("set-cookie"))]).await;
            assert!(callback.text().contains(cookie), "{title}: {target}");
        }
    }
}

#[tokio::test]
async fn purge_without_effect_is_a_problem_that_reveals_no_secret() {
    let site = Site::start().await;
    let allowed = "purge_from = ['127.0.0.1']";
    for (keys, target, expected) in [
        ("", "/a", "proxy.purge_from is empty"),
        ("purge_from = ['192.0.2.1']", "/a", "127.0.0.1 is not in proxy.purge_from"),
        (allowed, "http://internal/a", "the host \"internal\""),
        (allowed, "/a.*/b?token=secret", "/a.*/b is not supported"),
        (&format!("{allowed}\n[console]\nmask_keys = true"), "/secret.*/b", "is not supported"),
    ] {
        let node = start_proxy(site.address, keys).await;
        get(&node, "/a", &[FRESH]).await;
        get(&node, "http://internal/health", &[]).await;
        send(&node, "PURGE", target, &[]).await;
        let problem = named(&node, "purges").await;
        assert_says(&problem, "detail", expected);
        assert!(!problem.to_string().contains("secret"), "{problem}");
    }
}

#[tokio::test]
async fn redirect_keeps_each_visitors_own_ignored_parameters() {
    let site = Site::start().await;
    let node = start_proxy(site.address, "ignore_query = ['utm_*']").await;
    let redirect = [FRESH, ("status", "301"), ("reply-location", "/a/")];
    for (query, is_cached) in [("?utm_id=1", false), ("?utm_id=2", true), ("", true)] {
        let response = get(&node, &format!("/a{query}"), &redirect).await;
        assert_eq!((response.header("location"), is_hit(&response)), (&*format!("/a/{query}"), is_cached));
    }
}

#[tokio::test]
async fn page_that_redirects_to_itself_behind_an_untrusted_balancer_is_a_problem() {
    let site = Site::start().await;
    let node = start_proxy(site.address, "").await;
    get(&node, "/a", &[("x-forwarded-proto", "https"), ("status", "301"), ("reply-location", "https://shop/a")]).await;
    assert_says(&named(&node, "redirect_loop").await, "detail", "proxy.trusted_proxies");
}
