//! The model checker of a slot's states.

mod explore;
