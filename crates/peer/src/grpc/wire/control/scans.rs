//! The pages of a scan.

use larder_core::{Error, Key, claim::ScanReply};

use super::{
    fields::Counted,
    mapping::{Format, message},
};
use crate::grpc::proto;

/// The most keys that a page may have. A node sends far fewer.
const PAGE_KEYS_MAX: usize = 32_768;

message! {
    ScanReply <=> Scanned {
        keys: Counted<PAGE_KEYS_MAX, SharedKeys>,
        matched: u32,
        examined: u32,
        next: Option<u32>,
    }
}

/// Keys that the receiver does not store, so they may share their frame's memory.
struct SharedKeys;

impl Format for SharedKeys {
    type Core = Vec<Key>;
    type Wire = proto::Keys;

    fn encode(keys: &Self::Core) -> proto::Keys {
        proto::Keys { keys: Vec::<Key>::encode(keys) }
    }

    fn parse(list: proto::Keys) -> Result<Self::Core, Error> {
        list.keys.into_iter().map(Key::new).collect()
    }
}
