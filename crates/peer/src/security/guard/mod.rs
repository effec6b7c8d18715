//! [`Guard`] applies a node's certificates and tokens to its connections and requests.
//!
//! `certificates` loads and watches the files, `expiry` warns of their end, and `names` tells a node's certificate from
//! others. `handshakes` keeps the cryptography of new connections off the workers. `tokens` identifies clients, and
//! `refusals` counts, logs and slows down failed attempts.

use std::{
    io,
    sync::{Arc, OnceLock, Weak, atomic::Ordering},
    time::Duration,
};

use arc_swap::ArcSwap;
use http::HeaderMap;
use larder_core::{Error, ErrorKind, Members, Membership, stats::Counter};
use parking_lot::Mutex;
use tokio::{
    io::AsyncReadExt,
    net::TcpStream,
    sync::watch,
    time::{Instant, timeout},
};

use super::{HttpVersion, Port, RemoteEnd, Security, SecurityStats, Socket, Trust, connect_tcp, host_of};

mod certificates;
pub(crate) mod expiry;
mod handshakes;
mod names;
mod refusals;
mod tokens;
mod validity;

pub use certificates::CertificateFiles;
use certificates::Certificates;
use handshakes::{Greeting, HandshakeThreads};
use names::NodeNames;
pub use names::{NODE_NAMES_MAX, is_node_name};
use refusals::{RefusalLog, RefusalReason};
pub(super) use tokens::TokenHolder;
use tokens::TokenTable;
pub use tokens::{TOKENS_MAX, Token, is_group_pattern};

/// How long a caller's certificate may wait for its host to appear in the member list. Gossip needs a round or two of
/// 250 ms, and the caller gives up after a second.
const MEMBER_WAIT: Duration = Duration::from_millis(600);

/// How long a call of the HTTP transport tries TLS while the cluster is changing over: a third of its time to connect.
/// A server without TLS usually closes the connection at once, but an HTTP/1.1 server may wait for more input.
const TLS_ATTEMPT_TIME_MAX: Duration = Duration::from_millis(500);

/// The settings of a [`Security`].
///
/// ```
/// use larder_peer::security::{Permission, Security, SecuritySettings, Token};
///
/// let mut settings = SecuritySettings::default();
/// settings.tokens.push(Token::new("web", "a long random secret").may([Permission::Read]));
/// let security = Security::new(settings)?;
/// # Ok::<(), larder_core::Error>(())
/// ```
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct SecuritySettings {
    /// The node's certificate, key and authority. Without them, connections are plain.
    pub files: Option<CertificateFiles>,
    /// The names that make a certificate a node's, such as `*.larder.svc` or `spiffe://example.org/larder`. If empty,
    /// it must bear a member's host.
    pub node_names: Vec<String>,
    /// The clients' tokens. If empty, clients need none.
    pub tokens: Vec<Token>,
    /// Whether `/metrics` needs no token.
    pub has_open_metrics: bool,
    /// Together with `files`: accepts plain connections and requests without a token too, and falls back to plain
    /// calls. This is for the time in which a running cluster changes over.
    pub is_insecure: bool,
    /// Whether the node has no peers. With tokens but no certificate, it then refuses all calls between nodes, which
    /// would otherwise bypass the tokens.
    pub is_standalone: bool,
}

impl Security {
    /// Reads the certificate files and checks the settings. Run [`watch_files`](Self::watch_files) afterwards.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if a file is unusable, the certificate has expired, or a name or token is malformed.
    pub fn new(settings: SecuritySettings) -> Result<Self, Error> {
        let SecuritySettings { files, node_names, tokens, has_open_metrics, is_insecure, is_standalone } = settings;
        let (names, refusals) = (Arc::new(NodeNames::new(node_names)?), Arc::<RefusalLog>::default());
        let tokens = TokenTable::new(tokens, has_open_metrics, &refusals, None)?;
        let certificates = files.map(|files| Certificates::load(files, names.clone()).map(Arc::new)).transpose()?;
        Ok(Self(Some(Arc::new(Guard {
            is_changing_over: is_insecure && certificates.is_some(),
            is_standalone,
            certificates,
            names,
            members: OnceLock::new(),
            tokens: ArcSwap::from_pointee(tokens),
            refreshed_at: Mutex::default(),
            threads: Default::default(),
            refusals,
            insecure: InsecureCounts::default(),
        }))))
    }

    /// Replaces the tokens, and whether `/metrics` needs one. Requests that have begun keep their permissions.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if a token is malformed, or this value was not made by [`new`](Self::new). Also if it
    /// has tokens and `tokens` is empty, which would admit every client.
    pub fn replace_tokens(&self, tokens: Vec<Token>, has_open_metrics: bool) -> Result<(), Error> {
        let guard = self.0.as_ref().ok_or_else(|| invalid("the node was started without tokens: restart it"))?;
        let old = guard.tokens.load();
        if tokens.is_empty() && !old.is_empty() {
            return Err(invalid("without tokens everybody may do everything: restart the node if you intend that"));
        }
        guard.tokens.store(Arc::new(TokenTable::new(tokens, has_open_metrics, &guard.refusals, Some(&old))?));
        Ok(())
    }

