//! Keys with special bytes must arrive unchanged from the client, through a peer, at the origin.

use larder_testkit::http::{
    client::{GROUP, get, get_key, origin_value, put_key},
    origin::Origin,
};

use crate::cluster::{Cluster, TransportKind, over_each_transport};

/// Keys and their equivalent encodings in a path.
const KEY_ENCODINGS: &[(&[u8], &[&str])] = &[
    (b"a b", &["a%20b"]),
    (b"a+b", &["a+b", "a%2Bb", "a%2bb"]),
    (b"%2F", &["%252F"]),
    (b"%252F", &["%25252F"]),
    (b"a/b", &["a/b", "a%2Fb", "a%2fb"]),
    (b"/", &["/", "%2F"]),
    (b"//", &["//", "/%2F", "%2F%2F"]),
    (b"/lead", &["/lead", "%2Flead"]),
    (b"trail/", &["trail/", "trail%2F"]),
    (b"..", &["..", "%2E%2E", ".%2e"]),
    (b".", &[".", "%2E"]),
    (b"../../etc/passwd", &["../../etc/passwd", "..%2F..%2Fetc%2Fpasswd"]),
    (b"a/./b/../c", &["a/./b/../c"]),
    (b"a//b", &["a//b"]),
    (b"?", &["%3F"]),
    (b"a?b=c&d", &["a%3Fb=c&d", "a%3Fb%3Dc%26d"]),
    (b"#", &["%23"]),
    (b"a#b", &["a%23b"]),
    (b"\xff\xfe", &["%ff%FE"]),
    (b"\xc3\x28", &["%C3("]),
    (b"\0", &["%00"]),
    (b"\r\n", &["%0D%0A"]),
    (b"gr\xc3\xb6\xc3\x9fe", &["gr%C3%B6%C3%9Fe"]),
    (b";,:@!$&'()*~", &[";,:@!$&'()*~"]),
    (b"a%2Fb%252Fc\0\r\n;,:@!$&'()*~", &["a%252Fb%25252Fc%00%0D%0A;,:@!$&'()*~"]),
    (b"keys/get-many", &["keys/get-many"]),
    (b"{key}", &["%7Bkey%7D"]),
    (b"http://x/y", &["http://x/y", "http%3A%2F%2Fx%2Fy"]),
    (b"{tag}x", &["%7Btag%7Dx"]),
];

/// The keys that an origin may resolve to a collection.
const COLLECTION_KEYS: [&[u8]; 11] =
    [b"%2F", b"%252F", b"/", b"//", b"trail/", b".", b"?", b"#", b"\0", b"\r\n", b";,:@!$&'()*~"];

fn path(encoding: &str) -> String {
    format!("/v1/groups/{GROUP}/keys/{encoding}")
}

over_each_transport!(
    key_reaches_the_origin_unchanged_from_every_node,
    written_key_is_readable_under_every_encoding,
    a_key_has_1_to_1024_bytes,
);

async fn key_reaches_the_origin_unchanged_from_every_node(transport: TransportKind) {
    let origin = Origin::start().await;
    let cluster = Cluster::start(transport, 3, &origin.group("")).await;
    let mut owners = [0; 3];
    let has_parent_segment = |key: &[u8]| key.split(|byte| *byte == b'/').any(|segment| segment == b"..");
    let is_refused = |key: &[u8]| has_parent_segment(key) || COLLECTION_KEYS.contains(&key);
    let (refused, loaded): (Vec<_>, Vec<_>) = KEY_ENCODINGS.iter().copied().partition(|(key, _)| is_refused(key));
    for encoding in refused.iter().flat_map(|(_, encodings)| *encodings) {
        for node in &cluster.nodes {
            assert_eq!(node.send(get(&path(encoding))).await.status, 400, "{encoding}");
        }
    }
    for (key, encodings) in &loaded {
        let escaped = key.escape_ascii();
        for encoding in *encodings {
            for node in &cluster.nodes {
                let response = node.send(get(&path(encoding))).await;
                assert_eq!(
                    (response.status, response.text()),
                    (200, origin_value(key).as_str()),
                    "{escaped} as {encoding}"
                );
            }
        }
        assert_eq!(origin.loads(key), 1, "{escaped}: {:?}", origin.request_paths());
        owners[cluster.owner(encodings[0]).await] += 1;
    }
    assert_eq!(origin.request_paths().len(), loaded.len());
    assert!(owners.iter().all(|&keys| keys > 0), "each node owns some: {owners:?}");
}

async fn written_key_is_readable_under_every_encoding(transport: TransportKind) {
    let cluster = Cluster::start(transport, 3, "[groups.g]").await;
    for (index, (key, encodings)) in KEY_ENCODINGS.iter().enumerate() {
        let put = cluster[index % 3].send(put_key(key, origin_value(key))).await;
        assert_eq!(put.status, 204, "{}", key.escape_ascii());
        for encoding in *encodings {
            for node in &cluster.nodes {
                let response = node.send(get(&path(encoding))).await;
                assert_eq!((response.status, response.text()), (200, origin_value(key).as_str()), "{encoding}");
            }
        }
    }
    assert_eq!(cluster.metric("larder_cache_items").await, KEY_ENCODINGS.len() as u64);
}

async fn a_key_has_1_to_1024_bytes(transport: TransportKind) {
    let origin = Origin::start().await;
    let cluster = Cluster::start(transport, 3, &origin.group("")).await;
    // Each of these bytes is percent-encoded as three characters.
    let longest = vec![0xfe_u8; 1024];
    let too_long = vec![0xfe_u8; 1025];
    for node in &cluster.nodes {
        let response = node.send(get_key(&longest)).await;
        assert_eq!((response.status, response.text()), (200, origin_value(&longest).as_str()));
        assert_eq!(node.send(get_key(&too_long)).await.problem(), (413, "too-large".to_owned()));
        assert_eq!(node.send(get_key("")).await.problem(), (400, "bad-request".to_owned()));
    }
    assert_eq!((origin.loads(&longest), origin.request_paths().len()), (1, 1));
}
