//! The errors that several parts of a group return.

use std::time::Duration;

use crate::{Error, ErrorKind, flight::WaitError, types::Refusal};

pub(super) fn wait_error(error: WaitError) -> Error {
    match error {
        WaitError::TimedOut => Error::timed_out("the value was fetched"),
        WaitError::LeaderLost => Error::origin("the load ended without a result: try again"),
        WaitError::Full => too_many_flights(),
    }
}

pub(super) fn owner_unstable_error() -> Error {
    unreachable_error("the members kept changing during the owner lookup: try again")
}

/// Returns an [`ErrorKind::OwnerUnreachable`] error with a retry hint.
pub(super) fn unreachable_error(message: &str) -> Error {
    Error::new(ErrorKind::OwnerUnreachable, message).with_retry_after(Duration::from_secs(1))
}

pub(super) fn too_many_flights() -> Error {
    let message = "too many keys are being fetched at once: try again";
    Error::new(ErrorKind::Overloaded, message).with_retry_after(Duration::from_secs(1))
}

pub(super) fn capacity_error() -> Error {
    Error::new(ErrorKind::TooLarge, "the value does not fit into the group's capacity: raise it")
}

pub(super) fn version_mismatch_error() -> Error {
    let message = "the key's version does not match the condition: read it and try again";
    Error::new(ErrorKind::VersionMismatch, message)
}

pub(crate) fn unknown_group_error(name: &str) -> Error {
    Refusal::NoGroup
        .error(ErrorKind::UnknownGroup, format!("there is no group {name:?}: check the name, or add the group"))
}
