//! Tests of the members that a recovery waits for.

mod explore;
mod leavers;
