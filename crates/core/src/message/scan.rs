//! The messages with which a node lists or counts the keys that a member owns.

use std::sync::Arc;

use bytes::Bytes;

use crate::Key;

/// Asks a member for the next page of its keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScanRequest {
    /// The group's name.
    pub group: Arc<str>,
    /// A digest of the owners in the sender's view. The receiver's must be the same.
    pub view: u64,
    /// Where in the receiver's store the page starts: 0, or the `next` of an earlier reply.
    pub position: u32,
    /// Only keys that start with these bytes match.
    pub prefix: Bytes,
    /// The page ends once it has about this many keys. With 0, keys are only counted.
    pub count: u32,
}

/// The reply to a [`ScanRequest`].
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ScanReply {
    /// The keys that match, unless they were only counted.
    pub keys: Vec<Key>,
    /// How many keys match.
    pub matched: u32,
    /// How many entries the responder examined.
    pub examined: u32,
    /// Where the next page starts, or `None` after the last. It is the request's own position if the responder still
    /// waits for slots or entries.
    pub next: Option<u32>,
}
