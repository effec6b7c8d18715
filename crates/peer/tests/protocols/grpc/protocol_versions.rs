//! The protocol versions in the handshake.

use std::sync::Arc;

use larder_core::{
    internal::ProtocolVersion,
    testing::peer::{EchoNode, deadline},
};
use prost::Message;

use crate::{
    node::{WALL_MS, link, node},
    raw::{Raw, RawNode, hello},
};

#[tokio::test]
async fn link_knows_the_version_once_it_has_connected() {
    let link = link(node(Arc::new(EchoNode)).await.0);
    assert_eq!(link.protocol_version(), None);
    link.probe(deadline()).await.unwrap();
    assert_eq!(link.protocol_version(), Some(ProtocolVersion::CURRENT));
}

#[tokio::test]
async fn hello_without_a_version_is_from_the_previous_release() {
    let mut old = RawNode::start().await;
    let link = link(old.address);
    tokio::select! {
        biased;
        _ping = async { old.greet().await.frame().await } => {}
        result = link.probe(deadline()) => panic!("{result:?}"),
    }
    assert_eq!(link.protocol_version(), Some(ProtocolVersion::PREVIOUS_RELEASE));
}

#[tokio::test]
async fn newer_node_is_refused_only_if_it_does_not_accept_this_version() {
    let address = node(Arc::new(EchoNode)).await.0;
    let current = ProtocolVersion::CURRENT.0;
    for (lowest, is_accepted) in [(current, true), (current + 1, false)] {
        let mut first = hello(WALL_MS);
        let newer = first.hello.as_mut().unwrap();
        newer.protocol_version = current + 2;
        newer.lowest_protocol_version = lowest;
        assert_eq!(Raw::begin(address, &first.encode_to_vec()).await.is_ok(), is_accepted);
    }
}

#[tokio::test]
async fn node_from_before_the_previous_release_is_told_which_build_to_install() {
    let mut first = hello(WALL_MS);
    first.hello.as_mut().unwrap().keeps_many_tags = false;
    let refusal = Raw::begin(node(Arc::new(EchoNode)).await.0, &first.encode_to_vec()).await.err().unwrap();
    assert!(format!("{refusal:?}").contains("commit%20ed62ee17"), "{refusal:?}");
}
