//! [`StreamSocket`]: a socket that can gather data without waking a thread.
//!
//! The kernel wakes the runtime for each packet on a registered socket, even if no task is reading. With a packet for each
//! commit, that would cost more than all the decoding.

use std::{
    io,
    os::{fd::OwnedFd, unix::net},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpStream, UnixStream},
};
use tokio_postgres::{Config, config::Host};

const DEFAULT_PORT: u16 = 5432;

/// A clone is a handle to the same socket.
#[derive(Clone)]
pub(super) struct StreamSocket(Arc<Mutex<SocketState>>);

/// The types for Unix sockets only read and write, so they serve for TCP too. Both fields are empty after an error.
struct SocketState {
    registered: Option<UnixStream>,
    parked: Option<net::UnixStream>,
}

impl StreamSocket {
    pub(super) async fn connect(address: &Config) -> io::Result<Self> {
        let port = address.get_ports().first().copied().unwrap_or(DEFAULT_PORT);
        let stream = match (address.get_hostaddrs(), address.get_hosts()) {
            ([ip, ..], _) => TcpStream::connect((*ip, port)).await?,
            ([], [Host::Tcp(name), ..]) => TcpStream::connect((name.as_str(), port)).await?,
            ([], [Host::Unix(folder), ..]) => {
                return Ok(Self::new(UnixStream::connect(folder.join(format!(".s.PGSQL.{port}"))).await?.into_std()?));
            }
            ([], []) => return Err(io::Error::other("the URL names no host")),
        };
        stream.set_nodelay(true)?;
        Ok(Self::new(stream.into_std()?))
    }

    fn new(socket: impl Into<OwnedFd>) -> Self {
        Self(Arc::new(Mutex::new(SocketState { registered: None, parked: Some(socket.into().into()) })))
    }

    /// Leaves the runtime until the next read or write. None may be waiting now.
    pub(super) fn park(&self) -> io::Result<()> {
        let mut state = self.0.lock();
        if let Some(registered) = state.registered.take() {
            state.parked = Some(registered.into_std()?);
        }
        Ok(())
    }

    fn poll<T>(&self, work: impl FnOnce(Pin<&mut UnixStream>) -> Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        let mut state = self.0.lock();
        if let Some(parked) = state.parked.take() {
            state.registered = Some(UnixStream::from_std(parked)?);
        }
        work(Pin::new(state.registered.as_mut().ok_or(io::ErrorKind::NotConnected)?))
    }
}

impl AsyncRead for StreamSocket {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.poll(|socket| socket.poll_read(context, buffer))
    }
}

impl AsyncWrite for StreamSocket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll(|socket| socket.poll_write(context, data))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(|socket| socket.poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(|socket| socket.poll_shutdown(context))
    }
}
