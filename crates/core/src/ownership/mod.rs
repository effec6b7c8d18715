//! Which slots this node serves. This layer sends no message and knows no group; `transfer` does both.
//!
//! A node becomes active for a slot only after the previous owner has stopped serving it (C1 to C6).
//!
//! - `state.rs`: the state machine of one slot.
//! - `slots.rs`, `node_names.rs`: compact storage for the states of all slots.
//! - `table/`, `outcomes.rs`: transitions on sets of slots, and their results.
//! - `window.rs`: how long a previous owner's entries are accepted.
//! - `reconciliation.rs`: the members that must reply before this node serves requests.
//! - `shared/`: [`SlotOwnership`], which shares the table between threads.
//! - `authority.rs`: [`Authority`], the registry's proof of ownership.
//! - `gate.rs`: [`SlotGate`], which tells a request whether to go on, wait or go elsewhere.

mod authority;
mod gate;
mod node_names;
mod outcomes;
mod reconciliation;
mod shared;
mod slots;
mod state;
mod table;
#[cfg(test)]
mod tests;
mod window;

pub(crate) use self::{
    authority::{AcceptedProof, Authority},
    gate::{AUTHORITY_WAIT, MembershipCheck, SlotGate},
    outcomes::{ClaimProgress, PurgeExemptions, ReconcileOutcome, ReleaseOutcome},
    shared::SlotOwnership,
    slots::SlotPhase,
    table::{CLAIM_WAIT, HANDOFF_TIME},
    window::{HANDOFF_HOLD_MAX, Handoff, RelayRoute},
};
