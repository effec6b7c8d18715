//! Members that join, drain, pause and die, and the slots that move with them.

mod changed_origins;
mod dead_owners;
mod duplicate_names;
mod entries;
pub(crate) mod exclusions;
mod forming;
mod group_rollouts;
pub(crate) mod handoff;
mod paused_nodes;
mod quorum;
mod reunions;
mod roll_call;
mod scaling;
mod scans;
mod takeovers;
mod views;
