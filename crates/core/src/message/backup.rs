//! The messages that keep a second copy of a group's values (K1 to K5, H3).
//!
//! A *backup* is the member that keeps the second copy of an owner's slots.

use std::{sync::Arc, time::Duration};

use super::page::EntryPage;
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
    /// Lower than the label of any copy.
    pub(crate) const MIN: Self = Self { term: Version::ZERO, id: Version::ZERO };
}

/// What an owner says about the values under one of its labels. A label only ever moves to a later stage.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LabelStage {
    /// The owner is still filling its store, so older copies have to stay.
    Arriving,
    /// The slots have had no value under this label.
    Empty,
    /// The slots may have values.
    InUse,
}

/// A label as its owner announces it to all members (K2).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AnnouncedLabel {
    /// The copy.
    pub label: CopyLabel,
    /// Its slots.
    pub slots: SlotSet,
    /// Its stage.
    pub stage: LabelStage,
}

/// The next changes of a copy. Without any, it only shows that the owner still relies on the copy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CopyUpdate {
    /// The copy.
    pub label: CopyLabel,
    /// Rises with each message, so that a late one undoes nothing.
    pub number: u64,
    /// The [clock](CopyReceipt::clock) in the last receipt, or 0 if the owner has no quorum.
    pub seen_clock: u64,
    /// How many slots the last receipt has named as refused.
    pub refused_count: u32,
    /// The slots that the owner has given up since the last receipt. The backup keeps their values until it hears of a
    /// later copy.
    pub frozen: SlotSet,
    /// Whether the copy may still lack values.
    pub is_partial: bool,
    /// Whether the owner would move the copy only to a member outside its own zone (K3).
    pub stays_outside_zone: bool,
    /// How many earlier pages take effect together with this one (K8).
    pub earlier_pages: u32,
    /// Whether this page takes effect only together with the next.
    pub has_more: bool,
    /// The changes.
    pub page: EntryPage,
    /// Some of the keys that clients have read recently.
    pub read_keys: Vec<Key>,
}

/// What the receiver of a [`BackupOp::Begin`] does with the new copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CopyStart {
    /// Another member holds it.
    Elsewhere,
    /// The receiver holds it, at first without any values.
    Empty,
    /// Like `Empty`, but an earlier copy stays the latest until this one is continued (K5).
    Staged,
    /// The receiver holds it, with the values of its copy that has this ID. It refuses the slots that it lacks.
    Continued(Version),
    /// Like `Continued`, with the values of all the copies that the sender is updating on the receiver.
    Merged,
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
        /// The receiver's part.
        start: CopyStart,
    },
    /// Tells a member of copies that their backups have accepted. Their slots are disjoint.
    Announce(Vec<AnnouncedLabel>),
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
    /// Tells a member that the sender holds no copy and accepts none, so that its departure loses nothing (H3).
    Leave,
}

/// A backup's answer to the owner of a copy.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct CopyReceipt {
    /// The slots that a later owner or copy has taken, or none if the owner knows them all.
    pub refused: SlotSet,
    /// The backup's monotonic time in nanoseconds.
    pub clock: u64,
    /// Whether the backup would offer the copy if the owner crashed now.
    pub is_trusted: bool,
    /// Rises whenever the backup has had no room for a value.
    pub gap_count: u64,
    /// Whether the backup has no room for more, in a group that rejects writes when it is full.
    pub is_full: bool,
    /// In the reply to an announcement, how many nodes record the responder's own labels before it relies on them.
    pub min_members: u32,
    /// The keys whose patches don't apply to the backup's values. If there are any, it has stored nothing (K9).
    pub unpatched: Vec<Key>,
}

/// The latest copy of some slots that a node knows of.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KnownCopy {
    /// The copy.
    pub label: CopyLabel,
    /// The slots of which it is the latest.
    pub slots: SlotSet,
    /// Set if this node holds the copy and has no reason to doubt it. Names the one member that need not reply.
    pub offered_for: Option<Arc<str>>,
    /// Set if this node holds the copy. Says how long ago it was last known to be the latest.
    pub latest_ago: Option<Duration>,
    /// Whether this node holds the copy, and has seen the process of its owner end.
    pub is_owner_gone: bool,
    /// Whether the offered copy may lack values.
    pub is_partial: bool,
}

/// What a member knows of the copies of some slots.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct FoundCopies {
    /// The member's incarnation.
    pub incarnation: u32,
    /// The latest copies.
    pub copies: Vec<KnownCopy>,
    /// The members that it lists, any of which may know a later copy. An unknown incarnation is 0.
    pub members: Vec<(Arc<str>, u32)>,
    /// Whether it knows of no removed node that could return with a copy (K10).
    pub misses_no_member: bool,
    /// The slots that it has released, and is about to hold a copy of.
    pub pending: SlotSet,
    /// The slots whose values it has in its own store. It parks them once it learns that it has been replaced.
    pub in_own_store: SlotSet,
    /// The latest announcements that it has heard.
    pub announced: Vec<AnnouncedLabel>,
    /// For how long it has kept every announced label, if it covers any copy (K3).
    pub covered_for: Option<Duration>,
}

/// The reply to a [`BackupOp`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BackupReply {
    /// The reply to [`BackupOp::Begin`], [`BackupOp::Announce`], [`BackupOp::Update`] and [`BackupOp::Leave`].
    Receipt(CopyReceipt),
    /// The reply to [`BackupOp::Find`].
    Found(FoundCopies),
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
