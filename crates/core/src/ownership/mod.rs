//! Which slots this node serves. This layer sends no message and knows no group; `transfer` does both.
//!
//! A node becomes active for a slot only after the previous owner has stopped serving it (C1 to C6).
//!
//! A node *owns* a slot if its view assigns the slot to it. It *gains* and *loses* slots when its view changes. It
//! *holds* a slot from when it becomes active until it *releases* the slot to a peer's claim, so it may hold a slot
//! that it has lost.
//!
//! ```text
//! SlotGate              tells a request whether to go on, wait or go elsewhere
//! ├ Authority           the registry's proof of ownership
//! └ SlotOwnership       shares the parts below between threads
//!   ├ PublishedPhases   each slot's phase, which requests read without a lock
//!   ├ ClaimSignals      wakes waiting requests, and the task that sends claims
//!   └ ClaimTable        the transitions of sets of slots, under one lock (table/, window.rs)
//!     ├ Reconciliation  the members that must reply before this node serves requests
//!     ├ NodeNames       short IDs for the peers
//!     └ SlotStates      all slots' entries and their indexes (slots.rs, holdings.rs, quiet.rs, recovery.rs)
//!       └ SlotEntry     everything that this node knows about one slot
//!         ├ SlotState   the state machine that moves the slot between nodes (state.rs, claim.rs)
//!         ├ Retention   the cached entries that this node keeps for the next owner
//!         └ QuietPeriod the wait for locks that previous owners granted
//! ```

mod authority;
mod claim;
mod entry;
mod gate;
mod holdings;
mod node_names;
mod outcomes;
mod phases;
mod quiet;
mod reconciliation;
mod recovery;
mod retention;
mod shared;
mod signals;
mod slots;
mod state;
mod table;
#[cfg(test)]
mod tests;
mod window;

pub(crate) use self::{
    authority::{AcceptedProof, Authority},
    gate::{AUTHORITY_WAIT, MembershipCheck, SlotGate},
    outcomes::{ClaimProgress, PurgeExemptions, ReconcileOutcome, ReleaseOutcome, Rival},
    phases::SlotPhase,
    shared::SlotOwnership,
    table::{CLAIM_WAIT, HANDOFF_TIME},
};
