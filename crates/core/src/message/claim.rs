//! A claim for slots, its responses, and what moves with the released slots.

use std::{sync::Arc, time::Duration};

use super::lock::CarriedLocks;
use crate::{Key, Version, placement::SlotSet};

/// The maximum number of write guards in the response to a claim, across all groups. Few nodes have this many origin
/// writes in flight.
pub const GUARDS_MAX: usize = 4_096;

/// The maximum number of write outcomes in the response to a claim. Writes with an unknown result are listed first. The
/// results of writes with an idempotency key follow, newest first.
pub const REMEMBERED_MAX: usize = 4_096;

/// The maximum bytes of keys and names in the response to a claim. Anything beyond this is omitted.
pub const CARRIED_LEN_MAX: usize = 256 * 1024;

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

/// The state, other than cached entries, that moves to the claimer with released slots (C2).
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ReleasedState {
    /// Slots for which the membership registry had confirmed the releasing node as the owner. Strongly consistent
    /// groups trust only these releases (C6).
    pub proven: SlotSet,
    /// The time until the first of the proofs for those slots expires.
    pub proof_left: Duration,
    /// Redirected slots whose last owner may have served them concurrently with another node. The claimer must not
    /// trust that owner's entries, records or locks (H2).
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
    /// Whether the releaser has a record of changed keys for some of the slots, which the claimer must carry on (M1).
    pub has_changes: bool,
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

impl ReleasedState {
    /// Adds a write guard if it fits into `room` bytes.
    pub(crate) fn add_guard(&mut self, group: &Arc<str>, key: Key, room: &mut usize) {
        let len = group.len() + key.as_bytes().len();
        if self.guards.len() < GUARDS_MAX && len <= *room {
            *room -= len;
            self.guards.push((group.clone(), key));
        }
    }

    pub(crate) fn add_outcome(&mut self, write: PastWrite, room: &mut usize) {
        let len = write.group.len() + write.key.as_bytes().len() + write.idempotency_key.len();
        if self.write_outcomes.len() < REMEMBERED_MAX && len <= *room {
            *room -= len;
            self.write_outcomes.push(write);
        }
    }
}
