//! `[[proxy.rules]]`, from the file to the headers on both sides, and through a reload.

use serde_json::json;

use super::{sites::send, *};

const RULES: &str = r#"
bypass_cookies = ["session"]
purge_from     = ["127.0.0.1"]
languages      = ["en", "de"]
set_headers    = { "X-Frame-Options" = "DENY" }

[[proxy.rules]]
paths           = ["/static/*", "*.css"]
ttl             = "7d"
ignore_cookies  = ["*"]
ignore_query    = ["v"]
ignore_headers  = ["Authorization"]
drop_set_cookie = true
upstream_host   = "files.internal"
set_headers     = { "Access-Control-Allow-Origin" = "*", "Cache-Control" = "public, max-age=9" }

[[proxy.rules]]
headers = ["X-API-Key", "User-Agent: *monitor*", "X-Token: *"]
bypass  = true

[[proxy.rules]]
hosts        = ["*.shop"]
except_paths = ["/catalog/*"]
bypass       = true

[[proxy.rules]]
query  = ["preview=true"]
bypass = true
"#;

#[tokio::test]
async fn rule_caches_files_for_users_too_and_edits_both_sides() {
    let site = Site::start().await;
    let node = start_proxy(site.address, RULES).await;
    let user =
        [("cookie", "session=1"), ("authorization", "a"), ("reply-set-cookie", "a"), ("accept-language", "de-AT")];
    let first = get(&node, "/a.css?v=1", &user).await;
    for (line, is_seen) in [
        ("GET /a.css", true),
        ("host: files.internal", true),
        ("accept-language: de", true),
        ("cookie: session=1", false),
        ("authorization: a", false),
    ] {
        assert_eq!(first.text().lines().any(|it| it == line), is_seen, "{line}");
    }
    let second = get(&node, "/a.css?v=2", &[]).await;
    assert!(is_hit(&second));
    for response in [first, second] {
        let names = ["x-frame-options", "access-control-allow-origin", "cache-control"];
        assert_eq!(names.map(|name| response.header(name)), ["DENY", "*", "public, max-age=9"]);
        assert!(response.header("cache-status").ends_with("; rule=1") && !response.headers.contains_key("set-cookie"));
    }
    for purged in ["/a.css?v=3", "http://files.internal/a.css"] {
        assert_eq!(send(&node, "PURGE", purged, &[]).await.text(), "Purged.\n");
        assert!(!is_hit(&get(&node, "/a.css", &[]).await), "{purged}");
    }
}

#[tokio::test]
async fn missing_or_private_file_does_not_replace_the_session_that_its_rule_has_hidden() {
    let site = Site::start().await;
    let node = start_proxy(site.address, RULES).await;
    let new_session = ("reply-set-cookie", "session=new");
    for (target, reply) in [("/missing.css", ("status", "404")), ("/own.css", ("reply-cache-control", "no-store"))] {
        let user = get(&node, target, &[("cookie", "session=1"), new_session, reply]).await;
        assert!(!user.headers.contains_key("set-cookie"), "{target}");
        let newcomer = get(&node, target, &[new_session, reply]).await;
        assert_eq!(newcomer.header("set-cookie"), "session=new");
    }
    get(&node, "/gone.css", &[("cookie", "session=1"), new_session, ("status", "404"), FRESH]).await;
    assert!(!is_hit(&get(&node, "/gone.css", &[]).await));
}

