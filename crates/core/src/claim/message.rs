//! Control messages between nodes: claims, handoffs, lease revocations, invalidation marks, tickets, locks and records.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use crate::{
    Key, Value, Version,
    behind::{JournalIds, RecordsCall, RecordsReply},
    changes::FeedStatus,
    group::TicketCall,
    lock::{CarriedLocks, LockCall, LockReply},
    peer::PeerMeta,
    placement::SlotSet,
    roll_call::RollEntry,
    store::{Mark, TAG_COUNT},
    version::HybridTime,
};

/// The maximum number of entries in one [`SlotCall::Push`].
pub const PUSH_ENTRIES_MAX: usize = 512;

/// A push is sent once it holds this many bytes of keys and values, about 2 ms on a gigabit link.
pub const PUSH_LEN: usize = 256 * 1024;

/// The size in bytes of the largest value that is pushed. The new owner fetches larger values on demand.
pub const PUSH_VALUE_LEN_MAX: usize = 64 * 1024;

/// The maximum number of marks in one [`SlotCall::Marks`], which fits the group's and one for each tag number.
pub const MARKS_MAX: usize = TAG_COUNT as usize + 1;

/// The maximum number of write guards in the response to a claim, across all groups. Few nodes have this many origin
/// writes in flight.
pub const GUARDS_MAX: usize = 4_096;

/// The maximum number of write outcomes in the response to a claim. Writes with an unknown result are listed first. The
/// results of writes with an idempotency key follow, newest first.
pub const REMEMBERED_MAX: usize = 4_096;

/// The maximum bytes of keys and names in the response to a claim. Anything beyond this is omitted.
pub const CARRIED_LEN_MAX: usize = 256 * 1024;

/// A control message and its sender.
#[derive(Clone, Debug)]
pub struct SlotRequest {
    /// The sender's name.
    pub from: Arc<str>,
    /// Distinguishes this run of the sender from earlier ones.
    pub incarnation: u32,
    /// The requested operation.
    pub call: SlotCall,
}

/// The operation that a control message requests.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SlotCall {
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
    /// Reports slots that the sender took from a member that was unreachable and has returned. Both may have served
    /// them, so the receiver must not trust its entries and locks in them (W5).
    TookOver {
        /// The digest of the sender's view. The call fails unless the receiver is settled under the same view.
        view: u64,
        /// Empty if the sender only wants to compare the views.
        slots: SlotSet,
    },
    /// Signals the end of a handoff, after which the slots may move again.
    HandedOver {
        /// The term of the claim.
        term: Version,
        /// Some or all of the slots released under that term.
        slots: SlotSet,
    },
    /// Transfers cached entries of released slots to their new owner (H1).
    Push {
        /// The term of the claim.
        term: Version,
        /// The group that the entries belong to.
        group: Arc<str>,
        /// At most [`PUSH_ENTRIES_MAX`], the hottest first.
        entries: Vec<PushedEntry>,
    },
    /// Revokes a lease. The receiver drops its hot copy and does not cache one that is still in flight (P5).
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
        /// The tag number at which the reply starts. A node that knows no fingerprints sends none.
        page: Option<u16>,
    },
    /// An operation on a fill ticket, sent to the key's owner (F1).
    Ticket(TicketCall),
    /// A question for the receiver's [`Reporter`](crate::Reporter).
    Report(Bytes),
    /// Sends what this node knows about the nodes that DNS lists, and requests the same (W6).
    Roll(Vec<RollEntry>),
    /// Asks what the receiver does about a group's change feed (T3).
    Feed {
        /// The group's name.
        group: Arc<str>,
    },
    /// Asks for the IDs of the journals that the receiver knows (B6).
    Journals,
    /// Asks a member of a new cluster in which slots it may have granted locks (C4).
    LockSlots,
    /// An operation on write-behind records.
    Records(RecordsCall),
    /// Asks an owner which of its slots have all their write-behind records replicated on the sender. If the owner
    /// becomes unreachable, the sender may serve only those slots in its place (S1).
    Copies {
        /// The digest of the sender's view, which must match the receiver's.
        view: u64,
        /// Slots whose replicas the sender may have dropped. The receiver must stop counting them as replicated.
        dropped: SlotSet,
    },
}

/// A claim for a set of slots that share the same parameters.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SlotsClaim {
    /// The term in which the claimer will serve the slots.
    pub term: Version,
    /// The last term in which this incarnation of the claimer served the slots, or zero if it never did.
    pub last_active_term: Version,
    /// The node that redirected the claimer here, with that node's promise to drop its own claims to the slots.
    pub redirected_by: Option<(Arc<str>, ClaimWaiver)>,
    /// If set, the receiver may keep the slots for as long as its own member list makes it their owner (C5).
    pub is_polite: bool,
    /// The slots being claimed.
    pub slots: SlotSet,
}

/// A node's promise that it has dropped its earlier claims to a slot. The node sends it when it redirects another
/// claimer. That claimer shows it to the next node, which can then safely release the slot a second time.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub struct ClaimWaiver {
    /// The promise covers all of the node's claims up to this term, even those made before a restart.
    pub until: Version,
    /// The last term in which the node served the slot since it started. If it never did, the timestamp is zero, and
    /// the incarnation is either the node's or zero.
    pub last_active_term: Version,
}

/// A node's response to a claim.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum ClaimResponse {
    /// The node no longer serves the slots, and the claimer may take them.
    Released {
        /// Whether this incarnation of the node had served them.
        was_active: bool,
    },
    /// The claim was rejected, for example because the node has seen a newer one or does not list the claimer as a
    /// member.
    Refused {
        /// The highest term that the node knows.
        known: Version,
        /// If the claimer is not a member, the slots' owner in the node's view.
        owner: Option<Arc<str>>,
    },
    /// The node does not hold the slots. It drops its own claims to them and tells the claimer which node to ask next.
    Redirect {
        /// The name of the node to try next.
        at: Arc<str>,
        /// The responding node's promise to drop its own claims.
        waiver: ClaimWaiver,
    },
}

