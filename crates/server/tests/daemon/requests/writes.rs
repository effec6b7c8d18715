//! Writes through any node are visible at every node.

use futures_util::future::join_all;
use http::Method;
use larder_testkit::{
    daemon::Daemon,
    http::{
        client::{Connection, HttpResponse, delete_key, get_key, key_path, put_key, request},
        origin::Origin,
    },
};

use crate::cluster::{Cluster, TransportKind, over_each_transport};

const GROUP_WITHOUT_ORIGIN: &str = "[groups.g]\nmax_value = '1MiB'";

async fn put_if(node: &Daemon, key: &str, value: &str, condition: (&str, &str)) -> HttpResponse {
    node.send(request(Method::PUT, &key_path(key), &[condition], value.to_owned())).await
}

over_each_transport!(
    write_at_one_node_is_immediately_visible_at_all_nodes,
    a_writers_media_type_and_ttl_reach_every_reader,
    conditional_writes_work_through_every_node,
    exactly_one_concurrent_put_if_absent_succeeds,
    read_only_group_rejects_put_and_invalidates_on_delete,
    a_value_over_the_limit_is_refused_before_it_is_sent,
    keys_without_an_origin_are_unavailable_while_their_owner_is_down,
    write_through_updates_the_origin_before_acknowledging,
    invalidation_clears_all_nodes_and_leaves_the_origin_unchanged,
);

/// Returns the configuration of a group that writes through to a directory.
fn write_through_group(dir: &std::path::Path) -> String {
    format!("[groups.g]\nwrite = \"through\"\n[groups.g.origin]\nkind = \"directory\"\npath = {dir:?}")
}

async fn write_through_updates_the_origin_before_acknowledging(transport: TransportKind) {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(transport, 3, &write_through_group(dir.path())).await;
    let at_origin = |key: &str| std::fs::read_to_string(dir.path().join(key)).ok();
    for number in 0..6 {
        let key = format!("key{number}");
        for (writer, value) in cluster.nodes.iter().zip(["one", "two", "three"]) {
            assert_eq!(writer.send(put_key(&key, value)).await.status, 204);
            assert_eq!(at_origin(&key).as_deref(), Some(value));
            for reader in &cluster.nodes {
                assert_eq!(reader.send(get_key(&key)).await.text(), value);
            }
        }
        assert_eq!(cluster[number % 3].send(delete_key(&key)).await.status, 204);
        assert_eq!(at_origin(&key), None);
        assert_eq!(cluster[0].send(get_key(&key)).await.status, 404);
    }
    // The origin rejects this key because it is not a valid file name.
    let refused = cluster[0].send(put_key("a/../b", "v")).await;
    assert_eq!(refused.problem(), (502, "origin-failed".to_owned()));
    assert_eq!(refused.json()["refused"], true);
}

