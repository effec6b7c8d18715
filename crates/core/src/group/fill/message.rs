//! Messages between a caller that wants a fill ticket and the key's owner.

use std::{sync::Arc, time::Duration};

use crate::{Error, ErrorKind, Key, Version, group::TIMEOUT_MAX};

/// The shortest lifetime of a ticket, which travels in whole milliseconds.
pub(super) const FILL_TIME_MIN: Duration = Duration::from_millis(1);

/// The longest lifetime of a ticket. No caller can wait longer for its holder.
pub const FILL_TIME_MAX: Duration = TIMEOUT_MAX;

/// A request about the fill ticket of a key, sent to the key's owner.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TicketCall {
    /// The key's group.
    pub group: Arc<str>,
    /// The missing key.
    pub key: Key,
    /// The requested operation.
    pub op: TicketOp,
}

/// The operation that a [`TicketCall`] requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TicketOp {
    /// Asks for a ticket. If another caller holds one, waits until that ticket is closed.
    Acquire {
        /// How long the ticket stays open.
        fill_time: Duration,
        /// How long to wait for another holder.
        wait: Duration,
    },
    /// Closes the ticket with this ID, because its holder's load failed.
    Abandon(Version),
    /// Reports that the caller can't decode the value with this version, in a group with an origin. The owner replies
    /// with the version if the caller should load the key itself (G7).
    Reject(Version),
}

/// Validates the lifetime of a ticket.
///
/// # Errors
///
/// [`ErrorKind::Invalid`] unless it is between 1 ms and [`FILL_TIME_MAX`].
pub fn check_fill_time(fill_time: Duration) -> Result<(), Error> {
    if (FILL_TIME_MIN..=FILL_TIME_MAX).contains(&fill_time) {
        return Ok(());
    }
    Err(Error::new(ErrorKind::Invalid, "the time for a fill must be from 1 to 60000 ms"))
}
