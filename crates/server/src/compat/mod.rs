//! Former names of public items, and adapters from the frozen types to the daemon's own. They are hidden from the docs
//! and exist only to keep existing programs working, so the daemon itself uses none of them.
//!
//! The public modules re-export them under their old paths. `cargo xtask api` fails if a name is lost.

use std::path::Path;

use crate::{commands::Failure, config::ValidationErrors};

pub(crate) mod assemble;
pub(crate) mod cli;
pub(crate) mod config;

pub(crate) mod lock_expiry {
    #[doc(hidden)]
    pub use crate::lock_expiry::{ExpiryRecordingLocks as Noted, LockExpiryFile as Note};
}

#[doc(hidden)]
impl Failure {
    pub fn mistaken(config: Option<&Path>, errors: &ValidationErrors) -> Self {
        Self::invalid_config(config, errors)
    }
}