    /// Reads the certificate files now, and uses them for new connections. Blocks on file I/O.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the files are unusable. The node then keeps the previous ones.
    pub fn reload_files(&self) -> Result<(), Error> {
        self.certificates().map_or(Ok(()), |certificates| certificates.reload())
    }

    /// Reloads the certificate files whenever they change, and warns before the certificate expires.
    pub async fn watch_files(self) -> ! {
        match self.certificates() {
            Some(certificates) => certificates.clone().watch().await,
            None => std::future::pending().await,
        }
    }

    fn certificates(&self) -> Option<&Arc<Certificates>> {
        self.0.as_ref()?.certificates.as_ref()
    }
}

pub(super) struct Guard {
    certificates: Option<Arc<Certificates>>,
    names: Arc<NodeNames>,
    /// The membership is weak, because it ends with the node and this value may not.
    members: OnceLock<(watch::Receiver<Members>, Weak<dyn Membership>)>,
    /// When an unknown host last made the node refresh its member list.
    refreshed_at: Mutex<Option<Instant>>,
    tokens: ArcSwap<TokenTable>,
    is_changing_over: bool,
    is_standalone: bool,
    /// One set for the ports that nodes call, so that a crowd of clients does not make peers time out.
    threads: [HandshakeThreads; 2],
    refusals: Arc<RefusalLog>,
    insecure: InsecureCounts,
}

/// Counts what will fail once the cluster has changed over.
#[derive(Default)]
struct InsecureCounts {
    plain_connections: Counter,
    plain_calls: Counter,
    unproven_nodes: Counter,
    requests_without_token: Counter,
}

impl Guard {
    pub(super) fn has_tls(&self) -> bool {
        self.certificates.is_some()
    }

    pub(super) fn insists_on_tls(&self) -> bool {
        self.has_tls() && !self.is_changing_over
    }

    pub(super) fn has_certificate_for(&self, host: &str) -> bool {
        self.certificates.as_ref().is_some_and(|certificates| names::is_valid_for(&certificates.current().leaf, host))
    }

    pub(super) fn has_tokens(&self) -> bool {
        !self.tokens.load().is_empty()
    }

    pub(super) fn has_open_metrics(&self) -> bool {
        self.tokens.load().has_open_metrics
    }

    pub(super) fn follow(&self, membership: &Arc<dyn Membership>) {
        self.members.get_or_init(|| (membership.members(), Arc::downgrade(membership)));
    }

    pub(super) async fn accept(&self, stream: TcpStream, remote: RemoteEnd, port: Port) -> Option<(Socket, RemoteEnd)> {
        let Some(certificates) = &self.certificates else { return Some((Socket::plain(stream), remote)) };
        // A connection that sends nothing is a load balancer's check, not a failed attempt.
        match handshakes::wait_for_greeting(&stream).await? {
            Greeting::Tls => {}
            Greeting::Plain if self.is_changing_over => {
                self.insecure.plain_connections.add(1);
                return Some((Socket::plain(stream), remote));
            }
            Greeting::Plain => {
                self.refusals.record(RefusalReason::Plain, remote.address, "the connection does not use TLS");
                handshakes::advise_tls(stream, port).await;
                return None;
            }
        }
        match self.threads[usize::from(matches!(port, Port::Http | Port::Redis))]
            .accept(certificates.current().server(port), stream, port)
            .await
        {
            Ok((socket, Some(certificate))) => Some((socket, remote.with_verified_certificate(certificate))),
            Ok((socket, None)) => Some((socket, remote)),
            Err(error) if handshakes::is_abandoned(&error) => {
                tracing::debug!(%error, "a client left during its handshake");
                None
            }
            Err(error) => {
                self.refusals.record_handshake(remote.address, &error);
                None
            }
        }
    }

