//! Cancels abandoned queries. Like libpq, we wait for the server to close the cancel connection, because PgBouncer can
//! crash if the client closes it first.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use tokio_postgres::{Client, Config, config::Host, tls::MakeTlsConnect};

use super::tls::PostgresTls;

/// Sends a cancel request for `client` to `address`. If this fails, the query runs to completion.
pub(super) async fn cancel(client: &Client, address: &Config, mut tls: PostgresTls) -> io::Result<()> {
    let token = client.cancel_token();
    let (port, name) = match (address.get_ports(), address.get_hosts()) {
        ([port], [Host::Tcp(name)]) => (*port, name.as_str()),
        // Unix sockets are unlikely to lead to a pooler, so use the default implementation.
        _ => return token.cancel_query(tls).await.map_err(io::Error::other),
    };
    let stream = match address.get_hostaddrs() {
        [ip, ..] => TcpStream::connect((*ip, port)).await?,
        [] => TcpStream::connect((name, port)).await?,
    };
    let tls = MakeTlsConnect::<LingeringStream<TcpStream>>::make_tls_connect(&mut tls, name)?;
    token.cancel_query_raw(LingeringStream(stream), tls).await.map_err(io::Error::other)
}

/// A stream whose shutdown waits for the other side to close first.
struct LingeringStream<S>(S);

impl<S: AsyncRead + Unpin> AsyncRead for LingeringStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for LingeringStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut rest = [0; 64];
        loop {
            let mut buffer = ReadBuf::new(&mut rest);
            // Treat a read error as a close.
            if ready!(Pin::new(&mut self.0).poll_read(cx, &mut buffer)).is_err() || buffer.filled().is_empty() {
                return Pin::new(&mut self.0).poll_shutdown(cx);
            }
        }
    }
}
