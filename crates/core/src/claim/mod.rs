//! Claims: how a slot moves from its previous owner to the next.
//!
//! A node becomes active for a slot only after the previous owner has stopped serving it (C1 to C6).
//!
//! - `state.rs`: the state machine of one slot.
//! - `slots.rs`, `nodes.rs`: compact storage for the states of all slots.
//! - `table.rs`, `outcomes.rs`: transitions on sets of slots, and their results.
//! - `ownership.rs`: the interface that the rest of the node uses.
//! - `drive.rs`, `release.rs`: sending claims and answering them.
//! - `inherit.rs`: the locks, leases and running writes that come with a release.
//! - `handoff.rs`, `window.rs`: transferring cached entries, and how long they are accepted.
//! - `liveness.rs`: detecting that peers served this node's slots during a pause or partition.
//! - `reconciliation.rs`: the members that must reply before this node serves requests.
//! - `holders.rs`: finding a slot's holder when the previous owner never had it.
//! - `takeovers.rs`: the last resort if the two sides of a takeover miss each other when a partition heals.
//! - `duplicate_name.rs`: two live incarnations with the same name.

mod drive;
mod duplicate_name;
mod handoff;
mod holders;
mod inherit;
mod liveness;
mod message;
mod nodes;
mod outcomes;
mod ownership;
mod reconciliation;
mod release;
mod slots;
mod state;
mod table;
mod takeovers;
mod window;

#[cfg(test)]
mod explore;

pub(crate) use handoff::PUSH_TIMEOUT;
pub(crate) use liveness::PeerContact;
pub use message::{
    CARRIED_LEN_MAX, ClaimResponse, ClaimWaiver, GUARDS_MAX, MARKS_MAX, PUSH_ENTRIES_MAX, PUSH_LEN, PUSH_VALUE_LEN_MAX,
    PastWrite, PushedEntry, REMEMBERED_MAX, ReleasedState, SlotCall, SlotReply, SlotRequest, SlotsClaim,
};
pub(crate) use outcomes::PurgeExemptions;
pub(crate) use ownership::{ContactFailure, SlotOwnership};
pub(crate) use slots::SlotPhase;
pub(crate) use window::RelayRoute;
