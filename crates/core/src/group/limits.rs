//! The limits that several parts of a group share.

use std::time::Duration;

/// The timeout of a get whose caller does not specify one.
pub const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// The maximum number of keys in one [`Group::get_many`](crate::Group::get_many).
pub const GET_MANY_MAX: usize = 1000;

/// The maximum total size of the values in one response, in bytes. Clients must request the remaining keys again.
/// Without this limit, a thousand large values could take gigabytes.
pub const GET_MANY_VALUES_LEN_MAX: usize = 64 << 20;

/// How many times a get is routed to the key's owner before it fails. The attempts take about half a second: enough for
/// connected nodes to agree on a view, and for an owner to reclaim a slot that it released (C5).
pub(super) const ROUTE_TRIES_MAX: u32 = 9;

/// Extra time to wait past a write's deadline. It lets a write that timed out before changing anything say so, instead
/// of leaving the caller unsure.
pub(super) const DEADLINE_GRACE: Duration = Duration::from_millis(100);
