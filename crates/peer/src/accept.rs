//! The accept loop that every listener of a node uses.
//!
//! [`listen`] opens a port. [`accept_until`] runs each connection in its own task, limits their number and backs off
//! when accepting fails. [`OpenConnections::drain`] then shuts them down. The loop knows no protocol: timeouts,
//! handshakes and the response to overload belong to the function that serves a connection.

use std::{
    collections::HashMap,
    io,
    net::SocketAddr,
    ops::RangeInclusive,
    pin::{Pin, pin},
    task::{Context, Poll},
    time::Duration,
};

use futures_util::FutureExt;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpSocket, TcpStream},
    sync::oneshot,
    task::{self, JoinSet},
    time::{Instant, sleep, timeout_at},
};

/// The range of the exponential backoff after an accept fails for lack of file descriptors or memory. The wait ends
/// early when a connection closes.
const ACCEPT_BACKOFF: RangeInclusive<Duration> = Duration::from_millis(5)..=Duration::from_secs(1);

/// How many connections may wait to be accepted. The system caps it, on Linux at `net.core.somaxconn`. A client that
/// finds the queue full tries again only after a second, and the usual 128 fill up within milliseconds.
const BACKLOG_LEN_MAX: u32 = 16_384;

/// Like [`TcpListener::bind`], but with room for thousands of clients that connect at once.
///
/// # Errors
///
/// Fails if the address cannot be bound.
///
/// # Panics
///
/// Panics outside a Tokio runtime.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // This lets a restarted node bind its port at once. On Windows it would allow two listeners on one port.
    socket.set_reuseaddr(!cfg!(windows))?;
    socket.bind(address)?;
    socket.listen(BACKLOG_LEN_MAX)
}

/// A source of connections, such as a TCP listener or a test double.
pub trait Accept {
    /// The stream type of an accepted connection.
    type Io: AsyncRead + AsyncWrite + Unpin + Send + 'static;

    /// Accepts the next connection. Must be cancel safe.
    ///
    /// Do not wait for a handshake here, such as that of TLS: one slow client would block all others.
    ///
    /// # Errors
    ///
    /// `ConnectionAborted` or `ConnectionReset` means that only this connection failed. Any other kind means that the
    /// next attempt is likely to fail too.
    fn accept(&mut self) -> impl Future<Output = io::Result<Self::Io>> + Send;
}

impl Accept for TcpListener {
    type Io = TcpStream;

    async fn accept(&mut self) -> io::Result<Self::Io> {
        Accept::accept(&mut &*self).await
    }
}

impl Accept for &TcpListener {
    type Io = TcpStream;

    async fn accept(&mut self) -> io::Result<Self::Io> {
        let (stream, _) = TcpListener::accept(self).await?;
        // Responses are written in one piece, so Nagle's algorithm would only add delay. This call fails only if the
        // client has already disconnected.
        let _ = stream.set_nodelay(true);
        Ok(stream)
    }
}

