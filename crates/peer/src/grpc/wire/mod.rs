//! Converts between the core's types, protocol messages and bytes. It knows nothing of connections.

pub(super) mod chunks;
pub(super) mod codec;
pub(super) mod control;
pub(super) mod convert;
pub(super) mod fast_path;
mod previous_release;
pub(crate) mod tags;