/// A cached entry that is transferred in a handoff.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PushedEntry {
    /// The entry's key.
    pub key: Key,
    /// The value, or `None` for a cached "not found".
    pub value: Option<Value>,
    /// The entry's version, age and remaining ttl.
    pub meta: PeerMeta,
}

/// The reply to a [`SlotCall`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SlotReply {
    /// The response for each subset of the claimed slots, and the state that moves with the released ones.
    Claimed(Vec<(SlotSet, ClaimResponse)>, ReleasedState),
    /// Acknowledges [`SlotCall::Confirm`], [`SlotCall::HandedOver`], [`SlotCall::GiveBack`] or
    /// [`SlotCall::TookOver`].
    Confirmed,
    /// The reply to [`SlotCall::Held`].
    Held {
        /// Slots that the responder serves or served and has not released.
        slots: SlotSet,
        /// Slots whose release is very recent or unconfirmed.
        in_transit: SlotSet,
    },
    /// The reply to a reconciliation request.
    Reconciled {
        /// How long the requester has continuously been in the responder's view, or `None` if it was removed. The
        /// maximum duration means that it was never listed, which can happen with static member lists.
        member_for: Option<Duration>,
        /// Slots that the responder serves or served, and that no node is known to have claimed from it.
        slots: SlotSet,
        /// The subset of `slots` to ignore if they were released to the requester. For a starting requester, the
        /// responder is still claiming them. For one that was partitioned, it has released them without a confirmation.
        claimed: SlotSet,
        /// How much longer locks granted by the responder's earlier incarnations may be held, or `None` if unknown.
        earlier_locks: Option<Duration>,
        /// The responder's incarnation, or 0 if it is not reported.
        incarnation: u32,
    },
    /// The reply to [`SlotCall::Push`].
    Pushed {
        /// Whether the responder accepts more entries of this handoff.
        wants_more: bool,
    },
    /// Confirms that the hot copy was dropped.
    Revoked,
    /// The reply to [`SlotCall::Clock`].
    Clock {
        /// A timestamp later than any that the responder has issued or seen, and not behind its wall clock.
        reading: HybridTime,
    },
    /// The reply to [`SlotCall::Raise`].
    Raised {
        /// The highest mark that was already at or above the requested timestamp and so did not change, or zero.
        known: HybridTime,
    },
    /// The result of a lock operation.
    Lock(LockReply),
    /// The reply to [`SlotCall::Marks`].
    Marks {
        /// The responder's marks, at most [`MARKS_MAX`].
        marks: Vec<(Mark, HybridTime)>,
        /// The tag number at which the next page starts, if there is one.
        next_page: Option<u16>,
    },
    /// The ID of the fill ticket that the requester now holds. `None` after an acquisition means that the key is cached
    /// or the wait is over, so the requester gets the key again.
    Ticket(Option<Version>),
    /// The reply to [`SlotCall::Report`].
    Report(Bytes),
    /// The reply to [`SlotCall::Roll`].
    Roll(Vec<RollEntry>),
    /// The reply to [`SlotCall::Feed`].
    Feed(FeedStatus),
    /// The reply to [`SlotCall::Journals`].
    Journals(JournalIds),
    /// The reply to [`SlotCall::LockSlots`]. It has all slots unless the responder knows that the cluster is new.
    LockSlots(SlotSet),
    /// The result of an operation on write-behind records.
    Records(RecordsReply),
    /// The reply to [`SlotCall::Copies`].
    Copies {
        /// The slots for which the requester has a replica of every record.
        slots: SlotSet,
    },
}

/// The state, other than cached entries, that moves to the claimer with released slots (C2).
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ReleasedState {
    /// Slots for which the membership registry had confirmed the releasing node as the owner. Strongly consistent
    /// groups trust only these releases (C6).
    pub proven: SlotSet,
    /// Redirected slots whose holder may have served them concurrently with another node. The claimer must not trust
    /// that holder's entries, records or locks (H2).
    pub distrusted: SlotSet,
    /// Slots of which peers may still hold hot copies.
    pub leased: SlotSet,
    /// The time until the last lease on those copies expires.
    pub leases_left: Duration,
    /// The group and key of each origin write in flight, at most [`GUARDS_MAX`]. Further keys rely on the invalidation
    /// that their writer sends when it finishes.
    pub guards: Vec<(Arc<str>, Key)>,
    /// Idempotency results and indeterminate writes, at most [`REMEMBERED_MAX`].
    pub write_outcomes: Vec<PastWrite>,
    /// The locks in the released slots, or `None` if the releaser did not report them.
    pub locks: Option<CarriedLocks>,
}

/// The outcome of a write with an idempotency key, or a marker for an indeterminate write that may still reach the
/// origin.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PastWrite {
    /// The key's group.
    pub group: Arc<str>,
    /// The key that was written.
    pub key: Key,
    /// The client's idempotency key. An empty string marks a write that may or may not have reached the origin. The
    /// written key must then stay uncached for `hard_timeout` after the write (P3).
    pub idempotency_key: Arc<str>,
    /// The write's version, or `None` if its condition was not met. If `idempotency_key` is empty, `Some` means that
    /// too many writes had an unknown result to list them all. No key of the group may then be cached.
    pub version: Option<Version>,
    /// A checksum of the write, to detect reuse of the idempotency key. Zero if unknown.
    pub fingerprint: u64,
    /// The time since the write finished.
    pub age: Duration,
}