/// Spawns `serve` for each connection until `shutdown` completes, then closes the listener. Returns the connections
/// that are still open, and the output of `shutdown`.
///
/// While `connections_max` connections are open, new ones wait in the kernel's accept queue. A panic in a connection's
/// task closes only that connection. Dropping the future aborts all connections.
///
/// # Examples
///
/// ```no_run
/// # async fn run(listener: tokio::net::TcpListener, shutdown: impl Future<Output = ()>) {
/// use larder_peer::accept::accept_until;
///
/// let (connections, ()) = accept_until(listener, 100, shutdown, |accepted| async move {
///     let (mut reader, mut writer) = accepted.io.into_split();
///     tokio::select! {
///         echoed = tokio::io::copy(&mut reader, &mut writer) => println!("{echoed:?}"),
///         () = accepted.draining => {}
///     }
/// })
/// .await;
/// connections.drain().await;
/// # }
/// ```
pub async fn accept_until<A: Accept, T, F>(
    mut listener: A,
    connections_max: usize,
    shutdown: impl Future<Output = T>,
    mut serve: impl FnMut(AcceptedConnection<A::Io>) -> F,
) -> (OpenConnections, T)
where
    F: Future<Output = ()> + Send + 'static,
{
    let mut open = OpenConnections { tasks: JoinSet::new(), drain_senders: HashMap::new() };
    let mut shutdown = pin!(shutdown);
    loop {
        let already_open = open.tasks.len();
        tokio::select! {
            biased;
            output = &mut shutdown => return (open, output),
            Some(()) = open.join_next() => {}
            io = next_connection(&mut listener), if already_open < connections_max => {
                let (sender, receiver) = oneshot::channel();
                let accepted = AcceptedConnection { io, already_open, draining: DrainSignal(receiver) };
                // Boxed, so that tokio's task code is compiled once for all protocols.
                let task = open.tasks.spawn(serve(accepted).boxed());
                open.drain_senders.insert(task.id(), sender);
            }
        }
    }
}

/// A new connection, as [`accept_until`] passes it to the protocol.
#[derive(Debug)]
#[non_exhaustive]
pub struct AcceptedConnection<Io> {
    /// The stream to the client.
    pub io: Io,
    /// How many other connections are open. A protocol can use this to reject clients before the hard limit is reached.
    pub already_open: usize,
    /// Completes when the connection should finish its requests and close.
    pub draining: DrainSignal,
}

/// A future that completes when the listener starts to drain.
///
/// Each connection has its own channel, so polling the signal on every request takes no shared lock.
#[derive(Debug)]
pub struct DrainSignal(oneshot::Receiver<!>);

impl Future for DrainSignal {
    type Output = ();

    #[inline]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        Pin::new(&mut self.0).poll(context).map(|_closed| ())
    }
}

/// The connections that remain after a listener has closed.
#[derive(Debug)]
#[must_use = "dropping the connections aborts them"]
pub struct OpenConnections {
    tasks: JoinSet<()>,
    /// Dropping a sender completes the [`DrainSignal`] of its connection.
    drain_senders: HashMap<task::Id, oneshot::Sender<!>>,
}

impl OpenConnections {
    /// Signals every connection to finish, and waits until all have closed. The protocol or the caller must limit how
    /// long that takes.
    pub async fn drain(mut self) {
        self.drain_senders.clear();
        while self.join_next().await.is_some() {}
    }

    /// Like [`drain`](Self::drain), but aborts the connections that are still open at `deadline`. Returns their number.
    pub async fn drain_until(mut self, deadline: Instant) -> usize {
        self.drain_senders.clear();
        while let Ok(Some(())) = timeout_at(deadline, self.join_next()).await {}
        let aborted = self.tasks.len();
        self.tasks.shutdown().await;
        aborted
    }

    /// Waits for a connection to close. Returns `None` if none is open.
    async fn join_next(&mut self) -> Option<()> {
        let id = match self.tasks.join_next_with_id().await? {
            Ok((id, ())) => id,
            Err(panicked) => {
                tracing::error!("a request's handler panicked; its connection is closed");
                panicked.id()
            }
        };
        self.drain_senders.remove(&id);
        Some(())
    }
}

/// Accepts the next connection, retrying indefinitely on errors.
async fn next_connection<A: Accept>(listener: &mut A) -> A::Io {
    let mut backoff = *ACCEPT_BACKOFF.start();
    loop {
        match listener.accept().await {
            Ok(io) => return io,
            Err(error) if matches!(error.kind(), io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset) => {
            }
            Err(error) => {
                tracing::warn!(%error, "could not accept a connection: if files are short, raise ulimit -n or LimitNOFILE");
                sleep(backoff).await;
                backoff = (backoff * 2).min(*ACCEPT_BACKOFF.end());
            }
        }
    }
}
