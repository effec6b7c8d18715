//! What a group logs about its origin.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use larder_core::{
    Error, Group, GroupConfig, LoadError, LoadRequest, Loaded, Loader, Member, Members, Node, NodeConfig, Ring,
    testing::{clock::TokioClock, fake_peer::FakeNetwork},
};
use larder_testkit::log::LogCapture;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);

/// Gives every key the same answer after a second.
struct SlowOrigin(Result<Loaded, Error>);

impl Loader for SlowOrigin {
    fn load(&self, _: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async {
            sleep(SECOND).await;
            Ok(self.0.clone()?)
        })
    }

    fn address(&self) -> Option<&str> {
        Some("pantry:5432")
    }
}

fn group_before(origin: SlowOrigin) -> (Node, Group) {
    group_with(GroupConfig::default(), origin)
}

fn group_with(settings: GroupConfig, origin: SlowOrigin) -> (Node, Group) {
    let (clock, transport) = (Arc::new(TokioClock::new()), Arc::new(FakeNetwork::default()));
    let config =
        NodeConfig { name: "a".into(), http: "".into(), ring: Ring::Slots, incarnation: 1, seed: 1, clock, transport };
    let node = Node::new(config, Members::new([Member::new("a", "a")]).unwrap()).unwrap();
    let group = node.open_group("jars", settings, Some(Arc::new(origin))).unwrap();
    (node, group)
}

#[tokio::test(start_paused = true)]
async fn load_that_outlasts_its_ttl_is_reported_and_not_called_stored() {
    let (log, (_node, group)) =
        (LogCapture::start(), group_before(SlowOrigin(Ok(Loaded::value("v").with_ttl(SECOND / 2)))));
    assert_eq!(group.get("k", 5 * SECOND).await.unwrap().cache_status(), "larder; fwd=uri-miss");
    assert_eq!(log.count("longer than its ttl"), 1);
}

#[tokio::test(start_paused = true)]
async fn failed_loads_are_logged_now_and_then_with_a_reason_that_clients_do_not_see() {
    let (_node, group) =
        group_before(SlowOrigin(Err(Error::origin("refused").with_reason("no such shelf").about_one_key())));
    let log = LogCapture::start();
    for number in 0..15 {
        assert_eq!(group.get([number], 5 * SECOND).await.unwrap_err().to_string(), "refused");
    }
    assert_eq!(["a load failed", "jars", "pantry:5432", "no such shelf"].map(|part| log.count(part)), [2; 4]);
}

#[tokio::test(start_paused = true)]
async fn failed_load_names_its_key_escaped_and_shortened_but_only_on_request() {
    let key = [&b"a\"\n\x1b\xff"[..], "é\u{202e}".as_bytes(), &[b'k'; 1_000]].concat();
    let quoted = format!(r#""a\"\n\u{{1b}}\xffé\u{{202e}}{}"…"#, "k".repeat(118));
    for names_keys in [false, true] {
        let settings = GroupConfig { names_failed_keys: names_keys, ..GroupConfig::default() };
        let (log, (_node, group)) =
            (LogCapture::start(), group_with(settings, SlowOrigin(Err(Error::origin("refused")))));
        assert_eq!(group.get(&key, 5 * SECOND).await.unwrap_err().to_string(), "refused");
        assert_eq!(["a load failed", &quoted].map(|part| log.count(part)), [1, usize::from(names_keys)]);
        let latest = if names_keys { format!("key {quoted}: refused") } else { "refused".to_owned() };
        assert_eq!(group.origin().failures().unwrap().latest(), latest);
        assert_eq!(group.counters().failed_requests().gets.latest(), latest);
    }
}
