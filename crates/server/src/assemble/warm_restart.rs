//! The daemon's input to a warm restart: an upper bound on the clock times that this run has reserved in its journal.

use larder::{
    core::Node,
    origin::journal::{Journal, RESERVATION_LEAD_MAX},
};

/// Returns a time that no reservation of this run exceeds, even one that is still being written, and that the first
/// one of any later run does (V2). The node must have stopped renewing its reservation.
pub(super) fn clock_limit_ms(node: &Node, journal: Option<&Journal>) -> u64 {
    let reserved = journal.map(Journal::clock_floor).unwrap_or_default().max(node.identity().reading());
    reserved.wall_ms().max(node.identity().cluster_clock().wall_ms() + RESERVATION_LEAD_MAX.as_millis() as u64)
}
