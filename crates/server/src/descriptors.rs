//! Makes room for the file descriptors of many connections.
//!
//! A slow origin makes clients open more connections. With the usual soft limit of 1,024 those connections would use up
//! the descriptors that the node needs for its origin, its peers and its health checks. So the limit is
//! raised, and a [`ClientListener`] leaves the last descriptors alone.

use std::{
    io::{self, Read, Write},
    os::fd::AsRawFd,
};

use larder::peer::accept::Accept;
use larder_core::LogLimit;
use rustix::{
    io::fcntl_dupfd_cloexec,
    process::{Resource, Rlimit, getrlimit, setrlimit},
};
use tokio::net::{TcpListener, TcpStream};

/// Enough descriptors for a full listener of each kind, origins and peers.
const DESCRIPTORS_WANTED: u64 = 65_536;

/// The lower limit to try if the system refuses, as macOS does above its own maximum.
const DESCRIPTORS_FALLBACK: u64 = 10_240;

/// The size to which the kernel's table of descriptors is grown at the start. It takes eight bytes for each.
const TABLE_LEN: u64 = 16_384;

/// Clients leave one descriptor in this many to peers, origins, files and the admin port.
const DESCRIPTORS_PER_RESERVED: u64 = 4;

/// The most of a refused client's request that is read. Closing a socket with unread bytes would reset it.
const REFUSED_REQUEST_LEN_MAX: usize = 4_096;

const HTTP_REFUSAL: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\nretry-after: 1\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";

const REDIS_REFUSAL: &[u8] = b"-ERR max number of clients reached\r\n";

/// A listener that refuses clients at once while only the reserved descriptors are left.
pub(crate) struct ClientListener {
    listener: TcpListener,
    refusal: &'static [u8],
    /// A new socket gets the lowest free number, so one from here on shows that all others are in use.
    first_reserved: u64,
    log_limit: LogLimit,
}

impl ClientListener {
    pub(crate) fn http(listener: TcpListener) -> Self {
        Self::new(listener, HTTP_REFUSAL)
    }

    pub(crate) fn redis(listener: TcpListener) -> Self {
        Self::new(listener, REDIS_REFUSAL)
    }

    fn new(listener: TcpListener, refusal: &'static [u8]) -> Self {
        let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        Self {
            listener,
            refusal,
            first_reserved: limit - limit / DESCRIPTORS_PER_RESERVED,
            log_limit: LogLimit::default(),
        }
    }

    /// Never waits, so that refused clients hold no descriptors. A client that uses TLS sees a failed handshake.
    fn refuse(&self, client: TcpStream) -> io::Result<()> {
        if let Some(skipped) = self.log_limit.admit(()) {
            tracing::warn!(skipped, "refusing clients for lack of file descriptors: raise ulimit -n or LimitNOFILE");
        }
        let mut client = client.into_std()?;
        client.write_all(self.refusal)?;
        client.read(&mut [0; REFUSED_REQUEST_LEN_MAX]).map(drop)
    }
}

impl Accept for ClientListener {
    type Io = TcpStream;

    async fn accept(&mut self) -> io::Result<TcpStream> {
        loop {
            let client = Accept::accept(&mut self.listener).await?;
            if u64::from(client.as_raw_fd().unsigned_abs()) < self.first_reserved {
                return Ok(client);
            }
            if let Err(error) = self.refuse(client) {
                tracing::trace!(%error, "a refused client has left, or has sent nothing yet");
            }
        }
    }
}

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
