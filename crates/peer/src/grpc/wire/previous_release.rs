//! Larder 0.2.0 has the same protocol version as 0.1.1, which does not know all its calls and caches private responses.

use crate::grpc::proto::Hello;

/// Returns whether a peer runs 0.1.1. Only the lowest version that it accepts tells it from 0.2.0.
pub(super) fn is_older_with_same_version(hello: &Hello) -> bool {
    hello.protocol_version == 3 && hello.lowest_protocol_version == 2
}
