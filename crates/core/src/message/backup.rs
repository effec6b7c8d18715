//! The messages that keep a second copy of a group's values, and bring it back after a crash (K1 to K4).

use std::sync::Arc;

use super::PushedEntry;
use crate::{Key, Version, placement::SlotSet};

/// Names a copy of some slots. Of two copies of a slot, only the one with the higher label can be current.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct CopyLabel {
    /// At least the term in which the owner acquired the slots, so that a replaced owner can't outrank its successor.
    pub term: Version,
    /// A version that the owner issued for this copy.
    pub id: Version,
}

impl CopyLabel {
    pub(crate) const NONE: Self = Self { term: Version::ZERO, id: Version::ZERO };
}

/// The current state of some keys, in one message.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct CopyPage {
    /// At most [`PUSH_ENTRIES_MAX`](super::PUSH_ENTRIES_MAX).
    pub entries: Vec<PushedEntry>,
    /// The keys that have no value.
    pub removed: Vec<Key>,
    /// The keys whose values do not fit into the page. The receiver gets them from the sender one by one.
    pub large: Vec<Key>,
}

/// The next changes of a copy. Without any, it only shows that the owner still relies on the copy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CopyUpdate {
    /// The copy.
    pub label: CopyLabel,
    /// Rises with each message, so that a late one undoes nothing.
    pub number: u64,
    /// The [clock](CopyReceipt::clock) in the last receipt.
    pub seen_clock: u64,
    /// How many slots the last receipt has named as refused.
    pub refused_count: u32,
    /// The slots that the owner has given up since the last receipt. Their next owner may keep no copies.
    pub ended: SlotSet,
    /// The changes.
    pub page: CopyPage,
}

/// A request about the copies of a group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BackupOp {
    /// Tells a member of a new copy. It drops any older copy of these slots.
    Begin {
        /// The new copy.
        label: CopyLabel,
        /// Its slots.
        slots: SlotSet,
        /// Whether the receiver is to hold the copy.
        is_holder: bool,
    },
    /// Updates a copy that the receiver holds.
    Update(CopyUpdate),
    /// Asks for the latest copies of slots that the sender has taken over. The receiver accepts no more updates of them
    /// from earlier owners.
    Find {
        /// The term in which the sender has acquired the slots.
        term: Version,
        /// The slots.
        slots: SlotSet,
    },
    /// Asks the holder for the next page of a copy.
    Fetch {
        /// The copy.
        label: CopyLabel,
        /// Some of its slots.
        slots: SlotSet,
        /// Where the page starts: 0, or the end of the last one.
        position: u32,
    },
}

/// A holder's answer to the owner of a copy.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct CopyReceipt {
    /// The slots that a later owner or copy has taken, or none if the owner knows them all.
    pub refused: SlotSet,
    /// The holder's monotonic time in nanoseconds.
    pub clock: u64,
    /// Whether the holder would offer the copy if the owner crashed now.
    pub is_trusted: bool,
    /// Rises whenever the holder has had no room for a value.
    pub gap_count: u64,
}

/// The latest copy of some slots that a node knows of.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KnownCopy {
    /// The copy.
    pub label: CopyLabel,
    /// The slots of which it is the latest.
    pub slots: SlotSet,
    /// The name of the copy's owner, if this node holds the copy and has no reason to doubt it.
    pub offered_for: Option<Arc<str>>,
}

/// What a member knows of the copies of some slots.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct FoundCopies {
    /// The member's incarnation.
    pub incarnation: u32,
    /// The latest copies.
    pub copies: Vec<KnownCopy>,
    /// If it offers a copy, the other members that it lists, any of which may know a later one. Each has its
    /// incarnation, or 0 if that is unknown.
    pub witnesses: Vec<(Arc<str>, u32)>,
}

/// The reply to a [`BackupOp`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BackupReply {
    /// The reply to [`BackupOp::Begin`] and [`BackupOp::Update`].
    Receipt(CopyReceipt),
    /// The reply to [`BackupOp::Find`].
    Found(FoundCopies),
    /// The reply to [`BackupOp::Fetch`], with the position of the next page if there is one.
    Page(CopyPage, Option<u32>),
}

/// How far a node has got with the copies of its slots.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct BackupStatus {
    /// The digest of the node's view.
    pub view: u64,
    /// The node's groups with copies.
    pub groups: Vec<Arc<str>>,
    /// Whether some slots lack a copy that they are going to get.
    pub is_copying: bool,
}