    pub(super) async fn secure(&self, stream: TcpStream, address: &str, version: HttpVersion) -> io::Result<Socket> {
        let Some(certificates) = &self.certificates else { return Ok(Socket::plain(stream)) };
        let peer = stream.peer_addr().ok();
        let handshake = handshakes::connect(certificates.current().client(version), host_of(address), stream);
        let connected = match self.is_changing_over && version == HttpVersion::One {
            true => timeout(TLS_ATTEMPT_TIME_MAX, handshake).await.unwrap_or_else(|elapsed| Err(elapsed.into())),
            false => handshake.await,
        };
        let Err(error) = connected else { return connected };
        // A peer that starts or stops may close the connection halfway, which is no refusal. A peer that has no TLS yet
        // is expected while changing over, but one with a bad certificate is not.
        let is_expected =
            handshakes::is_abandoned(&error) || (self.is_changing_over && !handshakes::is_about_certificate(&error));
        if !is_expected {
            self.refusals.record_handshake(peer, &error);
        }
        if !self.is_changing_over {
            let kind =
                if handshakes::is_about_certificate(&error) { io::ErrorKind::PermissionDenied } else { error.kind() };
            return Err(io::Error::new(kind, handshakes::describe(&error)));
        }
        self.insecure.plain_calls.add(1);
        connect_tcp(address).await.map(Socket::plain)
    }

    pub(super) async fn probe(&self, address: &str) -> Trust {
        let Some(certificates) = &self.certificates else { return Trust::Unknown };
        // In TLS 1.3 a client finishes its handshake first, and reads the server's verdict afterwards. Nothing is sent
        // meanwhile, because a server that closes with unread input resets the connection, which can drop its alert.
        let verdict = async {
            let config = certificates.current().client(HttpVersion::Two);
            handshakes::connect(config, host_of(address), connect_tcp(address).await?).await?.read(&mut [0]).await
        };
        match verdict.await {
            Ok(_) => Trust::Mutual,
            Err(error) if handshakes::is_alert(&error) || handshakes::is_about_certificate(&error) => {
                Trust::Lacking(handshakes::describe(&error))
            }
            Err(_) => Trust::Unknown,
        }
    }

    /// Returns `None` if the caller may do everything. The error comes with the time to wait before sending it.
    #[inline]
    pub(super) fn authenticate(
        &self,
        remote: &RemoteEnd,
        headers: &HeaderMap,
    ) -> Result<Option<TokenHolder>, (Error, Duration)> {
        let tokens = self.tokens.load();
        if tokens.is_empty() { Ok(None) } else { self.identify(&tokens, remote, headers) }
    }

    fn identify(
        &self,
        tokens: &TokenTable,
        remote: &RemoteEnd,
        headers: &HeaderMap,
    ) -> Result<Option<TokenHolder>, (Error, Duration)> {
        let refuse = |reason, message| {
            self.refusals.record(reason, remote.address, message);
            Error::new(ErrorKind::Unauthenticated, message)
        };
        match tokens::presented(headers).map(|secret| tokens.find(secret, remote.address)) {
            Some(Some(holder)) => Ok(Some(holder)),
            Some(None) => {
                let error = refuse(RefusalReason::UnknownToken, "the token is unknown: send one of this node's tokens");
                Err((error, self.refusals.delay_guess(remote.address)))
            }
            None if self.is_changing_over => {
                self.insecure.requests_without_token.add(1);
                Ok(None)
            }
            None => {
                let message = "the request has no token: send one as `Authorization: Bearer TOKEN`, or by `AUTH` on the Redis port";
                Err((refuse(RefusalReason::NoToken, message), Duration::ZERO))
            }
        }
    }

    pub(super) fn is_node(&self, remote: &RemoteEnd) -> bool {
        let Some(certificate) = &remote.certificate else { return false };
        if certificate.is_node.load(Ordering::Relaxed) {
            return true;
        }
        let members = self.members.get().map(|(members, _)| members.borrow().clone()).unwrap_or_default();
        let is_node = self.names.is_node(&certificate.der, members.iter().map(|member| host_of(&member.address)));
        certificate.is_node.fetch_or(is_node, Ordering::Relaxed) | is_node
    }

    pub(super) async fn require_node(&self, remote: &RemoteEnd) -> Result<(), Error> {
        let needs_proof = self.has_tls() || self.is_standalone && self.has_tokens();
        if !needs_proof || self.is_node(remote) {
            return Ok(());
        }
        if self.is_changing_over {
            self.insecure.unproven_nodes.add(1);
            return Ok(());
        }
        let Some(certificate) = &remote.certificate else {
            let message = "only nodes may send this request, and the connection has no node's certificate";
            self.refusals.record(RefusalReason::NotANode, remote.address, message);
            return Err(Error::new(ErrorKind::Unauthenticated, message));
        };
        if self.names.uses_hosts() && timeout(MEMBER_WAIT, self.wait_until_listed(remote)).await == Ok(true) {
            return Ok(());
        }
        let message = format!("the certificate {}", self.names.explain_mismatch(&certificate.der, "a member's host"));
        self.refusals.record(RefusalReason::NotANode, remote.address, &message);
        Err(Error::new(ErrorKind::Forbidden, message))
    }

