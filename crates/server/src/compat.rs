//! Former names of public items, hidden from the docs. They exist only to keep existing programs compiling.
//!
//! Each module here is re-exported by the public module of the same name. `cargo xtask api` fails if a name is lost.

use std::path::Path;

use crate::{commands::Failure, config::ValidationErrors};

pub(crate) mod config {
    #[doc(hidden)]
    pub use crate::config::{
        ERRORS_MAX as MISTAKES_MAX, Location as Place, LockBackend as LockKeeper, ValidationError as Mistake,
        ValidationErrors as Mistakes,
    };
}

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
