//! Puts, deletes, edits and invalidations.

pub(crate) mod behind;
mod changes;
pub(crate) mod corrected_clocks;
mod down_members;
mod edits;
mod following;
pub(crate) mod marks;
pub(crate) mod read_back;
mod repeated_invalidations;
mod spellings;
pub(crate) mod write_through;
mod writes;
pub(crate) mod writes_across_views;
