//! [`RedisEndpoint`] holds what a URL says about the source or the target. It is displayed without its credentials.

use std::{fmt, sync::Arc};

use redis::{ConnectionAddr, IntoConnectionInfo, parse_redis_url};
use rustls::ClientConfig;

use crate::{commands::Failure, config::Secret};

pub(super) const SOURCE: &str = "the source";

#[derive(Clone)]
pub(super) struct RedisEndpoint {
    /// What messages call the server.
    pub(super) role: &'static str,
    pub(super) address: ConnectionAddr,
    pub(super) tls: Option<Arc<ClientConfig>>,
    pub(super) user: Option<String>,
    pub(super) password: Option<Secret>,
    /// Stands in for a missing `password`, but only if the URL names a user or the server asks for one. It comes from
    /// the environment, so it may be meant for another server.
    pub(super) spare_password: Option<Secret>,
    pub(super) database: Option<i64>,
}

impl RedisEndpoint {
    /// Parses a URL, or an address whose scheme follows from `prefers_tls`. Calls `tls` only if the scheme needs it.
    pub(super) fn parse(
        role: &'static str,
        text: &str,
        prefers_tls: bool,
        tls: impl FnOnce() -> Result<ClientConfig, String>,
    ) -> Result<Self, Failure> {
        let invalid = || {
            Failure::usage(format!(
                "{role} must be a URL such as redis://user:password@host:6379/0, with the password percent-encoded"
            ))
        };
        let scheme = if prefers_tls { "rediss" } else { "redis" };
        let text = if text.contains("://") { text.to_owned() } else { format!("{scheme}://{text}") };
        let url = parse_redis_url(&text).ok_or_else(invalid)?;
        // A bare `#` or `?` in a password would turn its first part into the address, which messages show.
        if url.fragment().is_some() || url.query().is_some_and(|query| query.contains('@')) {
            return Err(invalid());
        }
        let info = text.into_connection_info().map_err(|_| invalid())?;
        let names_database = match info.addr() {
            ConnectionAddr::Unix(_) => url.query_pairs().any(|(name, _)| name == "db"),
            // The client would ignore an option such as `?db=1`.
            _ if url.query().is_some() => return Err(invalid()),
            _ => !url.path().trim_matches('/').is_empty(),
        };
        let has_tls = matches!(info.addr(), ConnectionAddr::TcpTls { .. });
        let settings = info.redis_settings();
        Ok(Self {
            role,
            address: info.addr().clone(),
            tls: has_tls.then(tls).transpose().map_err(Failure::usage)?.map(Arc::new),
            user: settings.username().map(str::to_owned),
            password: settings.password().map(Secret::new),
            spare_password: None,
            database: names_database.then_some(settings.db()),
        })
    }

    /// Uses `password` unless the URL has one. An empty password counts as none.
    pub(super) fn or_password(self, password: Option<&str>) -> Self {
        let password = password.filter(|password| !password.is_empty()).map(Secret::new);
        Self { password: self.password.or(password), ..self }
    }

    /// Returns another node of the same Redis Cluster. A node that announces no host shares this one's.
    pub(super) fn sibling(&self, new_host: Option<String>, new_port: u16) -> Self {
        let mut sibling = self.clone();
        match (new_host.filter(|host| !host.is_empty()), &mut sibling.address) {
            (Some(host), address) => *address = ConnectionAddr::Tcp(host, new_port),
            (None, ConnectionAddr::Tcp(_, port) | ConnectionAddr::TcpTls { port, .. }) => *port = new_port,
            (None, _) => {}
        }
        sibling
    }
}

impl fmt::Display for RedisEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.role, self.address)
    }
}
