//! Converts the pages of a scan to and from protobuf.

use larder_core::{Error, Key, claim::ScanReply};
use prost::Message;

use super::fields::parse_counted;
use crate::grpc::proto;

/// The most keys that a page may have. A node sends far fewer.
const PAGE_KEYS_MAX: usize = 32_768;

pub(super) fn encode_page(ScanReply { keys, matched, examined, next }: ScanReply) -> proto::Scanned {
    let keys = proto::Keys { keys: keys.iter().map(Key::to_bytes).collect() }.encode_to_vec().into();
    proto::Scanned { keys, matched, examined, next }
}

pub(super) fn parse_page(proto::Scanned { keys, matched, examined, next }: proto::Scanned) -> Result<ScanReply, Error> {
    let proto::Keys { keys } = parse_counted(keys, PAGE_KEYS_MAX)?;
    Ok(ScanReply { keys: keys.into_iter().map(Key::new).collect::<Result<_, _>>()?, matched, examined, next })
}
