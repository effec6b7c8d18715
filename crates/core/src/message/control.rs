//! The control messages and their replies. `node/peer_service.rs` passes each to the part that handles it.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use super::{
    backup::{BackupOp, BackupReply, BackupStatus},
    claim::{ClaimResponse, ReleasedState, SlotsClaim},
    edit::EditCall,
    following::{ChangeReport, FollowAnswer, FollowQuestion},
    lock::{LockCall, LockReply, LockReport, WatchCall},
    moves::{MoveOp, MoveReply},
    replication::{JournalIds, RecordsCall, RecordsReply},
    restart::{AbsenceReport, LastRun, PendingInvalidation},
    scan::{ScanReply, ScanRequest},
};
use crate::{
    Key, MemberState, Version,
    placement::SlotSet,
    store::{Mark, TAG_COUNT},
    types::HybridTime,
};

/// The maximum number of marks in one [`ControlCall::Marks`], which fits the group's and one for each tag number.
pub const MARKS_MAX: usize = TAG_COUNT as usize + 1;

/// A control message and its sender.
#[derive(Clone, Debug)]
pub struct ControlMessage {
    /// The sender's name.
    pub from: Arc<str>,
    /// Distinguishes this run of the sender from earlier ones.
    pub incarnation: u32,
    /// The requested operation.
    pub call: ControlCall,
}

impl ControlMessage {
    /// Creates a message from this run of the node `from`.
    #[must_use]
    pub fn new(from: Arc<str>, incarnation: u32, call: ControlCall) -> Self {
        Self { from, incarnation, call }
    }
}

