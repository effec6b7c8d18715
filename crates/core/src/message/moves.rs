//! The messages with which a new owner gets the values of its slots (H1, M1).

use std::{sync::Arc, time::Duration};

use super::{backup::CopyLabel, page::EntryPage};
use crate::{Key, Version, placement::SlotSet};

/// Names the values that a new owner fetches.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SourceId {
    /// The entries in the receiver's own store, of the slots that it has released under this term.
    Release(Version),
    /// A copy that the receiver holds.
    Copy(CopyLabel),
    /// The values that the receiver's last run has saved (N4).
    Saved,
}

/// A new owner's request to a node that has values of its slots.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MoveOp {
    /// Asks the node that has released slots which copies have their values. Without slots, it only shows whether the
    /// receiver has the group and keeps copies of it.
    Locate {
        /// The term of the release.
        term: Version,
        /// The slots.
        slots: SlotSet,
    },
    /// Asks for a page of values.
    Fetch(SourceId, PageRequest),
    /// Says that the sender wants no more entries of a release, so that the receiver can drop them. The reply is an
    /// empty page.
    Finish {
        /// The term of the release.
        term: Version,
        /// The slots.
        slots: SlotSet,
    },
    /// Asks the node that has released slots which keys have changed since they were taken over (M1).
    Changes {
        /// The slots.
        slots: SlotSet,
        /// The last key of the previous page.
        after: Option<Key>,
    },
}

/// Which values a page should have.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PageRequest {
    /// The next values of some slots. For a release, this also confirms the previous page.
    Next {
        /// Some of the source's slots.
        slots: SlotSet,
        /// Where the page starts: 0, or the end of the previous one.
        position: u32,
    },
    /// As many of these keys as fit. The page lists the others as omitted.
    Keys(Vec<Key>),
    /// One key, for which a client is waiting.
    Miss(Key),
}

/// The reply to a [`MoveOp`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MoveReply {
    /// A page, with the position of the next one if there is one. While the responder is still preparing the values, the
    /// page is empty and the position does not advance.
    Page(EntryPage, Option<u32>),
    /// The reply to [`MoveOp::Locate`].
    Handed(Vec<HandedCopy>),
    /// The reply to [`MoveOp::Changes`].
    Changes(ChangePage),
}

/// A complete copy that a node has of slots that it has released.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HandedCopy {
    /// The copy.
    pub label: CopyLabel,
    /// Its slots.
    pub slots: SlotSet,
    /// Another member that holds the same copy.
    pub also_on: Option<Arc<str>>,
    /// Whether the slots started empty, and a member that has not been asked may know that they had values.
    pub is_unconfirmed: bool,
}

/// Says when and from whom slots were taken without a release.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SplitPoint {
    /// A version from the time of the takeover.
    pub since: Version,
    /// The name and incarnation of the node that should have released them, or `None` if they had no owner.
    pub from: Option<(Arc<str>, u32)>,
    /// Whether all keys that have changed since are known.
    pub is_recorded: bool,
}

/// The keys that have changed since takeovers, in one message.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ChangePage {
    /// The last takeovers, with their slots.
    pub takeovers: Vec<(SplitPoint, SlotSet)>,
    /// The copies from which the responder has restored slots.
    pub restored: Vec<(CopyLabel, SlotSet)>,
    /// The copies that have confirmed the responder's last writes.
    pub confirming: Vec<(CopyLabel, SlotSet)>,
    /// In a group with an origin, the digest of the view under which the responder began its record, and how long ago
    /// that was (M2).
    pub since_view: Option<(u64, Duration)>,
    /// In such a group, how long the responder has listed the requester without a break.
    pub member_for: Option<Duration>,
    /// In ascending order.
    pub keys: Vec<Key>,
    /// Whether another page follows.
    pub has_more: bool,
}
