//! Items that only Larder's own crates need. They are not offered to users, and may change in any release.

pub use crate::{message::PushedPiece, node::slots::is_receiving_first_entries, store::handoff::EvictionRank};