async fn invalidation_clears_all_nodes_and_leaves_the_origin_unchanged(transport: TransportKind) {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(transport, 3, &write_through_group(dir.path())).await;
    let invalidate = |body: &str| request(Method::POST, "/v1/groups/g/invalidate", &[], body.to_owned());
    for (number, node) in cluster.nodes.iter().enumerate() {
        let key = format!("key{number}");
        assert_eq!(node.send(put_key(&key, "old")).await.status, 204);
        std::fs::write(dir.path().join(&key), "new").unwrap();
        assert_eq!(cluster[(number + 1) % 3].send(get_key(&key)).await.text(), "old");
        assert_eq!(cluster[(number + 2) % 3].send(invalidate(&format!(r#"{{"keys":["{key}"]}}"#))).await.status, 204);
        for reader in &cluster.nodes {
            assert_eq!(reader.send(get_key(&key)).await.text(), "new");
        }
    }
}

async fn write_at_one_node_is_immediately_visible_at_all_nodes(transport: TransportKind) {
    let cluster = Cluster::start(transport, 3, GROUP_WITHOUT_ORIGIN).await;
    for number in 0..12 {
        let key = format!("key{number}");
        let mut last = String::new();
        for writer in &cluster.nodes {
            let value = format!("{key} at {}", writer.client_address);
            let put = writer.send(put_key(&key, value.clone())).await;
            assert_eq!((put.status, put.body.len()), (204, 0));
            let tag = put.header("etag").to_owned();
            assert!(tag > last, "later versions are greater: {tag} after {last}");
            for reader in &cluster.nodes {
                let response = reader.send(get_key(&key)).await;
                assert_eq!(
                    (response.status, response.text(), response.header("etag")),
                    (200, value.as_str(), tag.as_str())
                );
            }
            last = tag;
        }
        assert_eq!(cluster[number % 3].send(delete_key(&key)).await.status, 204);
        for reader in &cluster.nodes {
            assert_eq!(reader.send(get_key(&key)).await.problem(), (404, "not-found".to_owned()));
        }
        assert_eq!(cluster[number % 3].send(delete_key(&key)).await.status, 204, "deletes are idempotent");
    }
}

async fn a_writers_media_type_and_ttl_reach_every_reader(transport: TransportKind) {
    let cluster = Cluster::start(transport, 3, GROUP_WITHOUT_ORIGIN).await;
    for (number, writer) in cluster.nodes.iter().enumerate() {
        let key = cluster.key_owned_by((number + 1) % 3, "key").await;
        let headers = [("content-type", "text/x-odd; a=\"b\""), ("cache-control", "max-age=100")];
        assert_eq!(writer.send(request(Method::PUT, &key_path(&key), &headers, "v")).await.status, 204);
        for reader in &cluster.nodes {
            let response = reader.send(get_key(&key)).await;
            assert_eq!(response.header("content-type"), "text/x-odd; a=\"b\"");
            let ttl_left_ms: u64 = response.header("larder-ttl-ms").parse().unwrap();
            assert!(ttl_left_ms > 80_000 && ttl_left_ms <= 100_000, "{ttl_left_ms}");
        }
    }
}

async fn conditional_writes_work_through_every_node(transport: TransportKind) {
    let cluster = Cluster::start(transport, 3, GROUP_WITHOUT_ORIGIN).await;
    let absent = ("if-none-match", "*");
    let mismatch = || (412, "version-mismatch".to_owned());
    for (number, writer) in cluster.nodes.iter().enumerate() {
        let other = &cluster[(number + 1) % 3];
        for owner in 0..3 {
            let key = cluster.key_owned_by(owner, &format!("from{number}-")).await;
            let first = put_if(writer, &key, "one", absent).await;
            assert_eq!(first.status, 204);
            assert_eq!(put_if(other, &key, "two", absent).await.problem(), mismatch());
            let tag = first.header("etag").to_owned();
            let second = put_if(other, &key, "two", ("if-match", &tag)).await;
            assert_eq!(second.status, 204, "{second:?}");
            assert_eq!(put_if(writer, &key, "three", ("if-match", &tag)).await.problem(), mismatch());
            assert_eq!(writer.send(get_key(&key)).await.text(), "two");
            let delete = |tag: &str| request(Method::DELETE, &key_path(&key), &[("if-match", tag)], "");
            assert_eq!(writer.send(delete(&tag)).await.problem(), mismatch());
            assert_eq!(writer.send(delete(second.header("etag"))).await.status, 204);
            assert_eq!(put_if(other, &key, "four", absent).await.status, 204);
        }
    }
}

async fn exactly_one_concurrent_put_if_absent_succeeds(transport: TransportKind) {
    let cluster = Cluster::start(transport, 3, GROUP_WITHOUT_ORIGIN).await;
    for round in 0..5 {
        let key = format!("key{round}");
        let writers = (0..60).map(|writer| {
            let (node, key) = (&cluster[writer % 3], &key);
            async move { (writer, put_if(node, key, &writer.to_string(), ("if-none-match", "*")).await.status) }
        });
        let done = join_all(writers).await;
        let winners: Vec<usize> = done.iter().filter(|(_, status)| *status == 204).map(|(writer, _)| *writer).collect();
        assert_eq!(winners.len(), 1, "{done:?}");
        assert!(done.iter().all(|(_, status)| [204, 412].contains(status)), "{done:?}");
        assert_eq!(cluster[0].send(get_key(&key)).await.text(), winners[0].to_string());
    }
}

async fn read_only_group_rejects_put_and_invalidates_on_delete(transport: TransportKind) {
    let origin = Origin::start().await;
    let cluster = Cluster::start(transport, 3, &origin.group("")).await;
    for (number, node) in cluster.nodes.iter().enumerate() {
        let refused = node.send(put_key("key", "v")).await;
        assert_eq!(refused.problem(), (405, "read-only".to_owned()));
        node.send(get_key("key")).await;
        assert_eq!(origin.loads("key"), number + 1);
        assert_eq!(node.send(delete_key("key")).await.status, 204);
    }
}

async fn a_value_over_the_limit_is_refused_before_it_is_sent(transport: TransportKind) {
    let cluster = Cluster::start(transport, 2, GROUP_WITHOUT_ORIGIN).await;
    for owner in 0..2 {
        let key = cluster.key_owned_by(owner, "key").await;
        assert_eq!(cluster[0].send(put_key(&key, vec![0; 1 << 20])).await.status, 204);
        assert_eq!(cluster[1].send(get_key(&key)).await.body.len(), 1 << 20);
        let mut connection = Connection::open(cluster[0].client_address).await.unwrap();
        let response = connection.send(put_key(&key, vec![0; (1 << 20) + 1])).await.unwrap();
        assert_eq!(response.problem(), (413, "too-large".to_owned()));
        assert!(response.text().contains("max_value"), "{response:?}");
        assert_eq!(cluster[1].send(get_key(&key)).await.body.len(), 1 << 20, "the old value should remain");
    }
}

/// There is no origin to load from, and only the owner may accept writes.
async fn keys_without_an_origin_are_unavailable_while_their_owner_is_down(transport: TransportKind) {
    let mut cluster = Cluster::start(transport, 2, GROUP_WITHOUT_ORIGIN).await;
    let key = cluster.key_owned_by(1, "key").await;
    assert_eq!(cluster[0].send(put_key(&key, "v")).await.status, 204);
    cluster[1].kill();
    // Each request waits for a failover, so those of a round go together.
    for _ in 0..5 {
        let requests = [get_key(&key), put_key(&key, "w"), delete_key(&key)];
        for response in join_all(requests.map(|request| cluster[0].send(request))).await {
            let (status, slug) = response.problem();
            assert!((status, slug.as_str()) == (503, "owner-unreachable") || slug == "indeterminate", "{response:?}");
        }
    }
    let own = cluster.key_owned_by(0, "key").await;
    assert_eq!(cluster[0].send(put_key(&own, "v")).await.status, 204);
}
