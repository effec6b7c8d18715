//! Tests typical responses: empty and compressed bodies, redirects, tags and other headers.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use larder_core::store::{TagList, Tags};
use larder_testkit::log::LogCapture;

use super::*;
use crate::object::GZIPPED;

fn configured(server: &Server, configure: impl FnOnce(HttpConfig) -> HttpConfig) -> HttpOrigin {
    HttpOrigin::new(configure(HttpConfig::new(format!("http://{}/{{+key}}", server.addr())))).unwrap()
}

async fn failure(origin: &HttpOrigin, name: &str) -> larder_core::Error {
    *load(origin, name).await.unwrap_err().downcast().unwrap()
}

#[tokio::test]
async fn only_a_failing_or_busy_server_counts_against_the_origin() {
    let server = Server::start(|received| MockResponse::new(&format!("{} Status", &received.target()[1..]), "")).await;
    let origin = configured(&server, |config| config.not_found_statuses([403]));
    assert_eq!(load(&origin, "204").await.unwrap(), Loaded::value(""));
    for status in ["403", "404"] {
        assert_eq!(load(&origin, status).await.unwrap(), Loaded::nothing());
    }
    for (status, is_about_one_key) in [("202", true), ("300", true), ("451", true), ("429", false), ("500", false)] {
        assert_eq!(failure(&origin, status).await.is_about_one_key(), is_about_one_key, "{status}");
    }
}

#[tokio::test]
async fn gzip_is_unpacked_within_the_limit() {
    let server = Server::start(|_| MockResponse::new("200 OK\r\nContent-Encoding: gzip", GZIPPED)).await;
    let load_within =
        async |value_len_max| origin(&server).load(LoadRequest { value_len_max, ..request(&key("k")) }).await;
    assert_eq!(load_within(5).await.unwrap(), Loaded::value("hello"));
    assert!(load_within(4).await.unwrap_err().to_string().contains("more than 4 bytes"));
}

#[tokio::test]
async fn status_304_keeps_what_it_does_not_repeat() {
    let head = "200 OK\r\nETag: \"1\"\r\nCache-Control: max-age=60\r\nAge: 20\r\n\
                Link: a\r\nLink: b\r\nTotal: 1\r\nLarder-Tags: a b, c";
    let server = Server::start(|received| match received.header("If-None-Match")[..] {
        [] => MockResponse::new(head, "x"),
        _ => MockResponse::new("304 Not Modified\r\nTotal: 2", ""),
    })
    .await;
    let origin = configured(&server, |config| config.respect_cache_control(true).keep_headers(["Link", "total"]));
    let renewed = revalidate(&origin, "k", value(load(&origin, "k").await.unwrap())).await.unwrap();
    let expected = Value::from("x")
        .with_validator("\"1\"")
        .with_tags(Tags::from_names(["a b", "c"]).unwrap())
        .with_header_lines(b"link: a\nlink: b\ntotal: 2\n");
    assert_eq!(renewed, Loaded::value(expected).with_ttl(Duration::from_secs(60)));
}

#[tokio::test]
async fn response_keeps_all_its_tags_or_is_served_uncached() {
    let names = |count: usize| (0..count).map(|number| format!("product:{number:036}"));
    for separator in [" ", "\r\nxkey: "] {
        let server = Server::start(move |received| {
            if !received.header("If-None-Match").is_empty() {
                return MockResponse::new("304 Not Modified", "");
            }
            let names: Vec<String> = names(received.target()[1..].parse().unwrap()).collect();
            MockResponse::new(&format!("200 OK\r\nETag: \"1\"\r\nxkey: {}", names.join(separator)), "x")
        })
        .await;
        let (log, origin) = (LogCapture::start(), configured(&server, |config| config.tags_header("xkey")));
        let untagged = Value::from("x").with_validator("\"1\"");
        let tagged = value(load(&origin, "1024").await.unwrap());
        assert_eq!(tagged, untagged.clone().with_tag_list(TagList::from_names(names(1_024)).unwrap()));
        assert_eq!(revalidate(&origin, "1024", tagged).await.unwrap().found, Found::Unchanged);
        let uncached = load(&origin, "1025").await.unwrap();
        assert_eq!(uncached, Loaded::value("x").with_ttl(Duration::ZERO));
        assert!(!value(uncached).reuse().no_store, "concurrent gets still share it");
        assert_eq!(log.count("more than 1024 tags"), 1);
    }
}

#[tokio::test]
async fn redirects_are_counted_and_take_credentials_to_no_other_host() {
    let other = Server::start(|_| MockResponse::new("200 OK\r\nETag: \"1\"\r\nCache-Control: max-age=900", "x")).await;
    let elsewhere = other.addr();
    let server = Server::start(move |received| {
        let target = if received.target() == "/old" { "new".to_owned() } else { format!("//{elsewhere}/") };
        MockResponse::new(&format!("302 Found\r\nLocation: {target}\r\nCache-Control: max-age=5"), "")
    })
    .await;
    let following = |count, host: &str| {
        configured(&server, |config| {
            config.header("Api-Key", "k").respect_cache_control(true).follow_redirects(count).redirect_hosts([host])
        })
    };
    assert!(failure(&following(1, "127.0.0.1"), "old").await.message().contains("raise follow_redirects"));
    assert!(failure(&following(2, "127.0.0.1:1"), "old").await.message().contains("redirect_hosts"));
    assert_eq!(other.connections(), 0);
    assert_eq!(
        load(&following(2, "127.0.0.1"), "old").await.unwrap(),
        Loaded::value("x").with_ttl(Duration::from_secs(5))
    );
    assert!(server.requests().iter().all(|received| received.header("Api-Key") == ["k"]));
    assert!(other.requests()[0].header("Api-Key").is_empty());
}

#[tokio::test]
async fn host_header_goes_with_loads_and_writes_but_to_no_other_host() {
    let other = Server::start(|_| MockResponse::new("200 OK", "x")).await;
    let elsewhere = other.addr();
    let server = Server::start(move |received| match received.target() {
        "/old" => MockResponse::new("302 Found\r\nLocation: http://shop.test:80/new", ""),
        "/new" => MockResponse::new(&format!("302 Found\r\nLocation: //{elsewhere}/"), ""),
        _ => MockResponse::new("204 No Content", ""),
    })
    .await;
    let origin = configured(&server, |config| {
        config
            .header("Host", "shop.test")
            .follow_redirects(2)
            .redirect_hosts([elsewhere.to_string(), "shop.test".into()])
    });
    assert_eq!(load(&origin, "old").await.unwrap(), Loaded::value("x"));
    origin.update(put(&key("k"), "v", 1)).await.unwrap();
    assert_eq!(server.requests().iter().filter(|received| received.header("Host") == ["shop.test"]).count(), 3);
    assert_eq!(other.requests()[0].header("Host"), [elsewhere.to_string()]);
}

#[tokio::test]
async fn get_is_repeated_only_if_a_reused_connection_closes() {
    let count = AtomicUsize::new(0);
    let server = Server::start(move |_| {
        if count.fetch_add(1, SeqCst).is_multiple_of(2) {
            MockResponse::Close(Vec::new())
        } else {
            MockResponse::new("200 OK", "x")
        }
    })
    .await;
    let origin = origin(&server);
    for (is_loaded, requests) in [(false, 1), (true, 2), (true, 4)] {
        assert_eq!((load(&origin, "k").await.is_ok(), server.requests().len()), (is_loaded, requests));
    }
}
