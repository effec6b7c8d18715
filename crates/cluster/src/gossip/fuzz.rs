//! Fuzzes gossip: datagrams from a sender without the cluster key, and messages and metadata from a sender that has the
//! key.

use larder_core::testing::{clock::TokioClock, fuzz::cases};
use larder_testkit::clock::FrozenClock;
use tokio::sync::mpsc;

use super::*;

/// How long a node may take to answer on a starved machine.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(30);

/// The start time of every node in these tests.
const STARTED_MS: u64 = 1_750_000_000_000;

/// Builds chitchat's messages byte by byte, because its constructors are private.
mod message {
    use super::*;

    fn text(text: &str) -> Vec<u8> {
        [&u16::try_from(text.len()).unwrap().to_le_bytes(), text.as_bytes()].concat()
    }

    fn id(name: &str) -> Vec<u8> {
        [&text(name)[..], &STARTED_MS.to_le_bytes(), &[4, 127, 0, 0, 1, 1, 0]].concat()
    }

    fn digest(names: &[String]) -> Vec<u8> {
        let entries = names.iter().flat_map(|name| [id(name), [7, 0, 1].map(u64::to_le_bytes).concat()].concat());
        u16::try_from(names.len()).unwrap().to_le_bytes().into_iter().chain(entries).collect()
    }

    pub(super) fn node(name: &str) -> Vec<u8> {
        [&[0], &id(name)[..], &[0; 16]].concat()
    }

    pub(super) fn set(key: &str, value: &str, version: u64) -> Vec<u8> {
        [&[1], &text(key)[..], &text(value), &version.to_le_bytes(), &[0]].concat()
    }

    pub(super) fn max_version(version: u64) -> Vec<u8> {
        [&[2], &version.to_le_bytes()[..]].concat()
    }

    pub(super) fn block(operations: &[Vec<u8>], is_compressed: bool) -> Vec<u8> {
        let bytes = operations.concat();
        let (kind, bytes) = if is_compressed { (1, zstd::bulk::compress(&bytes, 0).unwrap()) } else { (2, bytes) };
        [&[kind], &u16::try_from(bytes.len()).unwrap().to_le_bytes()[..], &bytes].concat()
    }

    pub(super) fn syn(names: &[String]) -> Vec<u8> {
        [b"\x53\xb0\0\0", &digest(names)[..], &text(CLUSTER_ID)].concat()
    }

    pub(super) fn syn_ack(blocks: &[u8]) -> Vec<u8> {
        [b"\x53\xb0\0\x01", &digest(&["b".to_owned()])[..], blocks, &[0]].concat()
    }
}

fn cipher() -> DatagramCipher {
    DatagramCipher::new(GossipKeys::single(None)).unwrap()
}

/// Sends the messages to a new node `a`, and checks that it still gossips. Returns how many it refused.
///
/// None of the node's own datagrams is sent, because a message may name any address.
async fn refusals(messages: &[Vec<u8>]) -> u64 {
    let bind = async || UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let (socket, sender, prober) = (bind().await, bind().await, bind().await);
    let (address, prober_address) = (socket.local_addr().unwrap(), prober.local_addr().unwrap());
    let (answer_tx, mut answers) = mpsc::unbounded_channel();
    let filter: SendFilter = Arc::new(move |to, _| {
        if to == prober_address {
            let _test_has_ended = answer_tx.send(());
        }
        false
    });
    let config = GossipConfig::new(Member::new("a", "a:1"), Arc::new(FrozenClock(STARTED_MS)));
    let config = GossipConfig { advertise: ([127, 0, 0, 1], 1).into(), ..config };
    let node = Gossip::start_with_send_filter(config, socket, GossipKeys::single(None), Some(filter)).await.unwrap();
    let (mut cipher, mut datagram) = (cipher(), Vec::new());
    for message in messages {
        for (from, message) in [(&sender, message), (&prober, &message::syn(&[]))] {
            cipher.seal(message, STARTED_MS, &mut datagram);
            from.send_to(&datagram, address).await.unwrap();
        }
        let answer = timeout(ANSWER_TIME_MAX, answers.recv()).await;
        assert_eq!(answer, Ok(Some(())), "the node has stopped gossiping");
    }
    node.shared.publish(&metadata::encode(&node.shared.me, None, 0).unwrap()).await;
    node.traffic().refused
}

