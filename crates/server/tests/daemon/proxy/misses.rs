//! What an operator learns about pages: why they miss, what would help, and what is cached for a URL.

use serde_json::{Value, json};

use super::*;
use crate::console::wait_for_json;

/// Returns the reason in a response's `Cache-Status`, or "hit".
async fn reason(node: &Daemon, path: &str, headers: &[(&str, &str)]) -> String {
    let response = get(node, path, headers).await;
    response.header("cache-status").split_once("; detail=").map_or("hit", |(_, reason)| reason).to_owned()
}

/// On a busy machine, a response can reach its client before the cache has dealt with it.
async fn repeat_until(expected: &str, node: &Daemon, path: &str, headers: &[(&str, &str)]) {
    poll_until(TIME_MAX, expected, async || reason(node, path, headers).await == expected).await;
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

#[tokio::test]
async fn each_miss_has_its_reason_in_the_header_the_log_and_the_metric() {
    let site = Site::start().await;
    let settings = "bypass_cookies = ['user']\nbypass_paths = ['/bypass-path']\n[groups.pages]\nmax_value = '4KiB'";
    let node = start_proxy(site.address, settings).await;
    for (expected, headers) in [
        ("not-cached", &[FRESH][..]),
        ("no-lifetime", &[]),
        ("set-cookie", &[FRESH, ("reply-set-cookie", "a=1")]),
        ("private", &[("reply-cache-control", "private")]),
        ("no-store", &[("reply-cache-control", "no-store")]),
        ("no-cache", &[("reply-cache-control", "max-age=0")]),
        ("authorization", &[FRESH, ("authorization", "a")]),
        ("cookie", &[FRESH, ("cookie", "a=1")]),
        ("vary", &[FRESH, ("reply-vary", "*")]),
        ("status", &[FRESH, ("status", "403")]),
        ("stream", &[FRESH, ("reply-content-type", "text/event-stream")]),
        ("partial", &[("range", "bytes=1-2")]),
        ("bypass-cookie", &[("cookie", "user=1")]),
        ("bypass-path", &[]),
        ("request", &[("if-match", "*")]),
        ("upstream-error", &[("status", "500")]),
    ] {
        assert_eq!(reason(&node, &format!("/{expected}"), headers).await, expected);
        let sample = format!("larder_proxy_misses_total{{reason=\"{expected}\"}}");
        assert_eq!(node.get_admin("/metrics").await.sample(&sample), 1, "{expected}");
        poll_until(TIME_MAX, "the log", async || node.stderr().contains(&format!("detail={expected}\""))).await;
    }
    repeat_until("too-large", &node, "/large", &[FRESH, ("padding", &"a".repeat(5_000))]).await;
    repeat_until("expired", &node, "/brief", &[("reply-cache-control", "max-age=2")]).await;
}

#[tokio::test]
async fn page_that_is_gone_was_purged_or_evicted() {
    let site = Site::start().await;
    let node =
        start_proxy(site.address, "[groups.pages]\ncapacity = '1MiB'\nmax_value = '64KiB'\npolicy = 'lru'").await;
    repeat_until("hit", &node, "/a", &[FRESH]).await;
    node.send(request(Method::POST, "/v1/groups/pages/invalidate", &[], r#"{"urls":["larder/a"]}"#)).await;
    assert_eq!(reason(&node, "/a", &[FRESH]).await, "purged");
    for number in 0..200 {
        get(&node, &format!("/{number}"), &[FRESH, ("padding", &"a".repeat(30_000))]).await;
    }
    assert_eq!(reason(&node, "/a", &[FRESH]).await, "evicted");
}

#[tokio::test]
async fn suggested_settings_make_a_blog_cacheable_and_reveal_no_values() {
    let site = Site::start().await;
    let reader = [("cookie", "_ga=secret; _ga_AB12CD34EF=secret")];
    let author = [("cookie", "_ga=secret; wp-settings-1=secret; wordpress_logged_in_0123abcd=secret")];
    let mut settings = Vec::<String>::new();
    for _ in 0..2 {
        let node = start_proxy(site.address, &(settings.join("\n") + "\n[groups.pages]")).await;
        get(&node, "/a?utm_source=secret&s=secret", &[]).await;
        get(&node, "/b", &reader).await;
        get(&node, "/c", &author).await;
        let overview = wait_for_json(&node, "/v1/overview", |it| it["groups"][0]["misses"][0].is_object()).await;
        assert!(!overview.to_string().contains("secret"), "{overview}");
        let lines = items(&overview["groups"][0]["misses"]).flat_map(|miss| items(&miss["settings"]));
        settings.extend(lines.map(|line| line.as_str().unwrap().to_owned()));
    }
    let expected = [
        r#"default_ttl = "10m""#,
        r#"bypass_cookies = ["wordpress_logged_in_*"]"#,
        r#"ignore_cookies = ["_ga", "_ga_*"]"#,
        r#"ignore_query = ["utm_*"]"#,
    ];
    assert_eq!(settings, expected);
    let node = start_proxy(site.address, &settings.join("\n")).await;
    repeat_until("hit", &node, "/", &[]).await;
    assert_eq!(reason(&node, "/?utm_medium=mail", &reader).await, "hit");
    assert_eq!(reason(&node, "/", &author).await, "bypass-cookie");
}

#[tokio::test]
async fn suggested_settings_lead_a_site_with_max_age_to_hits() {
    let site = Site::start().await;
    let reader = [FRESH, ("cookie", "_ga=1; theme=dark")];
    let user = [FRESH, ("cookie", "_ga=2; sessionid=a")];
    let node = start_proxy(site.address, "[groups.pages]").await;
    get(&node, "/a", &reader).await;
    get(&node, "/a", &user).await;
    let is_complete = |overview: &Value| overview["groups"][0]["misses"][0]["settings"][2].is_string();
    let overview = wait_for_json(&node, "/v1/overview", is_complete).await;
    let row = &overview["groups"][0]["misses"][0];
    let suggested = [r#"bypass_cookies = ["sessionid"]"#, r#"ignore_cookies = ["_ga"]"#, r#"# undecided = ["theme"]"#];
    assert_eq!(row["settings"], json!(suggested));
    let for_the_rest = r#"ignore_cookies = ["*"]"#;
    assert!(row["action"].as_str().unwrap().contains(for_the_rest), "{row}");

    let node = start_proxy(site.address, &format!("{}\n{for_the_rest}", suggested[0])).await;
    repeat_until("hit", &node, "/a", &reader).await;
    assert_eq!(reason(&node, "/a", &user).await, "bypass-cookie");
}

#[tokio::test]
async fn inspector_finds_the_variants_of_a_url_until_a_post_purges_them() {
    let site = Site::start().await;
    let nodes = start_three_nodes(&table(site.address, "")).await;
    for language in ["de", "en"] {
        let headers =
            [FRESH, ("reply-vary", "accept-language"), ("reply-cache-tag", "t"), ("accept-language", language)];
        repeat_until("hit", &nodes[0], "/a?q=1", &headers).await;
    }
    let inspect = async |url: &str, len| {
        let path = format!("/v1/inspect?group=pages&key={url}");
        wait_for_json(&nodes[1], &path, |found| items(&found["page"]["variants"]).count() == len).await
    };
    for url in ["https://LARDER/a?q=1", "larder/a?q=*", "Larder/a?q=*", "/a?q=*", "/a?q=1"] {
        let found = inspect(url, 2).await;
        let german = items(&found["page"]["variants"]).find(|variant| variant["language"] == "de").unwrap();
        assert_eq!([&german["url"], &german["tags"]], [&json!("larder/a?q=*"), &json!(["t"])]);
    }
    inspect("larder/a?q=2", 0).await;
    send_request(nodes[2].proxy_address.unwrap(), request(Method::POST, "/a?q=1", &[], "")).await.unwrap();
    inspect("larder/a?q=1", 0).await;
}

#[tokio::test]
async fn hot_large_slow_and_missed_pages_are_masked_and_hidden_from_other_tokens() {
    const TOKEN: &str = "an-admin-of-another-group";
    let origin = larder_testkit::http::origin::Origin::start().await;
    let node = Daemon::start(&format!(
        "{FREE_PORTS}[proxy]\nlisten = '127.0.0.1:0'\nupstream = '{}'\ndefault_ttl = '1h'\n\
         [redis]\nlisten = '127.0.0.1:0'\ngroups = ['rest']\n[groups.rest]\n[console]\nmask_keys = true\n\
         [[security.tokens]]\nname = 'a'\ntoken = '{TOKEN}'\nmay = ['admin']\ngroups = ['rest']\n\
         [[security.tokens]]\nname = 'b'\ntoken = '{TOKEN}-and-all'\nmay = ['admin']\n",
        origin.url()
    ))
    .await;
    let overview = async |token: &str| {
        let asked = request(Method::GET, "/v1/overview", &[("authorization", &format!("Bearer {token}"))], "");
        send_request(node.admin_address, asked).await.unwrap().json()
    };
    poll_until(TIME_MAX, "the lists", async || {
        get(&node, "/late-secret", &[]).await;
        let shown = overview(&format!("{TOKEN}-and-all")).await;
        assert!(!shown.to_string().contains("secret"), "{shown}");
        let (pages, slow) = (&shown["groups"][0], &shown["slow"]["pages"][0]["key"]);
        let others = [&pages["hot_keys"][0]["key"], &pages["largest"][0]["key"], &pages["misses"][0]["examples"][0]];
        slow.is_string() && others == [slow; 3]
    })
    .await;
    let limited = overview(TOKEN).await;
    assert_eq!([&limited["slow"]["pages"], &limited["redis"]], [&json!([]), &Value::Null]);
}

#[tokio::test]
async fn https_to_a_plain_upstream_is_explained_with_its_address() {
    let site = Site::start().await;
    let ca = Authority::new();
    let table = table(site.address, &format!("upstream_ca = {:?}", ca.ca())).replace("http:", "https:");
    let node = Daemon::start(&format!("{FREE_PORTS}{table}")).await;
    assert_eq!(get(&node, "/", &[]).await.status, 502);
    let expected = format!("https://{}: it does not speak TLS", site.address);
    wait_for_json(&node, "/v1/overview", |overview| overview["problems"].to_string().contains(&expected)).await;
}

/// Waits for the console's row about a reason.
async fn miss_row(node: &Daemon, reason: &str) -> Value {
    let find = |overview: &Value| {
        items(&overview["groups"])
            .flat_map(|group| items(&group["misses"]))
            .find(|row| row["reason"] == reason)
            .cloned()
    };
    find(&wait_for_json(node, "/v1/overview", |overview| find(overview).is_some()).await).unwrap()
}

#[tokio::test]
async fn abandoned_request_is_a_miss_and_is_listed_without_its_token() {
    let upstream = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let node = start_proxy(upstream.local_addr().unwrap(), "").await;
    let head = "GET /summerfestival2024-tickets/c3k9-0123456789abcdef/ HTTP/1.1";
    let (client, _server, _) = connect_through(&node, &upstream, head).await;
    drop(client);
    assert_eq!(miss_row(&node, "abandoned").await["examples"], json!(["h/summerfestival2024-tickets/c3k9-*/"]));
    let metrics = node.get_admin("/metrics").await;
    assert_eq!(metrics.sample(r#"larder_misses_total{group="pages"}"#), 1);
    assert_eq!(metrics.sample(r#"larder_proxy_request_duration_seconds_count{cache="miss"}"#), 1);
}

#[tokio::test]
async fn only_known_cookies_are_suggested_for_ignoring() {
    let site = Site::start().await;
    let node = start_proxy(site.address, "default_ttl = '1h'").await;
    let many = Vec::from_iter((0..40).map(|number| format!("a{number}=1"))).join("; ");
    for cookies in [
        "sid=1; fe_typo_user=1; consent=; AMCV_x@AdobeOrg=1",
        "shop2024_session=1; sb-abcd1234efgh-auth-token=1",
        "comment_author_0123abcd=1; comment_author_email_0123abcd=1",
        &format!("{many}; wordpress_logged_in_0123abcd=1"),
    ] {
        repeat_until("cookie", &node, "/", &[("cookie", cookies)]).await;
    }
    let expected = [
        r#"bypass_cookies = ["comment_author_*", "sb-*-auth-token", "shop*_session", "wordpress_logged_in_*"]"#,
        r#"ignore_cookies = ["AMCV_x@AdobeOrg", "consent"]"#,
        r#"# undecided = ["fe_typo_user", "sid"]"#,
    ];
    assert_eq!(miss_row(&node, "cookie").await["settings"], json!(expected));
}

#[tokio::test]
async fn neither_a_cookie_nor_a_head_hides_what_is_wrong_with_the_response() {
    let site = Site::start().await;
    let node = start_proxy(site.address, "").await;
    let headers = [("reply-cache-control", "no-cache"), ("reply-etag", "\"a\""), ("cookie", "_ga=1")];
    repeat_until("no-cache", &node, "/a", &headers).await;
    for (expected, headers) in [("no-lifetime", &[][..]), ("partial", &[FRESH])] {
        poll_until(TIME_MAX, expected, async || {
            let head = request(Method::HEAD, "/b", headers, "");
            send_request(node.proxy_address.unwrap(), head).await.unwrap().header("cache-status").ends_with(expected)
        })
        .await;
    }
}

#[tokio::test]
async fn key_api_counts_beside_the_pages_of_its_group() {
    let site = Site::start().await;
    let node = start_proxy(site.address, "[groups.pages]").await;
    let send =
        async |method, key: &str| node.send(request(method, &format!("/v1/groups/pages/keys/{key}"), &[], "")).await;
    assert_eq!(send(Method::PUT, "user").await.status, 204);
    for key in ["user", "user", "gone"] {
        send(Method::GET, key).await;
        get(&node, "/uncached", &[]).await;
    }
    let metrics = node.get_admin("/metrics").await;
    let of_group = |name| metrics.sample(&format!("larder_{name}_total{{group=\"pages\"}}"));
    assert_eq!(["gets", "cluster_hits", "misses"].map(of_group), [6, 2, 4]);
    poll_until(TIME_MAX, "the key and the page, without its hash", async || {
        send(Method::GET, "user").await;
        get(&node, "/uncached", &[]).await;
        let hot = node.get_admin("/v1/hotkeys").await.json();
        let mut keys = Vec::from_iter(items(&hot["groups"][0]["keys"]).filter_map(|hot| hot["key"].as_str()));
        keys.retain(|key| *key != "gone");
        keys.sort_unstable();
        keys == ["larder/uncached", "user"]
    })
    .await;
}

#[tokio::test]
async fn advice_protects_api_keys_first_and_keeps_what_is_listed() {
    let site = Site::start().await;
    let node = start_proxy(site.address, "bypass_headers = ['X-Tenant']").await;
    get(&node, "/account", &[("x-api-key", "secret"), ("sec-fetch-mode", "cors")]).await;
    assert_eq!(
        miss_row(&node, "no-lifetime").await["settings"],
        json!([r#"bypass_headers = ["X-Tenant", "x-api-key"]"#])
    );

    let node = start_proxy(site.address, "default_ttl = '1h'\nbypass_cookies = ['sid']").await;
    repeat_until("cookie", &node, "/", &[("cookie", "cart=1")]).await;
    assert_eq!(miss_row(&node, "cookie").await["settings"], json!([r#"bypass_cookies = ["cart", "sid"]"#]));
}

#[tokio::test]
async fn advice_blames_nothing_that_the_request_lacks() {
    let site = Site::start().await;
    let node = start_proxy(site.address, "").await;
    for language in ["en", "de"] {
        get(&node, "/", &[FRESH, ("reply-vary", "Cookie, Accept-Language"), ("accept-language", language)]).await;
    }
    let vary = miss_row(&node, "vary").await.to_string().to_lowercase();
    assert!(vary.contains("`languages`") && !vary.contains("cookie"), "{vary}");
    assert!(!miss_row(&node, "not-cached").await.to_string().contains("ignore_query"));
}

#[tokio::test]
async fn access_log_shows_the_referrer_and_the_agent_but_no_credentials() {
    let site = Site::start().await;
    let node = start_proxy(site.address, "log_referrer = true\nlog_user_agent = true").await;
    get(&node, "http://me:secret@shop/", &[]).await;
    let headers = [("referer", "https://me:secret@shop/@a;id=secret?q=secret"), ("user-agent", "a \"b")];
    get(&node, "/cart;jsessionid=secret/items", &headers).await;
    poll_until(TIME_MAX, "the log", async || node.stderr().contains("path=/cart;*/items")).await;
    let log = node.stderr();
    assert!(log.contains(r#"referrer="https://shop/@a;*" user_agent="a \"#) && !log.contains("secret"), "{log}");
}
