//! The commands other than `larder serve`.

mod bench;
mod cli;
mod control;
mod import;
mod lock;
pub(super) mod real_nodes;
mod streams;
