//! Connections to the upstream, over TCP or a Unix socket, that can still be read after a write has failed.
//!
//! An application may refuse a large upload with 401 or 413, and close the connection without reading the rest. hyper
//! would report the next write's failure instead of that response. These connections therefore ignore that failure. If
//! the application sent no response, the next read fails anyway.

use std::{
    io,
    path::PathBuf,
    pin::Pin,
    task::{Context, Poll},
};

use futures_util::future::BoxFuture;
use http::Uri;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_util::{
    client::legacy::connect::{Connected, Connection},
    rt::TokioIo,
};
use larder_net::client::HttpsOrPlain;
use tokio::net::UnixStream;
use tower_service::Service;

use super::bodies::BoxedError;

#[derive(Clone)]
pub(super) enum UpstreamConnector {
    Tcp(HttpsOrPlain),
    Unix(PathBuf),
}

impl Service<Uri> for UpstreamConnector {
    type Response = KeepsReading;
    type Error = BoxedError;
    type Future = BoxFuture<'static, Result<KeepsReading, BoxedError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxedError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move {
            Ok(match connector {
                Self::Tcp(mut tcp) => KeepsReading(Box::new(tcp.call(uri).await?)),
                Self::Unix(path) => KeepsReading(Box::new(TokioIo::new(UnixStream::connect(path).await?))),
            })
        })
    }
}

trait UpstreamSocket: Read + Write + Connection + Send + Unpin {}

impl<T: Read + Write + Connection + Send + Unpin> UpstreamSocket for T {}

pub(super) struct KeepsReading(Box<dyn UpstreamSocket>);

impl Connection for KeepsReading {
    fn connected(&self) -> Connected {
        self.0.connected()
    }
}

impl Read for KeepsReading {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, read: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, read)
    }
}

impl Write for KeepsReading {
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
