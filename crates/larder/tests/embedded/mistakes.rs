//! A start with incomplete settings fails with an error that names the call to add or change.

use larder::{
    ErrorKind,
    cluster::Static,
    origin::{behind::Behind, journal::JournalConfig},
    peer::http::HttpTransport,
    setup::{Member, SystemClock},
    untyped::store_fn,
};
use larder_testkit::log::LogCapture;

use super::*;

const NO_SEEDS: Option<&str> = None;

fn named() -> NodeBuilder {
    Node::builder().name("a")
}

async fn assert_refused(builder: NodeBuilder, advice: &str) {
    let error = in_time(builder.start()).await.err().unwrap_or_else(|| panic!("should fail with {advice:?}"));
    assert!(error.kind() == ErrorKind::Invalid && error.message().contains(advice), "{advice:?} is not in: {error}");
}

/// All of these fail before anything is bound or resolved, so the addresses beyond loopback are never used.
#[tokio::test]
async fn incomplete_settings_name_the_missing_call() {
    let (list, key) = (["a=127.0.0.1:1", "b=127.0.0.1:2"], [7; 32]);
    let listening = || named().listen(ANY_PORT);
    let cases = [
        (named().gossip(ANY_PORT, NO_SEEDS), "call .listen(address), or mount node.peer_service()"),
        (named().members(list), "call .listen(address), or mount node.peer_service()"),
        (named().advertise("127.0.0.1").gossip(ANY_PORT, NO_SEEDS), "has no port"),
        (listening(), "call .gossip(...), .members(...)"),
        (Node::builder().listen(ANY_PORT).gossip(ANY_PORT, NO_SEEDS), "call .name(...)"),
        (
            Node::builder().name("c").advertise("127.0.0.1:3").members(list),
            r#""c" is not among the members ["a", "b"]"#,
        ),
        (named().advertise("127.0.0.1:1").members(["127.0.0.1:1"]), "expected NAME=ADDRESS"),
        (listening().members(list), "call .listen_on(listener)"),
        (named().listen("0.0.0.0:0").advertise("127.0.0.1").gossip(ANY_PORT, NO_SEEDS), "call .insecure()"),
        (named().listen("0.0.0.0:0").insecure().gossip(ANY_PORT, NO_SEEDS), "call .advertise(host)"),
        (named().listen("5274").gossip(ANY_PORT, NO_SEEDS), r#".listen("5274")"#),
        (listening().advertise("http://a").gossip(ANY_PORT, NO_SEEDS), r#".advertise("http://a")"#),
        (listening().advertise("192.0.2.1").gossip(ANY_PORT, NO_SEEDS), r#"call .listen("192.0.2.1:0")"#),
        (listening().insecure().gossip("0.0.0.0:0", NO_SEEDS), "call .gossip_key(key)"),
        (listening().gossip("0.0.0.0:0", NO_SEEDS).gossip_key(key), "call .advertise(host)"),
        (listening().gossip("192.0.2.1:0", NO_SEEDS).gossip_key(key), "serves its peers on loopback"),
        (named().advertise("192.0.2.1:1").gossip(ANY_PORT, NO_SEEDS), r#"call .gossip("192.0.2.1:0", seeds)"#),
        (listening().gossip(ANY_PORT, NO_SEEDS).gossip_key("secret"), "takes 32 bytes"),
        (listening().gossip(ANY_PORT, NO_SEEDS).gossip_key(key), "call .cluster(name)"),
        (listening().members(list).gossip_key(key), "no effect without .gossip("),
        (listening().gossip(ANY_PORT, ["127.0.0.1"]), "is not a member's host:port"),
        (listening().gossip(ANY_PORT, NO_SEEDS).gossip_timeout(Duration::ZERO), "give it 2s to 60s"),
        (named().min_members(0), "give it 1 or more"),
        (named().min_members(2), ".min_members(2) needs peers"),
        (listening().members(list).min_members(3), "more than .members(...) lists"),
        (listening().etcd(["http://127.0.0.1:1"]), "call .cluster(name)"),
        (listening().consul("http://127.0.0.1:1"), "call .cluster(name)"),
        (listening().dns("nodes.larder.test:1"), "leave out .name(...)"),
        (Node::builder().listen(ANY_PORT).dns("nodes.larder.test"), "expected HOST:PORT"),
        (listening().gossip(ANY_PORT, NO_SEEDS).transport(HttpTransport::new()), "remove .transport(...)"),
    ];
    for (builder, advice) in cases {
        assert_refused(builder, advice).await;
    }
}

#[tokio::test]
async fn invalid_registry_url_is_reported_without_its_secrets() {
    let cases = [
        ("http://me:secret@127.0.0.1:1/v1?token=secret", r#""http://...@127.0.0.1:1/v1?...""#),
        ("me:secret@127.0.0.1:1", r#""...@127.0.0.1:1""#),
        ("ftp://me:secret?secret@127.0.0.1:1", r#""ftp://...@?...""#),
    ];
    for (url, shown) in cases {
        assert_refused(named().cluster("c").listen(ANY_PORT).etcd([url]), shown).await;
        assert_refused(named().cluster("c").listen(ANY_PORT).consul(url), shown).await;
    }
}

#[tokio::test(start_paused = true)]
async fn ready_gives_up_and_names_the_missing_call() {
    let (log, (_unserved, address)) = (LogCapture::start(), bind().await);
    let node = named().advertise(address).members([format!("a={address}")]).start().await.unwrap();
    let error = in_time(node.ready()).await.unwrap_err();
    assert!(error.kind() == ErrorKind::TimedOut && error.message().contains("mount node.peer_service()"), "{error}");
    assert!(log.count("mount node.peer_service()") > 0);
}

#[tokio::test(start_paused = true)]
async fn ready_names_the_missing_quorum() {
    let alone = Static::new([Member::new("a", "")]).unwrap();
    let node = named().membership(alone).min_members(2).start().await.unwrap();
    let error = in_time(node.ready()).await.unwrap_err();
    assert!(error.kind() == ErrorKind::TimedOut && error.message().contains("min_members"), "{error}");
}

#[tokio::test]
async fn name_or_port_of_a_live_node_is_refused() {
    let a = gossiping("a", None).start().await.unwrap();
    assert_refused(gossiping("b", None).listen(a.listen_address().unwrap()), "give .listen(...) another address").await;
    let same_port = gossiping("b", None).gossip(a.gossip_address().unwrap(), NO_SEEDS);
    assert_refused(same_port, "give .gossip(...) another address").await;
    assert_refused(gossiping("a", Some(&a)), "give this node another name").await;
}

#[tokio::test]
async fn start_gives_up_on_a_registry_that_does_not_answer() {
    let (_mute, address) = bind().await;
    let builder = named()
        .cluster("c")
        .listen(ANY_PORT)
        .etcd([format!("http://{address}")])
        .join_timeout(Duration::from_millis(50));
    let error = in_time(builder.start()).await.err().unwrap();
    assert!(error.kind() == ErrorKind::TimedOut && error.message().contains(".join_timeout("), "{error}");
}

#[tokio::test]
async fn only_a_group_without_a_loader_has_two_copies_and_none_has_more() {
    let node = Node::builder().start().await.unwrap();
    let typed = |name: &str, copies| node.typed_group::<u32, u32>(name).copies(copies);
    let with_loader = typed("g", 2).load(async |key| Ok::<_, std::io::Error>(Some(key)));
    for (builder, advice) in [(typed("g", 0), "1 or 2"), (typed("g", 3), "1 or 2"), (with_loader, "without an origin")]
    {
        let error = builder.open().err().unwrap();
        assert!(error.kind() == ErrorKind::Invalid && error.message().contains(advice), "{error}");
    }
    // A lone node acknowledges the write, and reports the missing copies.
    in_time(typed("g", 2).open().unwrap().put(1, &2)).await.unwrap();
    assert!(node.metrics_text().contains("larder_slots_without_copy{group=\"g\"} 16384\n"));
}

#[tokio::test]
async fn quorum_is_required_only_where_a_partition_could_lose_something() {
    let dir = tempfile::tempdir().unwrap();
    let journal = Behind::open(dir.path(), JournalConfig::default(), SystemClock).await.unwrap();
    let builder = named().listen(ANY_PORT).gossip(ANY_PORT, NO_SEEDS).journal(journal.clone());
    let node = builder.first_start().start().await.unwrap();
    let loaded = |name: &str| node.group(name, loader_fn(async |key: Key| Ok::<_, !>(Some(key.to_bytes()))));
    let store = || store_fn(async |_| Ok(()));
    loaded("through").write_through(store()).open().unwrap();
    let group = loaded("read").open().unwrap();
    in_time(node.ready()).await.unwrap();
    assert_eq!(group.get("k").await.unwrap(), Some("k".into()));

    let refused = [
        node.plain_group("plain").open().map(drop),
        node.plain_group("copied").copies(2).open().map(drop),
        loaded("behind").write_behind(store(), TEST_TIMEOUT).open().map(drop),
        node.lock("job").try_acquire().await.map(drop),
    ];
    for result in refused {
        let error = result.unwrap_err();
        assert!(error.is_invalid() && error.message().contains(".min_members(n)"), "{error}");
    }
    journal.close().await;
}
