//! [`PostgresServers`]: the hosts that a URL names, and how one of them is reached.

use std::{
    net::SocketAddr,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use futures_util::future::BoxFuture;
use tokio::{
    net::lookup_host,
    time::{Instant, timeout_at},
};
use tokio_postgres::{Config, config::Host};

use super::{pool::ConnectError, tls::PostgresTls, url::PostgresUrl};

/// How long a connection may take to come about, with its statements prepared. Within a `hard_timeout` of 10 s there must be time left
/// for the load. Several hosts share it, and the addresses of a host share what it has.
pub(super) const CONNECT_TIME_MAX: Duration = Duration::from_secs(5);

/// The hosts of one database, in the order in which they are tried.
pub(super) struct PostgresServers {
    target: PostgresUrl,
    /// How many connections have been made, where each begins with the next host.
    next_host: AtomicUsize,
    tls: PostgresTls,
}

impl PostgresServers {
    pub(super) fn new(target: PostgresUrl, tls: PostgresTls) -> Self {
        Self { target, next_host: AtomicUsize::new(0), tls }
    }

    /// What makes connections to them secure.
    pub(super) fn tls(&self) -> PostgresTls {
        self.tls.clone()
    }

    /// Opens something at the first host that accepts the connection. If none does, returns the error of one of them.
    pub(super) async fn connect_to_any<'a, T>(
        &'a self,
        open: impl Fn(Config) -> BoxFuture<'a, Result<T, ConnectError>> + Send,
    ) -> Result<T, ConnectError> {
        let hosts = &self.target.hosts;
        let first =
            if self.target.is_load_balanced { self.next_host.fetch_add(1, Ordering::Relaxed) % hosts.len() } else { 0 };
        let deadline = Instant::now() + CONNECT_TIME_MAX;
        let mut failure = None;
        for (tried, host) in hosts[first..].iter().chain(&hosts[..first]).enumerate() {
            let deadline = attempt_deadline(deadline, hosts.len() - tried);
            let addresses = match timeout_at(deadline, resolve(host)).await {
                Ok(Ok(addresses)) => addresses,
                Ok(Err(error)) => {
                    record_failure(&mut failure, ConnectError::Unavailable(error.to_string()));
                    continue;
                }
                Err(_) => Vec::new(),
            };
            let len = addresses.len();
            for (tried, address) in addresses.into_iter().enumerate() {
                match timeout_at(attempt_deadline(deadline, len - tried), open(address)).await {
                    Ok(Ok(connection)) => return Ok(connection),
                    Ok(Err(error)) => record_failure(&mut failure, error),
                    Err(_) => {}
                }
            }
        }
        Err(failure.unwrap_or_else(|| ConnectError::Unavailable(format!("no answer within {CONNECT_TIME_MAX:?}"))))
    }
}

/// The deadline of the next attempt, if `len` attempts are left and share the time until `deadline` evenly.
fn attempt_deadline(deadline: Instant, len: usize) -> Instant {
    let now = Instant::now();
    now + deadline.saturating_duration_since(now) / u32::try_from(len).unwrap_or(u32::MAX).max(1)
}

/// Keeps the error to report: a mistake in the configuration rather than a server that is away, as only the operator can mend it.
fn record_failure(failure: &mut Option<ConnectError>, error: ConnectError) {
    if failure.is_none() || matches!(error, ConnectError::Misconfigured(_)) {
        *failure = Some(error);
    }
}

/// The same host once for each address that its name resolves to, so that each gets its own share of the time.
async fn resolve(host: &Config) -> std::io::Result<Vec<Config>> {
    let ([Host::Tcp(name)], [], [port]) = (host.get_hosts(), host.get_hostaddrs(), host.get_ports()) else {
        return Ok(vec![host.clone()]);
    };
    let found = lookup_host((name.as_str(), *port)).await?;
    let at = |address: SocketAddr| host.clone().hostaddr(address.ip()).clone();
    Ok(found.map(at).collect())
}
