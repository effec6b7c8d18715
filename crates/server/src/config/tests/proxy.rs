//! Tests for `[proxy]` and the group that it implies.

use super::*;

const PROXY: &str = "proxy.listen = '0.0.0.0:80'\nproxy.upstream = 'http://app:8000/'\n";

#[test]
fn public_proxy_needs_neither_tokens_nor_a_group_and_leaves_the_default_group() {
    for (text, groups) in [("", &["default", "pages"][..]), ("proxy.group = 'site'\n[groups.site]", &["site"])] {
        let settings = Settings::parse(&format!("{PROXY}{text}"), &[]).unwrap();
        assert_eq!(Vec::from_iter(settings.groups.keys()), groups);
        assert_eq!(Settings::parse(&settings.effective_toml(), &[]), Ok(settings));
    }
}

#[test]
fn settings_that_miss_the_pages_draw_a_warning() {
    for (text, expected) in
        [("[groups.page]", "rename it"), ("groups.pages.ttl = '1m'", "set proxy.default_ttl"), ("", "")]
    {
        let warnings = Settings::parse(&format!("{PROXY}{text}"), &[]).unwrap().warnings().concat();
        assert!(warnings.contains(expected) && warnings.is_empty() == text.is_empty(), "{text}: {warnings}");
    }
}

#[test]
fn networks_and_addresses_are_trusted() {
    let proxy = Settings::parse(&format!("{PROXY}proxy.trusted_proxies = ['10.1.0.0/16', '::1']"), &[]).unwrap().proxy;
    assert_eq!(["10.1.2.3", "::1", "10.2.0.1"].map(|ip| proxy.trusts(ip.parse().unwrap())), [true, true, false]);
}

#[test]
fn each_mistake_in_the_proxy_table_is_reported_once() {
    let with = |line: &str| format!("{PROXY}{line}");
    for (text, expected) in [
        ("proxy.listen = '127.0.0.1:80'".into(), "set proxy.upstream"),
        ("proxy.upstream = 'http://app'".into(), "set proxy.listen"),
        (PROXY.replace("8000/", "8000/app"), "URL without a path"),
        (PROXY.replace("app:8000", "0.0.0.0:80"), "the proxy's own address"),
        (PROXY.replace("0.0.0.0:80", "127.0.0.1:5273"), "is also used by node.listen"),
        (with("proxy.group = 'page'"), "there is no group \"page\""),
        (with("groups.pages.origin = { kind = 'directory', path = '.' }"), "has an origin"),
        (with("proxy.group = 'default'\nredis.listen = '127.0.0.1:6379'"), "serves Redis clients"),
        (with("proxy.cert = 'a.pem'"), "both required"),
        (with("proxy.upstream_ca = 'a.pem'"), "begin proxy.upstream with https://"),
        (with("proxy.trusted_proxies = ['10.0.0.0/33']"), "a network such as"),
        (with("proxy.bypass_cookies = ['^(a|b)']"), "no regular expression"),
        (with("proxy.bypass_paths = ['admin/']"), "a path without a query"),
        (PROXY.replace("http://app:8000/", "unix:app.sock"), "or a socket such as"),
        (with("[proxy.rules]\nttl = '1m'"), "under the heading [[proxy.rules]]"),
        (with("proxy.rules = [{ paths = [], ttl = '1m' }]"), "an empty list"),
        (with("proxy.rules = [{ bypass = true, ttl = '1m' }]"), "no effect on a bypass"),
        (with("proxy.rules = [{ cookies = ['a'], ttl = '1m' }]"), "add bypass = true"),
        (with("proxy.rules = [{ ignore_cache_control = true }]"), "add ttl"),
        (with("proxy.rules = [{ status_ttl = { 401 = '1m' } }]"), "never stored"),
        (with("proxy.rules = [{ hosts = ['https://a/'] }]"), "a host in which"),
        (with("proxy.bypass_headers = ['[a']"), "a header's whole name"),
        (with("proxy.hide_headers = ['Content-Encoding']"), "don't need to read the body"),
    ] {
        let errors = Settings::parse(&text, &[]).unwrap_err().to_string();
        assert!(errors.contains(expected) && errors.lines().count() == 1, "{text}: {errors}");
    }
}

/// Returns the errors in some keys of `[proxy]`, or else the warnings.
fn findings(keys: &str) -> Result<String, String> {
    let text = format!("[proxy]\nlisten = '127.0.0.1:80'\nupstream = 'http://app'\n{keys}");
    Settings::parse(&text, &[]).map(|settings| settings.warnings().concat()).map_err(|errors| errors.to_string())
}

