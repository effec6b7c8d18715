//! The model checker of the write path.

mod explore;
