//! The protocol versions in the handshake.

use std::sync::Arc;

use larder_core::testing::peer::EchoNode;
use prost::Message;

use crate::{
    node::{WALL_MS, node},
    raw::{Raw, hello},
};

#[tokio::test]
async fn newer_node_is_refused_only_if_it_does_not_accept_this_version() {
    let address = node(Arc::new(EchoNode)).await.0;
    let mut raw = Raw::begin(address, &hello(WALL_MS).encode_to_vec()).await.unwrap();
    let current = raw.frame().await.hello.unwrap().protocol_version;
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
    let mut first = hello(WALL_MS);
    first.hello.as_mut().unwrap().protocol_version = 2;
    let refusal = Raw::begin(node(Arc::new(EchoNode)).await.0, &first.encode_to_vec()).await.err().unwrap();
    assert!(format!("{refusal:?}").contains("Larder%200.1.1"), "{refusal:?}");
}
