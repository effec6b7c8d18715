//! The model checker of a recovery's sources.

mod explore;