/// The operation that a control message requests.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ControlCall {
    /// Asks the receiver to release slots to the sender (C1).
    Claim(SlotsClaim),
    /// Confirms that the claimer stored the state sent with a release, so the receiver can discard it (C2).
    Confirm {
        /// The term of the claim.
        term: Version,
        /// Some or all of the slots released under that term.
        slots: SlotSet,
    },
    /// Asks which slots the receiver served, and how long the sender has continuously been in its view (W5, A1).
    Reconcile {
        /// Whether the sender served slots that its view now assigns to the receiver, and that are still unclaimed. If
        /// so, the receiver must reconcile with the sender too.
        served_your_slots: bool,
        /// Whether the sender took its slots without a claim and has not served them yet.
        is_starting: bool,
    },
    /// Sent by a process whose place in the member list went to another process with the same node name. Asks that
    /// process to claim the slots that the sender was serving.
    GiveBack {
        /// The sender's address, which is no longer in the member list.
        address: Arc<str>,
        /// The last term in which the sender served the slots.
        last_active_term: Version,
        /// The slots that have not been claimed from the sender.
        slots: SlotSet,
    },
    /// Asks which slots the receiver holds. A node sends this before it takes slots that nobody released to it (W5).
    Held,
    /// Asks the receiver to drop all its hot copies, because an owner has died with leases outstanding (L3). The reply
    /// is [`ControlReply::Confirmed`].
    DropHotCopies {
        /// The digest of the sender's view. The call fails unless the receiver has the same view.
        view: u64,
    },
    /// Reports slots that the sender took from a member that was unreachable and has returned. Both may have served
    /// them, so the receiver must not trust its entries and locks in them (W5).
    ReportSplit {
        /// The digest of the sender's view. The call fails unless the receiver is settled under the same view.
        view: u64,
        /// Empty if the sender only wants to compare the views.
        slots: SlotSet,
    },
    /// Revokes a lease. The receiver drops its hot copy and does not cache one that is still in flight (P4).
    Revoke {
        /// The key's group.
        group: Arc<str>,
        /// The leased key.
        key: Key,
    },
    /// Requests a timestamp from the receiver's hybrid clock.
    Clock,
    /// Invalidates tags or a whole group by raising their marks (T1).
    Raise {
        /// The group's name.
        group: Arc<str>,
        /// The marks to raise, at most [`MARKS_MAX`].
        marks: Vec<Mark>,
        /// The marks' new timestamp.
        to: HybridTime,
    },
    /// A lock operation, sent to the node that owns the lock's slot.
    Lock(LockCall),
    /// Sends a page of a group's invalidation marks and requests a page of the receiver's (T2).
    Marks {
        /// The group's name.
        group: Arc<str>,
        /// Marks that were raised, with their timestamps. At most [`MARKS_MAX`].
        marks: Vec<(Mark, HybridTime)>,
        /// The tag number at which the reply starts.
        page: u16,
        /// The reply may leave out the marks that are older than this.
        since: HybridTime,
    },
    /// An operation on a fill ticket, sent to the key's owner (F1).
    Ticket(TicketCall),
    /// Asks the receiver to confirm the sender as a member (Q1).
    Vouch {
        /// How far back the reply lists takeovers.
        within: Duration,
        /// The position of the receiver's consent log from before that time, if the sender knows one.
        after: Option<LogPosition>,
    },
    /// Asks for consent to take slots that nobody has released (Q2).
    AskConsent {
        /// The slots that the sender is claiming.
        slots: SlotSet,
        /// How far back the reply lists the nodes that the receiver has vouched for.
        within: Duration,
    },
    /// Applies steps to a key that the receiver owns (P9).
    Edit(EditCall),
    /// Lists or counts the keys that the receiver owns.
    Scan(ScanRequest),
    /// A question for the receiver's [`Reporter`](crate::Reporter).
    Report(Bytes),
    /// Sends what this node knows about the nodes that DNS lists, and requests the same (W6).
    Roll(Vec<RollEntry>),
    /// Asks what the receiver does about a group's change feed (T3).
    Feed {
        /// The group's name.
        group: Arc<str>,
        /// Only Larder 0.2.0 sets this, to the query that its group follows.
        query: Option<u64>,
        /// Only Larder 0.2.0 sets this, to have its own listeners apply all earlier commits.
        syncs: bool,
    },
    /// Asks how the receiver follows some queries (T8).
    Following(FollowQuestion),
    /// A decoder's invalidations (T9).
    ReportChanges(ChangeReport),
    /// Asks for the IDs of the journals that the receiver knows (B6).
    Journals,
    /// Asks a member of a new cluster in which slots it may have granted locks (C4).
    LockSlots,
    /// Asks or tells how long locks may outlive their owner (X1, X2).
    Watch(WatchCall),
    /// Says that the sender is stopping, and asks whether the receiver is too (H3).
    Stopping,
    /// Asks the receiver to repeat the invalidations that the stopping sender could not deliver (T5). The reply is
    /// [`ControlReply::Confirmed`].
    AdoptInvalidations {
        /// The group's name.
        group: Arc<str>,
        /// The sender's backlog.
        pending: Vec<PendingInvalidation>,
    },
    /// Asks who has saved a group's values, and what has happened to them since (N4).
    Absence {
        /// The group's name.
        group: Arc<str>,
        /// The run that saved them.
        last_run: LastRun,
        /// The slots that the sender withholds. Larder 0.2.0 names none.
        slots: SlotSet,
    },
    /// An operation on the second copies of a group's values (K1 to K4).
    Backup {
        /// The group's name.
        group: Arc<str>,
        /// The operation.
        op: BackupOp,
    },
    /// A request for the values of slots that have moved to the sender (H1, M1).
    Move {
        /// The group's name.
        group: Arc<str>,
        /// The operation.
        op: MoveOp,
    },
    /// Asks which groups have second copies, and whether those are complete.
    BackupStatus,
    /// An operation on write-behind records.
    Records(RecordsCall),
    /// Asks an owner which of its slots have all their write-behind records replicated on the sender. If the owner
    /// becomes unreachable, the sender may serve only those slots in its place (S1).
    Replicas {
        /// The digest of the sender's view, which must match the receiver's.
        view: u64,
        /// Slots whose replicas the sender may have dropped. The receiver must stop counting them as replicated.
        dropped: SlotSet,
    },
}