#[tokio::test]
async fn no_rule_hides_a_bypass_or_tells_other_caches_to_share_a_personal_page() {
    let site = Site::start().await;
    let node = start_proxy(site.address, RULES).await;
    for (target, header, end) in [
        ("/a.css", ("x-api-key", "1"), "bypass-rule; rule=2"),
        ("/a.css", ("x-token", "1"), "bypass-rule; rule=2"),
        ("/a.css", ("x_api_key", "1"), "bypass-rule; rule=2"),
        ("/a.css", ("user-agent", "A Monitor/1"), "bypass-rule; rule=2"),
        ("http://My.Shop:8080/a.css", FRESH, "bypass-rule; rule=3"),
        ("http://my.shop/catalog/..%2Fcart", FRESH, "bypass-rule; rule=3"),
        ("http://my.shop/catalog/a", FRESH, "not-cached"),
        ("/a.css?a&preview=%74rue", FRESH, "bypass-rule; rule=4"),
        ("/account;x.css", ("cookie", "session=1"), "bypass-cookie"),
        ("/b.css", ("reply-cache-control", "private"), "private; rule=1"),
        ("/d.css", ("reply-cdn-cache-control", "no-store"), "no-store; rule=1"),
        ("/c.css", ("status", "404"), "no-lifetime; rule=1"),
    ] {
        let response = get(&node, target, &[header]).await;
        assert!(response.header("cache-status").ends_with(end), "{target}: {}", response.header("cache-status"));
        assert!(response.headers.get("cache-control").is_none_or(|value| value != "public, max-age=9"), "{target}");
    }
}

#[tokio::test]
async fn reload_drops_only_the_pages_that_the_new_rules_may_forbid() {
    let site = Site::start().await;
    let config = |rest: &str| format!("{FREE_PORTS}{}", table(site.address, rest));
    let node = Daemon::start(&config("")).await;
    let reload = async |config: &str| {
        node.rewrite_config(config);
        node.post_admin("/v1/reload").await.json()
    };
    let client = [FRESH, ("x-api-key", "secret")];
    get(&node, "/a", &client).await;

    let report = reload(&config("set_headers = { a = 'b' }\nrules = [{ paths = ['/b'], ttl = '1h' }]")).await;
    assert_eq!(report, json!({ "changed": ["proxy.set_headers", "proxy.rules"], "needs_restart": [] }));
    let kept = get(&node, "/a", &[]).await;
    assert!(is_hit(&kept) && kept.header("a") == "b");

    reload(&config("bypass_headers = ['X-API-Key']")).await;
    let stranger = get(&node, "/a", &[FRESH]).await;
    assert!(!stranger.text().contains("secret") && stranger.header("cache-status").ends_with("rules-changed"));

    for unrelated in [FREE_PORTS, &config("").replace("http://127.0.0.1", "http://localhost")] {
        assert_eq!(reload(unrelated).await["changed"], json!([]));
    }
    assert!(get(&node, "/a", &client).await.header("cache-status").ends_with("bypass-header"));
}

#[tokio::test]
async fn mistaken_bypass_or_hidden_vary_neither_starts_nor_reloads() {
    let site = Site::start().await;
    let config = |rest: &str| format!("{FREE_PORTS}{}", table(site.address, rest));
    let node = Daemon::start(&config("bypass_paths = ['/account/*']")).await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("larder.toml");
    for (mistake, advice) in [
        ("bypass_paths = ['/account/.+']", "looks like a regular expression"),
        ("rules = [{ ttl = '1m' }, { paths = ['/account/*'], vary = ['X-User'] }]", "put it before proxy.rules[0]"),
    ] {
        node.rewrite_config(&config(mistake));
        let refusal = node.post_admin("/v1/reload").await;
        assert!(refusal.status == 400 && refusal.text().contains(advice), "{refusal:?}");
        assert!(get(&node, "/account/a", &[FRESH]).await.header("cache-status").ends_with("bypass-path"));

        std::fs::write(&file, config(mistake)).unwrap();
        let output = run_larder(&["serve", "--config", file.to_str().unwrap()]).await;
        assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains(advice), "{output:?}");
    }
}

#[tokio::test]
async fn header_in_the_key_has_one_spelling_and_is_announced_to_other_caches() {
    let site = Site::start().await;
    let node = start_proxy(site.address, "rules = [{ vary = ['X-Team'], hide_headers = ['Cache-Control'] }]").await;
    let response = get(&node, "/a", &[("x_team", "secret"), ("reply-cache-control", "private")]).await;
    assert!(!response.text().contains("secret"));
    assert_eq!(["vary", "cache-control"].map(|name| response.header(name)), ["x-team", "private"]);
}
