//! Connections to the upstream that can still be read after a write has failed.
//!
//! An application may refuse a large upload with 401 or 413, and close the connection without reading the rest. hyper
//! would report the next write's failure instead of that response. These connections therefore ignore that failure. If
//! the application sent no response, the next read fails anyway.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use futures_util::{TryFutureExt, future::MapOk};
use http::Uri;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_util::client::legacy::connect::{Connected, Connection};
use tower_service::Service;

/// Wraps a connector, and each of its connections.
#[derive(Clone)]
pub(super) struct KeepsReading<T>(pub(super) T);

impl<C: Service<Uri>> Service<Uri> for KeepsReading<C> {
    type Response = KeepsReading<C::Response>;
    type Error = C::Error;
    type Future = MapOk<C::Future, fn(C::Response) -> Self::Response>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), C::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        self.0.call(uri).map_ok(KeepsReading)
    }
}

impl<Io: Connection> Connection for KeepsReading<Io> {
    fn connected(&self) -> Connected {
        self.0.connected()
    }
}

impl<Io: Read + Unpin> Read for KeepsReading<Io> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, read: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, read)
    }
}

impl<Io: Write + Unpin> Write for KeepsReading<Io> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes).map(|written| if_closed(written, bytes.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx).map(|flushed| if_closed(flushed, ()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

/// Returns `success` in the place of an error that says that the other side has closed.
fn if_closed<T>(result: io::Result<T>, success: T) -> io::Result<T> {
    match result {
        Err(error) if matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset) => Ok(success),
        result => result,
    }
}