/// The reply to a [`ControlCall`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ControlReply {
    /// The response for each subset of the claimed slots, and the state that moves with the released ones.
    Claimed(Vec<(SlotSet, ClaimResponse)>, ReleasedState),
    /// Acknowledges [`ControlCall::Confirm`], [`ControlCall::GiveBack`] or [`ControlCall::ReportSplit`].
    Confirmed,
    /// The reply to [`ControlCall::Held`].
    Held(HeldSlots),
    /// The reply to a reconciliation request.
    Reconciled(ServedSlots),
    /// Confirms that the hot copy was dropped.
    Revoked,
    /// The reply to [`ControlCall::Clock`].
    Clock {
        /// A timestamp later than any that the responder has issued or seen, and not behind its wall clock.
        reading: HybridTime,
    },
    /// The reply to [`ControlCall::Raise`].
    Raised,
    /// The result of a lock operation.
    Lock(LockReply),
    /// The reply to [`ControlCall::Marks`].
    Marks(MarksPage),
    /// The ID of the fill ticket that the requester now holds. `None` after an acquisition means that the key is cached
    /// or the wait is over, so the requester gets the key again.
    Ticket(Option<Version>),
    /// The receiver lists the sender.
    Vouched(Testimony),
    /// The reply to [`ControlCall::AskConsent`].
    Consent(Consent),
    /// The results of an edit that has taken effect.
    Edit(Bytes),
    /// The reply to [`ControlCall::Scan`].
    Scan(ScanReply),
    /// The reply to [`ControlCall::Report`].
    Report(Bytes),
    /// The reply to [`ControlCall::Roll`].
    Roll(Vec<RollEntry>),
    /// The reply to [`ControlCall::Feed`].
    Feed(FeedStatus),
    /// The reply to [`ControlCall::Following`].
    Following(FollowAnswer),
    /// The reply to [`ControlCall::ReportChanges`].
    ChangesApplied {
        /// The latest start of a load among the entries that the responder has had in the report's groups.
        latest_load: HybridTime,
    },
    /// The reply to [`ControlCall::Journals`].
    Journals(JournalIds),
    /// The reply to [`ControlCall::LockSlots`]. It has all slots unless the responder knows that the cluster is new.
    LockSlots(SlotSet),
    /// The reply to [`ControlCall::Watch`].
    Watch(Box<LockReport>),
    /// The reply to [`ControlCall::Stopping`].
    Stopping(StopStatus),
    /// The reply to [`ControlCall::Absence`].
    Absence(AbsenceReport),
    /// The reply to [`ControlCall::Backup`].
    Backup(BackupReply),
    /// The reply to [`ControlCall::Move`].
    Move(MoveReply),
    /// The reply to [`ControlCall::BackupStatus`].
    BackupStatus(BackupStatus),
    /// The result of an operation on write-behind records.
    Records(RecordsReply),
    /// The reply to [`ControlCall::Replicas`].
    Replicas {
        /// The slots for which the requester has a replica of every record.
        slots: SlotSet,
    },
}

/// A request about the fill ticket of a key, sent to the key's owner.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TicketCall {
    /// The key's group.
    pub group: Arc<str>,
    /// The missing key.
    pub key: Key,
    /// The requested operation.
    pub op: TicketOp,
}

/// The operation that a [`TicketCall`] requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TicketOp {
    /// Asks for a ticket. If another caller holds one, waits until that ticket is closed.
    Acquire {
        /// How long the ticket stays open.
        fill_time: Duration,
        /// How long to wait for another caller's ticket.
        wait: Duration,
    },
    /// Closes the ticket with this ID, because its caller's load failed.
    Abandon(Version),
    /// Reports that the caller can't decode the value with this version, in a group with an origin. The owner replies
    /// with the version if the caller should load the key itself (G7).
    Reject(Version),
}

/// A node's part in following a change feed.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct FeedStatus {
    /// Whether the node listens, or would if it were chosen.
    pub is_candidate: bool,
    /// Set if the node listens and has missed nothing. It has invalidated all changes that are older than this.
    pub lag: Option<Duration>,
    /// Identifies the server that the node listens to, or the former one until the origin's move is complete.
    pub server: Option<u64>,
    /// Tells a node of Larder 0.2.0 which query the group follows.
    pub query: Option<u64>,
    /// Only Larder 0.2.0 sets this, to give a lease to another node of that release.
    pub confirmed: Option<Duration>,
}

