//! Response headers of gets, and multi-key reads.

use base64::{Engine, engine::general_purpose::STANDARD};
use http::Method;
use larder_testkit::{
    daemon::Daemon,
    http::{
        client::{GROUP, HttpResponse, get, get_key, key_path, origin_value, request},
        origin::{LATE_KEY_DELAY, Origin},
    },
};
use serde_json::json;

use crate::cluster::{Cluster, TransportKind, over_each_transport};

async fn get_many(node: &Daemon, body: serde_json::Value) -> HttpResponse {
    let path = format!("/v1/groups/{GROUP}/get-many");
    node.send(request(Method::POST, &path, &[("content-type", "application/json")], body.to_string())).await
}

over_each_transport!(
    #[ignore = "needs an idle machine"]
    version_and_age_are_the_same_from_every_node,
    every_node_returns_304_for_a_matching_etag,
    head_returns_the_headers_of_a_get_without_the_body,
    http_get_many_spans_all_owners,
    get_many_accepts_at_most_1000_keys,
);

async fn version_and_age_are_the_same_from_every_node(transport: TransportKind) {
    let origin = Origin::start().await;
    let cluster = Cluster::start(transport, 3, &origin.group("ttl = '10m'\nttl_jitter = 0.0")).await;
    // Use a slow load, so that the age is not zero.
    let key = cluster.key_owned_by(1, "late").await;
    let mut tags = Vec::new();
    for node in &cluster.nodes {
        let response = node.send(get_key(&key)).await;
        let age: u64 = response.header("age").parse().unwrap();
        assert!(age >= LATE_KEY_DELAY.as_secs() && age <= LATE_KEY_DELAY.as_secs() + 3, "{response:?}");
        let ttl_ms: u64 = response.header("larder-ttl-ms").parse().unwrap();
        assert!(ttl_ms > 590_000 && ttl_ms < 599_000, "counted from the start of the load: {ttl_ms}");
        assert_eq!(response.header("cache-control"), "no-cache");
        let tag = response.header("etag").to_owned();
        assert_eq!(tag.len(), 26, "24 hexadecimal digits in quotes: {tag}");
        tags.push(tag);
    }
    assert!(tags.iter().all(|tag| *tag == tags[0]), "{tags:?}");
    assert_eq!(origin.loads(&key), 1);
}

async fn every_node_returns_304_for_a_matching_etag(transport: TransportKind) {
    let origin = Origin::start().await;
    let cluster = Cluster::start(transport, 3, &origin.group("")).await;
    let tag = cluster[0].send(get_key("key")).await.header("etag").to_owned();
    for node in &cluster.nodes {
        let known = request(Method::GET, &key_path("key"), &[("if-none-match", &format!("\"x\", {tag}"))], "");
        let response = node.send(known).await;
        assert_eq!((response.status, response.header("etag"), response.body.len()), (304, tag.as_str(), 0));
        let other = request(Method::GET, &key_path("key"), &[("if-none-match", "\"000000000000000000000000\"")], "");
        assert_eq!(node.send(other).await.status, 200);
    }
}

async fn head_returns_the_headers_of_a_get_without_the_body(transport: TransportKind) {
    let origin = Origin::start().await;
    let cluster = Cluster::start(transport, 2, &origin.group("")).await;
    for node in &cluster.nodes {
        let head = node.send(request(Method::HEAD, &key_path("key"), &[], "")).await;
        let get = node.send(get_key("key")).await;
        assert_eq!((head.status, head.body.len()), (200, 0));
        for name in ["etag", "content-length", "content-type", "cache-control"] {
            assert_eq!(head.header(name), get.header(name), "{name}");
        }
        let missing = node.send(request(Method::HEAD, &key_path("missing"), &[], "")).await;
        assert_eq!((missing.status, missing.body.len()), (404, 0));
    }
}

async fn http_get_many_spans_all_owners(transport: TransportKind) {
    let origin = Origin::start().await;
    let cluster = Cluster::start(transport, 3, &origin.group("")).await;
    let keys: Vec<String> = (0..60).map(|number| format!("key{number}")).collect();
    let raw: &[u8] = b"\xff/\0";
    for (index, node) in cluster.nodes.iter().enumerate() {
        let body = json!({
            "keys": keys.iter().map(String::as_str).chain(["missing", "broken"]).collect::<Vec<_>>(),
            "keys_b64": [STANDARD.encode(raw), STANDARD.encode("missing too")],
        });
        let response = get_many(node, body).await;
        assert_eq!(response.status, 200, "{response:?}");
        let results = response.json();
        assert_eq!(results["values"].as_object().unwrap().len(), keys.len());
        for key in &keys {
            assert_eq!(results["values"][key], STANDARD.encode(origin_value(key)), "{key}");
        }
        assert_eq!(results["missing"], json!(["missing"]));
        assert!(results["errors"]["broken"].is_string(), "{results}");
        assert_eq!(results["values_b64"][STANDARD.encode(raw)], STANDARD.encode(origin_value(raw)));
        assert_eq!(results["missing_b64"], json!([STANDARD.encode("missing too")]));
        for key in keys.iter().map(|key| key.as_bytes()).chain([raw]) {
            assert_eq!(origin.loads(key), 1, "after node {index}");
        }
    }
}

async fn get_many_accepts_at_most_1000_keys(transport: TransportKind) {
    let origin = Origin::start().await;
    let cluster = Cluster::start(transport, 2, &origin.group("")).await;
    let keys = |len: usize| json!({ "keys": (0..len).map(|number| format!("{number}")).collect::<Vec<_>>() });
    let response = get_many(&cluster[0], keys(1000)).await;
    assert_eq!(response.json()["values"].as_object().unwrap().len(), 1000);
    assert_eq!(get_many(&cluster[0], keys(1001)).await.problem(), (400, "bad-request".to_owned()));
    let response = get_many(&cluster[0], json!({ "keys": ["", "k".repeat(1025), "fine"] })).await;
    let results = response.json();
    assert_eq!((results["values"].as_object().unwrap().len(), results["errors"].as_object().unwrap().len()), (1, 2));
}

#[tokio::test]
async fn query_belongs_to_the_key_only_if_the_origin_takes_paths() {
    let origin = Origin::start().await;
    let group = |name, template| format!("[groups.{name}.origin]\nkind = 'http'\nurl = '{}{template}'\n", origin.url());
    let cluster = Cluster::start(TransportKind::Grpc, 1, &(group("g", "{key}") + &group("api", "{+key}"))).await;
    for (name, status) in [("g", 400), ("api", 200)] {
        for path in [format!("/v1/groups/{name}/keys/k?x=1"), format!("/v1/cluster/owner/{name}/k?")] {
            assert_eq!(cluster[0].send(get(&path)).await.status, status, "{path}");
        }
    }
}
