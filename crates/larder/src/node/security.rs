//! The builder calls for TLS and tokens.

use std::{fs, os::unix::fs::PermissionsExt, path::PathBuf};

use larder_core::Error;
use larder_peer::security::{CertificateFiles, Security, SecuritySettings, Token};

use super::{NodeBuilder, invalid};

/// Certificates and tokens (feature `tls`). The page `docs/operating/tls.md` explains both.
impl NodeBuilder {
    /// Protects the calls between nodes with mutual TLS. The arguments are the paths of PEM files: this node's
    /// certificate with its chain, its private key, and the authorities that sign nodes. The node reloads the files when
    /// they change.
    ///
    /// A certificate makes a node only if it bears a member's host, or one of the [`node_names`](Self::node_names). A
    /// program that mounts [`peer_service`](super::Node::peer_service) must terminate TLS in its own server.
    ///
    /// ```no_run
    /// # async fn run() -> Result<(), larder::Error> {
    /// let node = larder::Node::builder()
    ///     .name("a")
    ///     .listen("0.0.0.0:5274")
    ///     .members(["a=cache1:5274", "b=cache2:5274"])
    ///     .tls("a.pem", "a-key.pem", "ca.pem")
    ///     .start()
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub fn tls(mut self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>, ca: impl Into<PathBuf>) -> Self {
        let key = key.into();
        if fs::metadata(&key).is_ok_and(|file| file.permissions().mode() & 0o004 != 0) {
            tracing::warn!("every user of this machine may read {0}: run chmod o-r {0}", key.display());
        }
        self.security_settings.files = Some(CertificateFiles::new(cert, key, ca));
        self
    }

    /// Sets the names that make a certificate a node's, instead of the members' hosts. `*.larder.svc` matches one
    /// label.
    pub fn node_names(mut self, names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.security_settings.node_names = names.into_iter().map(Into::into).collect();
        self
    }

    /// Adds a token for the client API of `Node::router`. Once there is one, `/metrics` needs a token too.
    ///
    /// ```
    /// use larder::serving::{Permission, Token};
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder::Error> {
    /// let web = Token::new("web", "a long random secret").may([Permission::Read]).groups(["users"]);
    /// let node = larder::Node::builder().token(web).start().await?;
    /// # Ok(()) }
    /// ```
    pub fn token(mut self, token: Token) -> Self {
        self.security_settings.tokens.push(token);
        self
    }

    /// Lets `Node::router` serve `/metrics` without a token.
    pub fn open_metrics(mut self) -> Self {
        self.security_settings.has_open_metrics = true;
        self
    }

    /// Checks these settings and reads the files.
    pub(super) fn load_security(&self) -> Result<Security, Error> {
        let mut settings = self.security_settings.clone();
        if settings == SecuritySettings::default() {
            return Ok(Security::default());
        }
        if settings.files.is_none() && !settings.node_names.is_empty() {
            return Err(invalid(".node_names(...) has no effect without .tls(cert, key, ca): remove it, or call both"));
        }
        if settings.files.is_some() && self.transport.is_some() {
            return Err(invalid(".tls(...) can't protect the calls of .transport(...): remove that call"));
        }
        if settings.files.is_none() && !settings.tokens.is_empty() && self.settings.listen.is_some() {
            tracing::warn!("tokens don't protect the calls between nodes: also call .tls(cert, key, ca)");
        }
        settings.is_insecure = self.settings.is_insecure;
        Security::new(settings)
    }
}