/// The latest announcement of one node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RollEntry {
    /// The node's name.
    pub name: Arc<str>,
    /// A later announcement has a higher number. 0 if the node is only presumed to serve.
    pub number: u64,
    /// `None` if the node has left.
    pub state: Option<MemberState>,
}

/// What a node knows against a takeover.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Consent {
    /// The responder's incarnation.
    pub incarnation: u32,
    /// The requested slots that it holds, claims or has just released.
    pub in_use: SlotSet,
    /// The names and incarnations of the nodes that it has vouched for.
    pub vouched_for: Vec<(Arc<str>, u32)>,
    /// False if it has just started, so that its last run may have vouched for others, or if it could not log this
    /// consent in time.
    pub is_complete: bool,
    /// Whether the consent is incomplete only because its disk can't be written.
    pub is_unsaved: bool,
}

/// What a node that vouches knows of the takeovers during the requester's lapse (Q3).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Testimony {
    /// The slots whose takeover the responder has consented to.
    pub consented: SlotSet,
    /// Whether those are all such slots.
    pub coverage: Coverage,
    /// How far the responder's consent log has got, if it keeps one.
    pub position: Option<LogPosition>,
    /// The last known positions of nodes that are no longer members.
    pub absent: Vec<(Arc<str>, LogPosition)>,
    /// `None` if the responder excludes nobody.
    pub links: Option<LinkReport>,
}

/// The state of a node's links, from which a quorum decides whom to exclude (Q4). Each member has its listed incarnation.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LinkReport {
    /// The members that it has failed to connect to for some seconds.
    pub unreachable: Vec<(Arc<str>, u32)>,
    /// The members that it leaves out of its view.
    pub excluded: Vec<(Arc<str>, u32)>,
}

/// How a node knows of its consents during some time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Coverage {
    /// It has run throughout.
    #[default]
    Memory,
    /// It has restarted, and its consent log covers the earlier runs.
    Log,
    /// It has restarted, and its earlier runs may have consented to anything.
    Partial,
}

/// A point in a node's log of its consents to takeovers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogPosition {
    /// Distinguishes the log from the node's earlier logs.
    pub id: u64,
    /// Later consents have higher numbers.
    pub number: u64,
}

/// The slots that a node has, or has just passed on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HeldSlots {
    /// Slots that the responder serves or served and has not released.
    pub slots: SlotSet,
    /// Slots whose release is very recent or unconfirmed.
    pub in_transit: SlotSet,
}

/// What a node has served, and how it has seen the requester (W5, A1).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ServedSlots {
    /// How long the requester has continuously been in the responder's view, or `None` if it was removed. The
    /// maximum duration means that it was never listed, which can happen with static member lists.
    pub member_for: Option<Duration>,
    /// Slots that the responder serves or served, and that no node is known to have claimed from it.
    pub slots: SlotSet,
    /// The subset of `slots` to ignore if they were released to the requester. For a starting requester, the
    /// responder is still claiming them. For one that was partitioned, it has released them without a confirmation.
    pub claimed: SlotSet,
    /// How much longer locks granted by the responder's earlier incarnations may be held, or `None` if unknown.
    pub earlier_locks: Option<Duration>,
    /// The responder's incarnation, or 0 if it is not reported.
    pub incarnation: u32,
}

/// Some of a group's invalidation marks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MarksPage {
    /// The responder's marks, at most [`MARKS_MAX`].
    pub marks: Vec<(Mark, HybridTime)>,
    /// The tag number at which the next page starts, if there is one.
    pub next_page: Option<u16>,
}

/// What a node tells a peer that is stopping (H3).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StopStatus {
    /// Whether the responder has been told to stop.
    pub is_stopping: bool,
    /// Whether the responder has just started and is still receiving its first entries.
    pub is_warming_up: bool,
    /// Whether values without an origin are on their way to the responder.
    pub is_receiving: bool,
}
