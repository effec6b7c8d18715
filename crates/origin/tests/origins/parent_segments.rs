//! Tests that every key names an item below the path in its origin's URL, however a web server resolves it.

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

/// Some server resolves each of these to the collection that holds the items.
const NAMELESS_KEYS: [&str; 15] =
    [".", "/", "//", "./", "/.", "./.", "\\", ".\\", ";x", ".;x/", "%2e", "%252F", " ", "...", "?page=2"];

/// These name a collection below it.
const FOLDER_KEYS: [&str; 6] = ["a/", "a/.", "a\\", "a/;x", "a%2F", "a/b/ "];

async fn empty_server() -> Server {
    Server::start(|_| MockResponse::new("404 Not Found", "")).await
}

fn http_origin(server: &Server, path: &str) -> HttpOrigin {
    HttpOrigin::new(HttpConfig::new(format!("http://{}{path}", server.addr()))).unwrap()
}

async fn assert_refused(server: &Server, path: &str, name: &str) {
    let origin = http_origin(server, path);
    let error = load(&origin, name).await.expect_err(&format!("{path} {name}"));
    assert!(error.downcast_ref::<Error>().unwrap().is_invalid(), "{path} {name}: {error}");
    for update in [put(&key(name), "v", 1), delete(&key(name), 2)] {
        let result = origin.update(update).await;
        assert!(matches!(result, Err(UpdateError::Refused(_))), "{path} {name}: {result:?}");
    }
    assert!(server.requests().is_empty());
}

#[tokio::test]
async fn http_origin_refuses_a_key_with_a_parent_segment() {
    let server = empty_server().await;
    let paths = ["/public/{key}", "/public/{+key}", "/public/{key}/profile?again={key}"];
    let cases = paths.into_iter().flat_map(|path| ESCAPING_KEYS.map(|name| (path, name)));
    let completed_by_the_url = [("/public/.{key}", "."), ("/public/{key}{key}", "."), ("/public/{key}%2E/x", "a/.")];
    for (path, name) in cases.chain(completed_by_the_url) {
        assert_refused(&server, path, name).await;
    }
}

#[tokio::test]
async fn http_origin_refuses_a_key_that_names_a_collection() {
    let server = empty_server().await;
    for path in ["/users/{key}", "/users/{key}.json", "/users/{key}/profile", "/users/id-{key}?again={key}"] {
        for name in NAMELESS_KEYS.into_iter().chain(FOLDER_KEYS) {
            assert_refused(&server, path, name).await;
        }
    }
    for path in ["/users/{+key}", "/users/{+key}.json?token=t"] {
        for name in NAMELESS_KEYS {
            assert_refused(&server, path, name).await;
        }
    }
    assert_refused(&server, "/users?id={+key}", "&page=2").await;
    assert_refused(&server, "/users?{+key}", "&").await;
    assert_refused(&server, "/users?shop=1&id={+key}", "7;shop=2").await;
}

#[tokio::test]
async fn http_origin_deletes_no_folder_by_a_key_that_is_a_path() {
    let server = empty_server().await;
    for name in FOLDER_KEYS.into_iter().chain(["a/?force"]) {
        let result = http_origin(&server, "/files/{+key}").update(delete(&key(name), 1)).await;
        assert!(matches!(result, Err(UpdateError::Refused(_))), "{name}: {result:?}");
    }
    assert!(server.requests().is_empty());
}

#[tokio::test]
async fn http_origin_sends_keys_that_name_an_item() {
    let server = empty_server().await;
    for (path, name, target) in [
        ("/public/{key}", "a..b/...", "/public/a..b%2F..."),
        ("/public/{key}", ".a//./b;c", "/public/.a%2F%2F.%2Fb%3Bc"),
        ("/public/{key}", "http://a/?b", "/public/http%3A%2F%2Fa%2F%3Fb"),
        ("/api/{+key}", "users/7/?full", "/api/users/7/?full"),
        ("/find?k={key}", "/", "/find?k=%2F"),
        ("/{key}", "/a", "/%2Fa"),
        ("/find?path=/{key}", "../a", "/find?path=/..%2Fa"),
        ("/old/../public/{key}", "a", "/old/../public/a"),
    ] {
        assert_eq!(load(&http_origin(&server, path), name).await.unwrap(), Loaded::nothing());
        assert_eq!(server.requests().pop().unwrap().target(), target);
    }
}

