//! Checks a decrypted message before chitchat 0.11 reads it.
//!
//! chitchat trusts its peers. It decompresses without a limit, and some messages make it panic, which ends this node's
//! gossip until a restart. Its messages are opaque, so this module walks their bytes:
//!
//! ```text
//! message    magic, 2 | version, 1 | kind, 1 | a digest, a delta or both
//! digest     count, 2 | for each node: ID | heartbeat and two versions, 24
//! ID         name | start time, 8 | 4 or 6 | IP address | port, 2
//! delta      blocks of operations, each: 1 if compressed or 2 | length, 2 | bytes; then 0
//! ```
//!
//! Numbers are little-endian, and a text starts with its length in two bytes. This module does not judge whether a
//! message is true: a sender with the key can still list or remove any member.

use std::collections::HashSet;

use super::{cipher::OVERHEAD, socket::DATAGRAM_LEN_MAX};

/// The limit on a digest's entries, in bytes. chitchat needs 100 bytes beside its digest, and the headers a few more.
const DIGEST_LEN_MAX: usize = DATAGRAM_LEN_MAX - OVERHEAD - 128;

/// The limit on a delta after decompression, in bytes. Fits the longest metadata of the largest cluster.
const DELTA_LEN_MAX: usize = 4 << 20;

/// The highest version of a node's state. A node counts its changes, and the count must not overflow.
const VERSION_MAX: u64 = 1 << 62;

/// The length of the numbers that follow an ID in a digest.
const COUNTERS_LEN: usize = 24;

const SYN: u8 = 0;
const SYN_ACK: u8 = 1;
const ACK: u8 = 2;

/// The reason a message was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ScreenError {
    /// No working node sends such a message.
    Malformed,
    /// With the nodes that the message adds, this node's digest would not fit in a datagram.
    TooManyNodes,
}

/// Screens one node's incoming messages.
#[derive(Default)]
pub(super) struct MessageScreen {
    /// The entries of the last digest that this node sent, followed by those that it has accepted since.
    entries: Vec<u8>,
}

impl MessageScreen {
    /// Learns from an outgoing message which nodes chitchat knows.
    pub(super) fn note_sent(&mut self, message: &[u8]) {
        let mut reader = MessageReader(message);
        if matches!(reader.kind(), Some(SYN | SYN_ACK))
            && let Some(entries) = reader.digest()
        {
            entries.clone_into(&mut self.entries);
        }
    }

    /// Checks whether chitchat may read an incoming message.
    pub(super) fn admit(&mut self, message: &[u8]) -> Result<(), ScreenError> {
        let entries = check(message).ok_or(ScreenError::Malformed)?;
        if self.entries.len() + entries.len() <= DIGEST_LEN_MAX {
            self.entries.extend(entries);
            return Ok(());
        }
        // Both lists mostly name the same nodes, so count each node once.
        let all = [&self.entries, entries].concat();
        let (mut reader, mut seen, mut distinct) = (MessageReader(&all), HashSet::new(), Vec::new());
        while let Some(entry) = reader.entry() {
            if seen.insert(&entry[..entry.len() - COUNTERS_LEN]) {
                distinct.extend(entry);
            }
        }
        if distinct.len() > DIGEST_LEN_MAX {
            return Err(ScreenError::TooManyNodes);
        }
        self.entries = distinct;
        Ok(())
    }
}

/// Returns the entries of the message's digest, or `None` if the message is malformed.
fn check(message: &[u8]) -> Option<&[u8]> {
    let mut reader = MessageReader(message);
    let kind = reader.kind()?;
    let entries = if matches!(kind, SYN | SYN_ACK) { reader.digest()? } else { &[] };
    if matches!(kind, SYN_ACK | ACK) {
        check_operations(&reader.delta()?)?;
    }
    Some(entries)
}

fn check_operations(operations: &[u8]) -> Option<()> {
    let (mut reader, mut has_values) = (MessageReader(operations), false);
    while let Some(operation) = reader.byte() {
        match operation {
            // The next node: its ID, the version of its last cleanup, and the version at which its changes start.
            0 => {
                reader.id()?;
                reader.version()?;
                reader.version()?;
                has_values = false;
            }
            // A key, its value, its version and whether it is deleted. chitchat slices the key after its first byte.
            1 => {
                reader.sized().filter(|key| key.is_ascii())?;
                reader.sized()?;
                reader.version()?;
                reader.byte()?;
                has_values = true;
            }
            // The node's highest version. It stands in for values, and chitchat asserts that it is not below theirs.
            2 if !has_values => reader.version()?,
            _ => return None,
        }
    }
    Some(())
}

/// The unread rest of a message.
struct MessageReader<'a>(&'a [u8]);

impl<'a> MessageReader<'a> {
    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        self.0.split_off(..len)
    }

    fn byte(&mut self) -> Option<u8> {
        self.0.split_off_first().copied()
    }

    fn count(&mut self) -> Option<usize> {
        Some(u16::from_le_bytes([self.byte()?, self.byte()?]).into())
    }

    /// Reads bytes that start with their length.
    fn sized(&mut self) -> Option<&'a [u8]> {
        let len = self.count()?;
        self.take(len)
    }

    fn kind(&mut self) -> Option<u8> {
        self.take(3)?;
        self.byte()
    }

    fn version(&mut self) -> Option<()> {
        (u64::from_le_bytes(self.take(8)?.try_into().ok()?) <= VERSION_MAX).then_some(())
    }

    fn id(&mut self) -> Option<()> {
        self.sized()?;
        self.take(8)?;
        let address_len = if self.byte()? == 4 { 4 } else { 16 };
        self.take(address_len + 2).map(drop)
    }

    fn entry(&mut self) -> Option<&'a [u8]> {
        let start = self.0;
        self.id()?;
        self.take(COUNTERS_LEN)?;
        Some(&start[..start.len() - self.0.len()])
    }

    /// Reads a digest and returns the bytes of its entries.
    fn digest(&mut self) -> Option<&'a [u8]> {
        let (count, start) = (self.count()?, self.0);
        (0..count).try_for_each(|_| self.entry().map(drop))?;
        Some(&start[..start.len() - self.0.len()])
    }

    /// Reads a delta and returns its operations, decompressed.
    fn delta(&mut self) -> Option<Vec<u8>> {
        let mut operations = Vec::new();
        while operations.len() <= DELTA_LEN_MAX {
            match self.byte()? {
                0 => return Some(operations),
                1 => operations.extend(zstd::bulk::decompress(self.sized()?, u16::MAX.into()).ok()?),
                _ => operations.extend(self.sized()?),
            }
        }
        None
    }
}
