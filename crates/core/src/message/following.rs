//! The messages with which the members keep followed queries current (T8, T9).

use std::{sync::Arc, time::Duration};

use crate::{store::Mark, types::HybridTime};

/// What a decoder has for one member, for all groups together.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ChangeReport {
    /// Together they have at most [`MARKS_MAX`](super::MARKS_MAX) marks.
    pub batches: Vec<MarkBatch>,
    /// The groups in which the member may have missed changes that the decoder can't send any more.
    pub gaps: Vec<Arc<str>>,
}

/// Marks to raise in one group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MarkBatch {
    /// The group's name.
    pub group: Arc<str>,
    /// The marks.
    pub marks: Vec<Mark>,
    /// Their new timestamp. The receiver takes its own time if that is later, unless this is a repeat.
    pub to: HybridTime,
    /// Whether the marks were sent before, with a timestamp that was too early for some member's entries.
    pub is_repeat: bool,
    /// The table whose changes invalidate the whole group, if that is the cause.
    pub table: Option<Arc<str>>,
}

/// Asks how the receiver follows the queries of some groups.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct FollowQuestion {
    /// The groups' names.
    pub groups: Vec<Arc<str>>,
    /// Whether a decoder should first apply all earlier commits.
    pub syncs: bool,
    /// The members that have not answered the sender for as long as a lease.
    pub unreached: Vec<Arc<str>>,
}

/// The reply to a [`FollowQuestion`].
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct FollowAnswer {
    /// One for each group in the question, in the same order.
    pub queries: Vec<QueryStatus>,
    /// The members that keep up with the responder's reports, and the responder itself.
    pub up_to_date: Vec<Arc<str>>,
}

/// A node's part in following the query of one group.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct QueryStatus {
    /// Identifies the query. `None` if the node lacks the group, or the group follows none.
    pub query: Option<u64>,
    /// What the node does for the query.
    pub role: ListenerRole,
    /// Decides between nodes with the same role. The higher one goes first.
    pub rank: u32,
    /// Identifies the server that the node listens to.
    pub server: u64,
    /// Set by a decoder. The asker has the invalidations of all commits that are older than this.
    pub confirmed: Option<Duration>,
    /// Set by a decoder. The asker and the [up-to-date members](FollowAnswer::up_to_date) have the invalidations of
    /// all commits that are older than this, or that lie before `position`.
    pub settled: Option<Duration>,
    /// A position in the database's log.
    pub position: u64,
    /// Whether a lease that the node has been given, or has given, may not have ended yet.
    pub may_serve: bool,
    /// Whether no member serves a value any more that a commit from before a question with `syncs` has changed.
    pub is_synced: bool,
}

/// What a node does for a query. A node with a later role goes before one with an earlier role.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub enum ListenerRole {
    /// It can't listen, or is about to stop.
    #[default]
    Unable,
    /// It would listen if it were needed.
    Candidate,
    /// It is waiting for its stream.
    Subscribing,
    /// It keeps a place in the database's log, from which it can go on if the decoder fails.
    Standby,
    /// It decodes, but has not confirmed anything for too long.
    Stalled,
    /// It reads the database's changes, and reports them to all members.
    Decoder,
}
