//! The protocol versions in the handshake.

use std::sync::Arc;

use larder_core::{internal::crc_32, testing::peer::EchoNode};
use larder_peer::grpc::proto::Hello;
use prost::Message;

use crate::{
    node::{WALL_MS, node},
    raw::{Raw, hello},
};

/// The last release. The next two constants describe it, and change only together with this one.
const RELEASE: &str = "0.2.0";
const RELEASED_VERSION: u32 = 3;
const RELEASED_SCHEMA_CHECKSUM: u32 = 0xd34a_9652;

/// Returns a checksum of the protocol's definition, without its comments and its layout.
fn schema_checksum() -> u32 {
    let schema = include_str!("../../../../../proto/larder/peer/v1/peer.proto");
    let code = schema.lines().map(|line| line.split_once("//").map_or(line, |(code, _)| code));
    crc_32(code.flat_map(str::split_whitespace).collect::<String>().as_bytes())
}

async fn own_hello() -> Hello {
    let mut raw = Raw::begin(node(Arc::new(EchoNode)).await.0, &hello(WALL_MS).encode_to_vec()).await.unwrap();
    raw.frame().await.hello.unwrap()
}

#[tokio::test]
async fn protocol_that_has_changed_since_the_last_release_has_a_new_version() {
    let (version, checksum) = (own_hello().await.protocol_version, schema_checksum());
    assert_eq!(
        RELEASE,
        env!("CARGO_PKG_VERSION"),
        "record the new release in this file, with the version {version} and the checksum {checksum:#x}"
    );
    let has_changed = checksum != RELEASED_SCHEMA_CHECKSUM;
    let needed = RELEASED_VERSION + u32::from(has_changed);
    assert!(version >= needed, "peer.proto has changed since {RELEASE}: raise PROTOCOL_VERSION to {needed}");
}

/// A node refuses a peer whose lowest version is above its own.
#[tokio::test]
async fn last_release_accepts_this_build() {
    assert!(own_hello().await.lowest_protocol_version <= RELEASED_VERSION);
}

#[tokio::test]
async fn newer_node_is_refused_only_if_it_does_not_accept_this_version() {
    let address = node(Arc::new(EchoNode)).await.0;
    let current = own_hello().await.protocol_version;
    for (lowest, is_accepted) in [(current, true), (current + 1, false)] {
        let mut first = hello(WALL_MS);
        let newer = first.hello.as_mut().unwrap();
        newer.protocol_version = current + 2;
        newer.lowest_protocol_version = lowest;
        assert_eq!(Raw::begin(address, &first.encode_to_vec()).await.is_ok(), is_accepted);
    }
}

#[tokio::test]
async fn node_from_before_the_previous_release_is_told_which_release_to_install() {
    let address = node(Arc::new(EchoNode)).await.0;
    // The second is Larder 0.1.1.
    for (version, lowest) in [(2, 0), (3, 2)] {
        let mut first = hello(WALL_MS);
        let older = first.hello.as_mut().unwrap();
        older.protocol_version = version;
        older.lowest_protocol_version = lowest;
        let refusal = Raw::begin(address, &first.encode_to_vec()).await.err().unwrap();
        assert!(format!("{refusal:?}").contains("Larder%200.2.0"), "{refusal:?}");
    }
}
