//! [`Socket`]: a TCP connection with or without TLS.

use std::{
    fmt, io,
    pin::Pin,
    task::{Context, Poll},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};

/// A connection that [`Security`](super::Security) has accepted or opened.
pub struct Socket(SocketKind);

enum SocketKind {
    Plain(TcpStream),
    #[cfg(feature = "tls")]
    Tls(Box<tokio_rustls::TlsStream<tokio::io::BufReader<TcpStream>>>),
}

impl Socket {
    pub(super) fn plain(stream: TcpStream) -> Self {
        Self(SocketKind::Plain(stream))
    }

    #[cfg(feature = "tls")]
    pub(super) fn tls(stream: impl Into<tokio_rustls::TlsStream<tokio::io::BufReader<TcpStream>>>) -> Self {
        Self(SocketKind::Tls(Box::new(stream.into())))
    }

    /// Returns whether the TLS handshake has agreed on HTTP/2 (ALPN, RFC 7301).
    #[must_use]
    pub fn is_http2(&self) -> bool {
        match &self.0 {
            SocketKind::Plain(_) => false,
            #[cfg(feature = "tls")]
            SocketKind::Tls(stream) => stream.get_ref().1.alpn_protocol() == Some(b"h2"),
        }
    }
}

impl fmt::Debug for Socket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Socket").field("is_plain", &matches!(self.0, SocketKind::Plain(_))).finish_non_exhaustive()
    }
}

/// Calls a method of `AsyncRead` or `AsyncWrite` on the stream inside.
macro_rules! forward {
    ($socket:ident.$method:ident($($argument:expr),*)) => {
        match &mut $socket.get_mut().0 {
            SocketKind::Plain(stream) => Pin::new(stream).$method($($argument),*),
            #[cfg(feature = "tls")]
            SocketKind::Tls(stream) => Pin::new(stream).$method($($argument),*),
        }
    };
}

impl AsyncRead for Socket {
    #[inline]
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, read: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        forward!(self.poll_read(cx, read))
    }
}

impl AsyncWrite for Socket {
    #[inline]
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        forward!(self.poll_write(cx, bytes))
    }

    #[inline]
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        forward!(self.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    #[inline]
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        forward!(self.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        forward!(self.poll_shutdown(cx))
    }
}
