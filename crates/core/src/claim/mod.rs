//! Claims: how a slot passes from its previous owner to the next.
//!
//! A node acts for a slot once the one that acted before has stopped (rules C1 to C6). `state.rs` is what one node knows of
//! one slot, `slots.rs` keeps that of all slots, `table.rs` is what happens to them, `nodes.rs` numbers for those who have them, `outcomes.rs`
//! what a step of them comes to, and `ownership.rs` what all that the node serves asks of it. `drive.rs` sends the claims, `release.rs` answers those of others; `handoff.rs` sends the entries that go with a slot, and
//! `window.rs` says for how long they are taken.
//! `liveness.rs` finds out whether others acted for slots without this node's knowing, and `reconciliation.rs` says for whose word requests wait.
//! `holders.rs` finds the holder of a slot whose previous owner never had it. `duplicate_name.rs` is for two live runs of one node.

mod drive;
mod duplicate_name;
mod handoff;
mod holders;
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
mod window;

#[cfg(test)]
mod explore;

pub(crate) use handoff::PUSH_TIMEOUT;
pub(crate) use liveness::{MemberHistory, NewMembers, PeerContact};
pub use message::{
    CARRIED_LEN_MAX, ClaimResponse, ClaimWaiver, GUARDS_MAX, MARKS_MAX, PUSH_ENTRIES_MAX, PUSH_LEN, PUSH_VALUE_LEN_MAX,
    PastWrite, PushedEntry, REMEMBERED_MAX, ReleasedState, SlotCall, SlotReply, SlotRequest, SlotsClaim,
};
pub(crate) use outcomes::PurgeExemptions;
pub(crate) use ownership::SlotOwnership;
pub(crate) use slots::SlotPhase;
pub(crate) use window::RelayRoute;