#[test]
fn pattern_that_can_hardly_match_is_an_error_in_a_bypass() {
    for (key, doubtful, ordinary) in [
        ("bypass_cookies", "[a b] [id] SESS[a-z0-9]+ [sS]ession my[tT]oken user_.* id$", ".AspNetCore.* user[id] *"),
        ("bypass_paths", "/account/.* /a/*,/b /a$ /user/[0-9]+ /user/:id", "/index.* /c++/* /wiki/A_(b) /%2E*"),
    ] {
        for (patterns, expected) in [(doubtful, true), (ordinary, false)] {
            for pattern in patterns.split(' ') {
                assert_eq!(findings(&format!("{key} = ['{pattern}']")).is_err(), expected, "{pattern}");
            }
        }
    }
    for pattern in ["Authorization: Bearer .+", "Authorization: Bearer", "req.http.X-API-Key", "X-API-Key: .*"] {
        assert!(findings(&format!("bypass_headers = ['{pattern}']")).is_err(), "{pattern}");
    }
    let ordinary = "bypass_headers = ['Authorization', 'Authorization: Bearer *', 'X-Preview: 1']";
    assert_eq!(findings(ordinary), Ok(String::new()));
}

fn two_rules(first: &str, second: &str) -> String {
    format!("[[proxy.rules]]\n{first}\n[[proxy.rules]]\n{second}")
}

#[test]
fn protection_that_can_never_apply_is_an_error() {
    let me = "paths = ['/a', '/api/me*']\nvary = ['X-User']";
    let cart = "paths = ['/shop/*']\ncookies = ['cart']\nbypass = true";
    for (keys, expected) in [
        ("bypass_cookies = ['logged_in_']".to_owned(), "line 4: proxy.bypass_cookies: \"logged_in_\" may never match"),
        ("rules = [{ hosts = ['.example.com'], bypass = true }]".into(), "write \"*.example.com\""),
        ("rules = [{ paths = ['/a/.+'], bypass = true }]".into(), "proxy.rules[0].paths: "),
        ("rules = [{ paths = ['/a/.+'], vary = ['X-User'] }]".into(), "proxy.rules[0].paths: "),
        ("rules = [{ except_paths = ['/a/.+'], ttl = '1m' }]".into(), "proxy.rules[0].except_paths: "),
        (two_rules("paths = ['/api/*']", me), "line 6: proxy.rules[1]: this rule never applies to \"/api/me*\""),
        (two_rules("paths = ['/api/*']\nexcept_paths = ['/api/health']", me), "never applies"),
        (two_rules("hosts = ['*.a']", "hosts = ['b.a']\nvary = ['X-User']"), "put it before proxy.rules[0]"),
        (two_rules("ttl = '1m'", "headers = ['X-User']"), "put it before proxy.rules[0]"),
        (two_rules("ttl = '1m'", "paths = ['/a']\nttl = '0s'"), "put it before proxy.rules[0]"),
        (two_rules("paths = ['/shop/*']\nignore_cookies = ['*']", cart), "rules[0].ignore_cookies overrides it"),
        (two_rules(cart, "ignore_cookies = ['ca*']"), "rules[1].ignore_cookies overrides it"),
        ("bypass_cookies = ['a']\nrules = [{ ignore_cookies = ['*'] }]".into(), "move that list to [proxy]"),
    ] {
        let errors = findings(&keys).unwrap_err();
        assert!(errors.contains(expected) && errors.lines().count() == 1, "{keys}: {errors}");
    }
}

#[test]
fn mistake_that_cannot_leak_a_page_is_at_most_a_warning() {
    let me = "paths = ['/a', '/api/me*']\nvary = ['X-User']";
    let with_session = |rules: String| format!("bypass_cookies = ['session']\n{rules}");
    for (keys, expected) in [
        ("ignore_query = ['utm_.*']".to_owned(), "proxy.ignore_query: "),
        ("rules = [{ paths = ['/a/.+'], ttl = '1m' }]".into(), "proxy.rules[0].paths: "),
        (two_rules("ttl = '1m'", "paths = ['/a']\nttl = '1h'"), "never applies"),
        (two_rules("vary = ['x-user']", me), "never applies"),
        ("bypass_cookies = ['logged_in_*']\nbypass_paths = ['/account/']".into(), ""),
        (two_rules("paths = ['/api/me']", me), ""),
        (two_rules("paths = ['/api/*']\nhosts = ['a']", me), ""),
        (two_rules("paths = ['/api/*']\nexcept_paths = ['/api/me*']", me), ""),
        (two_rules("paths = ['/api/*']\nbypass = true", me), ""),
        (with_session(two_rules("paths = ['*.css']\nignore_cookies = ['*']", "ttl = '1m'")), ""),
        (with_session(two_rules("paths = ['/account/*']", "ignore_cookies = ['*']")), ""),
    ] {
        let warnings = findings(&keys).unwrap();
        assert!(warnings.contains(expected) && warnings.is_empty() == expected.is_empty(), "{keys}: {warnings}");
    }
}

#[test]
fn printed_rules_mean_the_same() {
    let rule = "[[proxy.rules]]\nhosts = ['*.a', 'b:80']\nstatus_ttl = { 5xx = '0s' }\nset_headers = { A = 'é' }";
    let settings = Settings::parse(&format!("{PROXY}{rule}"), &[]).unwrap();
    assert_eq!(Settings::parse(&settings.effective_toml(), &[]), Ok(settings));
}
