//! A minimal rustls connector for `tokio_postgres`.

mod channel_binding;

use std::{
    io,
    path::Path,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use futures_util::future::BoxFuture;
use larder_net::tls::{PemFile, TlsError, accept_any_name, client_config};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::tls::{ChannelBinding, MakeTlsConnect, TlsConnect, TlsStream};
use tokio_rustls::{TlsConnector, client::TlsStream as Encrypted};

use super::url::PostgresTlsOptions;
use crate::{ConfigError, tls};

/// The ALPN protocol that PostgreSQL requires for direct TLS connections.
const ALPN_PROTOCOL: &[u8] = b"postgresql";

/// Creates TLS connections to PostgreSQL.
#[derive(Clone)]
pub(super) struct PostgresTls {
    connector: TlsConnector,
    /// Whether to use channel binding. Opt-in, because it fails behind a proxy that terminates TLS.
    uses_channel_binding: bool,
}

impl PostgresTls {
    /// Creates a connector. `ca_file` overrides the URL's `sslrootcert`.
    pub(super) fn new(security: &PostgresTlsOptions, ca_file: Option<&Path>) -> Result<Self, ConfigError> {
        let config_error = |error: TlsError| match (error.file, ca_file) {
            (Some(PemFile::Ca), None) => {
                ConfigError::new("url", format!("has an sslrootcert that can't be used: {error}"))
            }
            _ => tls::config_error(&error),
        };
        let roots = security.mode.roots(ca_file.or(security.ca_file.as_deref()));
        let mut config = client_config(roots, None).map_err(config_error)?;
        if !security.checks_name {
            accept_any_name(&mut config, roots).map_err(config_error)?;
        }
        if security.is_direct {
            config.alpn_protocols = vec![ALPN_PROTOCOL.to_vec()];
        }
        Ok(Self { connector: Arc::new(config).into(), uses_channel_binding: security.uses_channel_binding })
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> MakeTlsConnect<S> for PostgresTls {
    type Stream = PostgresTlsStream<Box<Encrypted<S>>>;
    type TlsConnect = HostTlsConnector;
    type Error = io::Error;

    fn make_tls_connect(&mut self, host: &str) -> io::Result<HostTlsConnector> {
        Ok(HostTlsConnector { tls: self.clone(), host: host.to_owned() })
    }
}

/// Performs the TLS handshake with one host. An invalid host name is an error only if TLS is actually used.
pub(super) struct HostTlsConnector {
    tls: PostgresTls,
    host: String,
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> TlsConnect<S> for HostTlsConnector {
    type Stream = PostgresTlsStream<Box<Encrypted<S>>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Stream>>;

    fn connect(self, stream: S) -> Self::Future {
        Box::pin(async move {
            let host = ServerName::try_from(self.host).map_err(io::Error::other)?;
            let stream = Box::new(self.tls.connector.connect(host, stream).await?);
            let certificate =
                stream.get_ref().1.peer_certificates().and_then(<[_]>::first).filter(|_| self.tls.uses_channel_binding);
            let binding = certificate.and_then(|certificate| channel_binding::certificate_hash(certificate));
            Ok(PostgresTlsStream { stream, binding })
        })
    }
}

/// An established stream with its channel binding data.
pub(super) struct PostgresTlsStream<S> {
    pub(super) stream: S,
    /// The hash of the server's certificate, if channel binding is used.
    pub(super) binding: Option<Vec<u8>>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> TlsStream for PostgresTlsStream<S> {
    fn channel_binding(&self) -> ChannelBinding {
        self.binding.clone().map_or_else(ChannelBinding::none, ChannelBinding::tls_server_end_point)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for PostgresTlsStream<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for PostgresTlsStream<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}
