//! [`Security`] authenticates the nodes and clients that call a node, and checks their permissions.
//!
//! A node authenticates with a certificate, and a client with a bearer token. Every listener passes its connections
//! through [`Security::accept`] and its requests through [`Security::authenticate`], and every call to a peer connects
//! through the same `Security`. docs/reference/security.md has the rules from the operator's side.
//!
//! TLS and tokens need the feature `tls`. Without it there is only the default, which admits every caller.

use std::{fmt, io, sync::Arc};

use http::HeaderMap;
use larder_core::{Error, Membership};
use tokio::net::TcpStream;

mod caller;
#[cfg_attr(feature = "tls", path = "guard/mod.rs")]
#[cfg_attr(not(feature = "tls"), path = "no_guard.rs")]
pub(crate) mod guard;
mod socket;

pub use caller::{Caller, Permission, RemoteEnd};
use guard::Guard;
#[cfg(feature = "tls")]
pub use guard::{
    CertificateFiles, NODE_NAMES_MAX, SecuritySettings, TOKENS_MAX, Token, is_group_pattern, is_node_name,
};
pub use socket::Socket;

/// The `Larder-Error` of the response to plain HTTP on a port that uses TLS.
pub(crate) const NEEDS_TLS: &str = "needs-tls";

/// The certificates and tokens of one node. Cheap to clone. The default has neither and permits everything.
///
/// ```
/// use larder_peer::security::{Permission, RemoteEnd, Security};
///
/// # tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
/// let caller = Security::default().authenticate(&RemoteEnd::default(), &http::HeaderMap::new()).await?;
/// caller.require_in(Permission::Write, b"users")
/// # }).unwrap();
/// ```
#[derive(Clone, Default)]
pub struct Security(Option<Arc<Guard>>);

/// The protocols and callers that a listener serves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Port {
    /// gRPC, for nodes and clients.
    Grpc,
    /// HTTP/1.1 and HTTP/2 for clients. It requests no certificate, for which a browser would prompt its user.
    Http,
    /// The same, for clients and for nodes that use the HTTP transport.
    HttpWithNodes,
    /// Redis's protocol, for clients. It requests no certificate, and negotiates no protocol.
    Redis,
}

/// The protocol of a call to a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum HttpVersion {
    One,
    Two,
}

/// Whether this node and a peer trust each other's certificates.
#[cfg_attr(not(feature = "tls"), expect(dead_code, reason = "there are no certificates"))]
pub(crate) enum Trust {
    Mutual,
    /// One side refuses, for this reason.
    Lacking(String),
    Unknown,
}

