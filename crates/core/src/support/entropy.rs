//! Hash seeds and threads: the two sources of randomness that a node's seed does not control. The simulator makes both
//! deterministic.

#[cfg(not(feature = "simulation"))]
pub(crate) use foldhash::{fast::RandomState as FastRandomState, quality::RandomState};
#[cfg(not(feature = "simulation"))]
pub use tokio::task::spawn_blocking;

#[cfg(feature = "simulation")]
pub use super::simulation::spawn_blocking;
#[cfg(feature = "simulation")]
pub(crate) use super::simulation::{RandomState, RandomState as FastRandomState};
