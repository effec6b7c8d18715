//! Tests that no key makes a web server leave the path in its origin's URL.

use larder_core::{
    Error, Loaded, Store, UpdateError,
    testing::store::{delete, put},
};
use larder_origin::{HttpConfig, HttpOrigin, ObjectConfig, ObjectOrigin};

use crate::{
    loads::{key, load},
    mock_server::{MockResponse, Server},
};

const ESCAPING_KEYS: [&str; 12] = [
    "..",
    "../secret",
    "a/../../secret",
    "a/..",
    "..\\secret",
    "..;a/secret",
    "%2e%2E/secret",
    "..%2Fsecret",
    ".%252e%252fsecret",
    ".\t./secret",
    ".. /secret",
    "..?a",
];

async fn empty_server() -> Server {
    Server::start(|_| MockResponse::new("404 Not Found", "")).await
}

fn http_origin(server: &Server, path: &str) -> HttpOrigin {
    HttpOrigin::new(HttpConfig::new(format!("http://{}{path}", server.addr()))).unwrap()
}

#[tokio::test]
async fn http_origin_refuses_a_key_with_a_parent_segment() {
    let server = empty_server().await;
    let paths = ["/public/{key}", "/public/{+key}", "/public/{key}/profile?again={key}"];
    let cases = paths.into_iter().flat_map(|path| ESCAPING_KEYS.map(|name| (path, name)));
    let completed_by_the_url = [("/public/.{key}", "."), ("/public/{key}{key}", "."), ("/public/{key}%2E/x", "a/.")];
    for (path, name) in cases.chain(completed_by_the_url) {
        let origin = http_origin(&server, path);
        let error = load(&origin, name).await.expect_err(name);
        assert!(error.downcast_ref::<Error>().unwrap().is_invalid(), "{path} {name}: {error}");
        for update in [put(&key(name), "v", 1), delete(&key(name), 2)] {
            let result = origin.update(update).await;
            assert!(matches!(result, Err(UpdateError::Refused(_))), "{path} {name}: {result:?}");
        }
    }
    assert!(server.requests().is_empty());
}

#[tokio::test]
async fn http_origin_sends_dots_that_are_no_parent_segment() {
    let server = empty_server().await;
    for (path, name, target) in [
        ("/public/{key}", "a..b/...", "/public/a..b%2F..."),
        ("/public/{key}.json", "..", "/public/%2E%2E.json"),
        ("/{key}", "/a", "/%2Fa"),
        ("/find?path=/{key}", "../a", "/find?path=/..%2Fa"),
        ("/old/../public/{key}", "a", "/old/../public/a"),
    ] {
        assert_eq!(load(&http_origin(&server, path), name).await.unwrap(), Loaded::nothing());
        assert_eq!(server.requests().pop().unwrap().target(), target);
    }
}

#[tokio::test]
async fn webdav_origin_sends_no_key_with_a_parent_segment() {
    let server = empty_server().await;
    let origin = ObjectOrigin::open(ObjectConfig::new(format!("http://{}/public", server.addr()))).unwrap();
    for name in ESCAPING_KEYS {
        assert_eq!(load(&origin, name).await.unwrap(), Loaded::nothing());
        origin.update(delete(&key(name), 1)).await.unwrap();
        assert!(server.requests().is_empty(), "{name}");
        let result = origin.update(put(&key(name), "v", 2)).await;
        assert!(matches!(result, Err(UpdateError::Refused(_))), "{name}: {result:?}");
    }
    load(&origin, "a..b").await.unwrap();
    assert_eq!(server.requests().len(), 1);
}