/// A snapshot of a node's security metrics.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct SecurityStats {
    /// Seconds until the node's certificate, its chain or its CA expires. Negative afterwards.
    pub expiry_seconds: Option<i64>,
    /// Refused connections and requests, by reason.
    pub failures: Vec<(&'static str, u64)>,
    /// Connections and requests that were accepted only because the node is changing over, by kind.
    pub insecure: Vec<(&'static str, u64)>,
    /// Requests by the name of their token.
    pub tokens: Vec<(Arc<str>, u64)>,
}

impl Security {
    /// Returns whether the node has a certificate.
    #[must_use]
    pub fn has_tls(&self) -> bool {
        self.0.as_ref().is_some_and(|guard| guard.has_tls())
    }

    /// Returns whether the node's certificate is valid for `host`, as a client would check it.
    #[must_use]
    pub fn has_certificate_for(&self, host: &str) -> bool {
        self.0.as_ref().is_some_and(|guard| guard.has_certificate_for(host))
    }

    /// Returns whether the node has a token. Once it has one, it keeps at least one until it stops.
    #[must_use]
    pub fn has_tokens(&self) -> bool {
        self.0.as_ref().is_some_and(|guard| guard.has_tokens())
    }

    /// Sets the source of the members, whose hosts identify nodes' certificates. Only the first call has an effect.
    pub fn follow(&self, members: &Arc<dyn Membership>) {
        if let Some(guard) = &self.0 {
            guard.follow(members);
        }
    }

    /// Returns whether the node's calls use TLS and never fall back to plain connections.
    pub(crate) fn insists_on_tls(&self) -> bool {
        self.0.as_ref().is_some_and(|guard| guard.insists_on_tls())
    }

    /// Performs the TLS handshake of a new connection, if there is one. Returns `None` if the connection is refused,
    /// which is counted and logged.
    pub async fn accept(&self, stream: TcpStream, port: Port) -> Option<(Socket, RemoteEnd)> {
        let remote = stream.peer_addr().map(RemoteEnd::at).unwrap_or_default();
        match &self.0 {
            // Boxed, so that the handshake's state does not stay in the connection's task.
            Some(guard) => Box::pin(guard.accept(stream, remote, port)).await,
            None => Some((Socket::plain(stream), remote)),
        }
    }

    /// Connects to the node at `address`, a `host:port`. An unacceptable certificate is `PermissionDenied`.
    pub(crate) async fn connect(&self, address: &str, version: HttpVersion) -> io::Result<Socket> {
        self.secure(connect_tcp(address).await?, address, version).await
    }

    /// Like [`connect`](Self::connect), on a `stream` that is already connected to `address`.
    pub(crate) async fn secure(&self, stream: TcpStream, address: &str, version: HttpVersion) -> io::Result<Socket> {
        match &self.0 {
            Some(guard) => Box::pin(guard.secure(stream, address, version)).await,
            None => Ok(Socket::plain(stream)),
        }
    }

    /// Makes a connection to `address` only to learn whether its handshake succeeds on both sides. The caller must
    /// limit the time.
    pub(crate) async fn probe(&self, address: &str) -> Trust {
        match &self.0 {
            Some(guard) => Box::pin(guard.probe(address)).await,
            None => Trust::Unknown,
        }
    }

    /// Identifies a client by the request's `Authorization` header.
    ///
    /// # Errors
    ///
    /// [`Unauthenticated`](larder_core::ErrorKind::Unauthenticated) if a token is required and missing, or unknown.
    /// The error for an unknown token is delayed, to slow down guessing.
    #[inline]
    pub async fn authenticate(&self, remote: &RemoteEnd, headers: &HeaderMap) -> Result<Caller, Error> {
        let Some(guard) = &self.0 else { return Ok(Caller::unrestricted()) };
        match guard.authenticate(remote, headers) {
            Ok(holder) => Ok(Caller(holder)),
            Err((error, delay)) => {
                // Boxed to keep the future of every request small.
                Box::pin(tokio::time::sleep(delay)).await;
                Err(error)
            }
        }
    }

    /// Returns whether `/metrics` needs no token.
    #[must_use]
    pub fn has_open_metrics(&self) -> bool {
        self.0.as_ref().is_none_or(|guard| guard.has_open_metrics())
    }

    /// Returns whether the other end has shown a node's certificate.
    #[must_use]
    pub fn is_node(&self, remote: &RemoteEnd) -> bool {
        self.0.as_ref().is_some_and(|guard| guard.is_node(remote))
    }

    /// Checks that the other end may do what only nodes may do. Waits briefly for a node that has just joined.
    ///
    /// # Errors
    ///
    /// [`Unauthenticated`](larder_core::ErrorKind::Unauthenticated) without a certificate, and
    /// [`Forbidden`](larder_core::ErrorKind::Forbidden) if the certificate is not a node's.
    pub async fn require_node(&self, remote: &RemoteEnd) -> Result<(), Error> {
        match &self.0 {
            Some(guard) => guard.require_node(remote).await,
            None => Ok(()),
        }
    }

    /// Returns whether peers accept this node only once their member lists contain `address`, which is the case if
    /// its certificate identifies it by that host.
    pub(crate) fn is_known_by_host(&self, address: &str) -> bool {
        self.0.as_ref().is_some_and(|guard| guard.is_known_by_host(address))
    }

    /// Checks that other nodes would accept this node's certificate, given its `address` as a member. Later files must
    /// pass the same check.
    ///
    /// # Errors
    ///
    /// [`Invalid`](larder_core::ErrorKind::Invalid), with the reason. While changing over, that is only logged.
    pub fn check_own_certificate(&self, address: &str) -> Result<(), Error> {
        self.0.as_ref().map_or(Ok(()), |guard| guard.check_own_certificate(address))
    }

    /// Returns the current metrics.
    #[must_use]
    pub fn stats(&self) -> SecurityStats {
        self.0.as_ref().map(|guard| guard.stats()).unwrap_or_default()
    }
}

impl fmt::Debug for Security {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Security").field("has_tls", &self.has_tls()).finish_non_exhaustive()
    }
}

pub(crate) async fn connect_tcp(address: &str) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Returns the host of a member's address, which is a `host:port` or a URL.
#[cfg(any(feature = "tls", test))]
pub(crate) fn host_of(address: &str) -> &str {
    let rest = address.split_once("://").map_or(address, |(_, rest)| rest);
    let host = match rest.strip_prefix('[') {
        Some(ipv6) => ipv6.split([']', '%']).next(),
        None => rest.split([':', '/']).next(),
    };
    host.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_is_found_in_every_form_of_address() {
        for (address, host) in [
            ("web1:5274", "web1"),
            ("127.0.0.1:1", "127.0.0.1"),
            ("[::1]:5274", "::1"),
            ("[fe80::1%2]:5274", "fe80::1"),
            ("https://web1", "web1"),
            ("http://[::1]:80/base", "::1"),
            ("", ""),
        ] {
            assert_eq!(host_of(address), host);
        }
    }
}