fn facts() -> String {
    metadata::encode(&Member::new("b", "b:1"), Some(MemberState::Serving), 7).unwrap()
}

#[tokio::test]
async fn message_that_would_stop_gossip_is_refused() {
    use message::*;
    let of = |operations: &[Vec<u8>]| syn_ack(&block(operations, false));
    let long_value = block(&[set("k", &"x".repeat(60_000), 1)], true);
    let blocks = (2..100).map(|version| block(&[set("k", &"x".repeat(60_000), version)], true));
    let bomb = [block(&[node("b")], false), long_value].into_iter().chain(blocks).collect::<Vec<_>>().concat();
    for (what, message) in [
        ("a key that starts with a wide character", of(&[node("b"), set("é", "", 1)])),
        ("a version that goes back", of(&[node("b"), set("k", "", 5), max_version(1)])),
        ("a version that can't grow", of(&[node("a"), set("k", "", u64::MAX)])),
        ("megabytes in one datagram", syn_ack(&bomb)),
    ] {
        assert_eq!(refusals(&[message]).await, 1, "{what}");
    }
}

#[tokio::test]
async fn nodes_beyond_one_datagram_are_refused_but_known_ones_are_not() {
    let syn = |numbers: std::ops::Range<u32>| {
        message::syn(&numbers.map(|number| format!("{number:0400}")).collect::<Vec<_>>())
    };
    assert_eq!(refusals(&[syn(0..100), syn(0..100), syn(50..140)]).await, 0);
    assert_eq!(refusals(&[syn(0..100), syn(100..200), syn(0..100)]).await, 1);
}

#[tokio::test]
async fn fuzz_messages_from_a_holder_of_the_key() {
    use message::*;
    let operations = [node("b"), set(metadata::KEY, &facts(), 1), set("k", "", 2), node("a"), max_version(3)];
    let many_keys: Vec<_> = [node("b")].into_iter().chain((1..20).map(|version| set("key", "", version))).collect();
    let corpus = [
        syn(&["b".to_owned(), "c".to_owned()]),
        syn_ack(&block(&operations, false)),
        syn_ack(&block(&operations, true)),
        syn_ack(&block(&many_keys, false)),
    ];
    for case in cases(&corpus, 600) {
        let refused = refusals(std::slice::from_ref(&case.bytes)).await;
        assert!(refused == 0 || !case.is_intact);
    }
}

#[tokio::test]
async fn fuzz_datagrams_from_a_stranger() {
    let (mut sender, wall_ms) = (cipher(), TokioClock::new().wall_ms());
    let corpus = [&b""[..], &message::syn(&["b".to_owned()])].map(|plaintext| {
        let mut datagram = Vec::new();
        sender.seal(plaintext, wall_ms, &mut datagram);
        datagram
    });
    let keys = GossipKeys::new([Some([1; KEY_LEN]), None]).unwrap();
    for case in cases(&corpus, 1_000) {
        let is_accepted = DatagramCipher::new(keys.clone()).unwrap().open(&case.bytes, wall_ms, Instant::now()).is_ok();
        assert_eq!(is_accepted, corpus.contains(&case.bytes));
    }
}

#[test]
fn fuzz_metadata() {
    let name = Arc::from("b");
    for case in cases(&[facts()], 3_000) {
        match metadata::decode(&name, Some(&String::from_utf8_lossy(&case.bytes))) {
            ref decoded @ metadata::Announcement::Member(ref member, named_ms) => {
                // Escapes can make the same metadata too long to encode.
                if let Ok(encoded) = metadata::encode(member, Some(member.state), named_ms) {
                    assert_eq!(metadata::decode(&name, Some(&encoded)), *decoded);
                }
            }
            _ => assert!(!case.is_intact),
        }
    }
}
