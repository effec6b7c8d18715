//! Makes room for the file descriptors of many connections.
//!
//! A slow origin makes clients open more connections. With the usual soft limit of 1,024 those connections would use up
//! the descriptors that the node needs for its origin, its peers and its health checks.

use std::io;

use rustix::{
    io::fcntl_dupfd_cloexec,
    process::{Resource, Rlimit, getrlimit, setrlimit},
};

/// Enough descriptors for a full listener of each kind, origins and peers.
const DESCRIPTORS_WANTED: u64 = 65_536;

/// The lower limit to try if the system refuses, as macOS does above its own maximum.
const DESCRIPTORS_FALLBACK: u64 = 10_240;

/// The size to which the kernel's table of descriptors is grown at the start. It takes eight bytes for each.
const TABLE_LEN: u64 = 16_384;

/// Raises the soft limit on open files as far as is useful and allowed, and grows the table of descriptors.
pub(crate) fn make_room() {
    if let Err(error) = raise_limit(DESCRIPTORS_WANTED).or_else(|_| raise_limit(DESCRIPTORS_FALLBACK)) {
        tracing::warn!(%error, "the limit on open files can't be raised: raise it with ulimit -n or LimitNOFILE");
    }
    if let Err(error) = grow_table() {
        tracing::debug!(%error, "the table of descriptors will grow on demand");
    }
}

fn raise_limit(wanted: u64) -> io::Result<()> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.map_or(wanted, |maximum| maximum.min(wanted));
    if current.is_some_and(|current| current < wanted) {
        setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum })?;
    }
    Ok(())
}

/// Whenever Linux doubles the table, every thread that opens a socket waits for 10 ms or more. The table never shrinks,
/// so one high descriptor, closed at once, gets that over with.
fn grow_table() -> io::Result<()> {
    let len = getrlimit(Resource::Nofile).current.map_or(TABLE_LEN, |limit| limit.min(TABLE_LEN));
    let last = i32::try_from(len.saturating_sub(1)).map_err(io::Error::other)?;
    drop(fcntl_dupfd_cloexec(io::stderr(), last)?);
    Ok(())
}