    /// Returns `false` if the member list will not change any more.
    async fn wait_until_listed(&self, remote: &RemoteEnd) -> bool {
        let Some((mut members, membership)) = self.members.get().cloned() else { return false };
        // The caller may have seen a newer list (W1). Any client with a certificate can cause a refresh, so their
        // rate is limited.
        if let Some(membership) = membership.upgrade().filter(|_| self.may_refresh_members()) {
            membership.look().await;
        }
        loop {
            members.mark_unchanged();
            if self.is_node(remote) {
                return true;
            }
            if members.changed().await.is_err() {
                return false;
            }
        }
    }

    fn may_refresh_members(&self) -> bool {
        let mut refreshed_at = self.refreshed_at.lock();
        let is_due = refreshed_at.is_none_or(|at| at.elapsed() >= MEMBER_WAIT);
        if is_due {
            *refreshed_at = Some(Instant::now());
        }
        is_due
    }

    pub(super) fn is_known_by_host(&self, address: &str) -> bool {
        let bears_host = |it: &Arc<Certificates>| self.names.is_node(&it.current().leaf, [host_of(address)]);
        self.names.uses_hosts() && self.certificates.as_ref().is_some_and(bears_host)
    }

    pub(super) fn check_own_certificate(&self, address: &str) -> Result<(), Error> {
        let Some(defect) = self.certificates.as_ref().and_then(|it| it.adopt_host(host_of(address))) else {
            return Ok(());
        };
        let message = format!("other nodes would refuse this node: {defect}");
        if !self.is_changing_over {
            return Err(invalid(message));
        }
        tracing::warn!("without insecure, {message}");
        Ok(())
    }

    pub(super) fn stats(&self) -> SecurityStats {
        let InsecureCounts { plain_connections, plain_calls, unproven_nodes, requests_without_token } = &self.insecure;
        let insecure = [
            ("plain_connection", plain_connections),
            ("plain_call", plain_calls),
            ("not_a_node", unproven_nodes),
            ("no_token", requests_without_token),
        ];
        let insecure = insecure.into_iter().filter(|_| self.is_changing_over);
        SecurityStats {
            expiry_seconds: self
                .certificates
                .as_ref()
                .map(|certificates| certificates.current().lifetime.seconds_left()),
            failures: self.refusals.counts(),
            insecure: insecure.map(|(kind, count)| (kind, count.sum())).collect(),
            tokens: self.tokens.load().counts(),
        }
    }
}

fn invalid(message: impl Into<Box<str>>) -> Error {
    Error::new(ErrorKind::Invalid, message)
}

#[cfg(test)]
mod tests {
    use larder_testkit::certificates::{SelfSigned, sample};
    use tokio::{io::AsyncWriteExt, net::TcpListener};

    use super::*;

    /// A starting node abandons its probe of a member that is starting too.
    #[tokio::test]
    async fn abandoned_handshake_is_no_refusal_but_a_malformed_one_is() {
        let SelfSigned { cert_file, key_file, .. } = &SelfSigned::new(&["a"]);
        let files = Some(CertificateFiles::new(cert_file, key_file, cert_file));
        let security = Security::new(SecuritySettings { files, ..SecuritySettings::default() }).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for (sent, refusals) in [(&b"\x16\x03\x01"[..], 0), (b"\x16\x03\x01\x00\x04\x01\0\0\0", 1)] {
            let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            client.write_all(sent).await.unwrap();
            client.shutdown().await.unwrap();
            assert!(security.accept(listener.accept().await.unwrap().0, Port::Grpc).await.is_none());
            assert_eq!(security.stats().failures.iter().map(|(_, count)| count).sum::<u64>(), refusals);
        }
    }

    #[test]
    fn java_keys_and_a_p521_authority_work() {
        let check = |cert, key, ca| {
            let files = Some(CertificateFiles::new(sample(cert), sample(key), sample(ca)));
            Security::new(SecuritySettings { files, ..SecuritySettings::default() })?
                .check_own_certificate("127.0.0.1:1")
        };
        for java in ["java-p256.pem", "java-p384.pem"] {
            check(java, java, "intermediate.pem").unwrap();
        }
        check("java-p256.pem", "java-p256.pem", "p521-root.pem").unwrap();
        let error = check("java-p256.pem", "java-p384.pem", "intermediate.pem").unwrap_err();
        assert!(error.message().contains("does not fit"), "{error}");
    }

    #[tokio::test]
    async fn last_token_cannot_be_removed() {
        let tokens = vec![Token::new("web", "secret")];
        let security = Security::new(SecuritySettings { tokens, ..SecuritySettings::default() }).unwrap();
        assert_eq!(security.replace_tokens(Vec::new(), false).unwrap_err().kind(), ErrorKind::Invalid);
        let refusal = security.authenticate(&RemoteEnd::default(), &HeaderMap::new()).await.unwrap_err();
        assert_eq!(refusal.kind(), ErrorKind::Unauthenticated);
    }
}