#[tokio::test]
async fn opaque_keys_are_sent_unless_every_server_resolves_them() {
    let server = empty_server().await;
    for (path, name, is_sent) in [
        ("/tags/{key}", "#rust", true),
        ("/tags/{key}", "a/", true),
        ("/tags/{+key}", "7/", true),
        ("/tags/{key}", ".", false),
        ("/tags/{key}", "../a", false),
        ("/tags/{+key}", "./", false),
    ] {
        let origin = HttpOrigin::new(HttpConfig::new(format!("http://{}{path}", server.addr())).opaque_keys(true));
        assert_eq!(origin.unwrap().update(delete(&key(name), 1)).await.is_ok(), is_sent, "{path} {name}");
    }
    assert_eq!(server.requests().len(), 3);
}

#[tokio::test]
async fn webdav_origin_sends_no_key_that_may_name_a_collection() {
    let server = empty_server().await;
    let origin = ObjectOrigin::open(ObjectConfig::new(format!("http://{}/public", server.addr()))).unwrap();
    for name in ESCAPING_KEYS.into_iter().chain(NAMELESS_KEYS).chain(FOLDER_KEYS) {
        assert_eq!(load(&origin, name).await.unwrap(), Loaded::nothing());
        origin.update(delete(&key(name), 1)).await.unwrap();
        assert!(server.requests().is_empty(), "{name}");
        let result = origin.update(put(&key(name), "v", 2)).await;
        assert!(matches!(result, Err(UpdateError::Refused(_))), "{name}: {result:?}");
    }
    load(&origin, "a..b").await.unwrap();
    assert_eq!(server.requests().len(), 1);
}

/// A store that merges slashes would list or delete the bucket.
#[tokio::test]
async fn cloud_origin_sends_no_key_of_only_slashes() {
    let server = empty_server().await;
    let config = ObjectConfig::new("s3://bucket").option("aws_endpoint", format!("http://{}", server.addr()));
    let config = config.option("aws_access_key_id", "id").option("aws_secret_access_key", "secret");
    let origin = ObjectOrigin::open(config).unwrap();
    for name in ["/", "//", ".", "./"] {
        assert_eq!(load(&origin, name).await.unwrap(), Loaded::nothing());
        origin.update(delete(&key(name), 1)).await.unwrap();
        assert!(server.requests().is_empty(), "{name}");
    }
}

#[tokio::test]
async fn webdav_delete_is_sent_unless_the_key_is_a_folder_or_the_check_fails_for_now() {
    // A proxy may have rewritten the path, and a server need not send all properties.
    let described = |kind: &str| {
        format!(
            "<d:multistatus xmlns:d='DAV:'><d:response><d:href>/a/longer/collection/a</d:href><d:propstat><d:prop>\
             <d:resourcetype>{kind}</d:resourcetype></d:prop></d:propstat></d:response></d:multistatus>"
        )
    };
    for (status, body, is_sent, is_done) in [
        ("405 Not Allowed", String::new(), true, true),
        ("501 Unknown", String::new(), true, true),
        ("200 Not WebDAV", "<collection/>".to_owned(), true, true),
        ("207 Multi-Status", described(""), true, true),
        ("207 Multi-Status", described("<d:collection/>"), false, true),
        ("207 Multi-Status", described("<collection xmlns='DAV:'></collection>"), false, true),
        ("503 Busy\r\nRetry-After: 1", String::new(), false, false),
    ] {
        let case = format!("{status} {body}");
        let server = Server::start(move |received| match received.method() {
            "PROPFIND" => MockResponse::new(status, &body),
            _ => MockResponse::new("204 No Content", ""),
        })
        .await;
        let origin = ObjectOrigin::open(ObjectConfig::new(format!("http://{}/public", server.addr()))).unwrap();
        let result = origin.update(delete(&key("a"), 1)).await;
        assert!(if is_done { result.is_ok() } else { matches!(result, Err(UpdateError::Unreached(_))) }, "{result:?}");
        assert_eq!(server.requests().iter().any(|request| request.method() == "DELETE"), is_sent, "{case}");
    }
}
