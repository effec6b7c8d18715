//! Lets `larder-sim` run a [`Registrant`] on its own registry. Not for use by other programs.

use std::{sync::Arc, time::Duration};

use larder_core::{Clock, Error, Member};

use crate::Registrant;
pub use crate::registry::{RegisterOutcome, Registry, RegistryError};

/// Starts the membership of `me`. Fails if that has no name.
pub fn registrant<R: Registry>(
    registry: R,
    me: Member,
    lease_ttl: Duration,
    clock: Arc<dyn Clock>,
    seed: u64,
) -> Result<Registrant<R>, Error> {
    Registrant::spawn(registry, "the registry", me, lease_ttl, clock, seed)
}
