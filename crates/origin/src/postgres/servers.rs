//! Connects to one of the hosts listed in a PostgreSQL URL.

use std::{
    net::SocketAddr,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use futures_util::future::BoxFuture;
use larder_core::Error;
use tokio::{
    net::lookup_host,
    time::{Instant, timeout_at},
};
use tokio_postgres::{
    Client, Config,
    config::{Host, TargetSessionAttrs},
};

use super::{
    pool::{ConnectError, connect_error},
    pooler::query_text,
    tls::PostgresTls,
    url::PostgresUrl,
};

/// The timeout for connecting and preparing statements. It must leave time for the load within a `hard_timeout` of 10
/// s. It is divided among the hosts, and then among each host's addresses.
pub(super) const CONNECT_TIME_MAX: Duration = Duration::from_secs(5);

/// How long a connection that is no longer needed has to take its leave. The server counts one that just closes as
/// abandoned, and may log an error.
pub(super) const CLOSE_TIME_MAX: Duration = Duration::from_secs(1);

/// The hosts of one database, in the order in which they are tried.
pub(super) struct PostgresServers {
    target: PostgresUrl,
    /// The round-robin counter that picks the first host to try when load balancing.
    next_host: AtomicUsize,
    tls: PostgresTls,
}

impl PostgresServers {
    pub(super) fn new(target: PostgresUrl, tls: PostgresTls) -> Self {
        Self { target, next_host: AtomicUsize::new(0), tls }
    }

    /// Returns the TLS connector for these hosts.
    pub(super) fn tls(&self) -> PostgresTls {
        self.tls.clone()
    }

    /// Fails if the server of `client` is a standby that must be skipped.
    pub(super) async fn check_role(&self, client: &Client) -> Result<(), ConnectError> {
        if !self.target.skips_standbys {
            return Ok(());
        }
        // Unlike `target_session_attrs`, this accepts a user whose transactions are read-only.
        let is_standby =
            query_text(client, "SELECT pg_is_in_recovery()").await.map_err(|error| connect_error(&error))?;
        if is_standby.as_deref() == Some("t") {
            let message = "only a standby of the PostgreSQL origin answers, and a group with listen needs the primary";
            return Err(ConnectError::NotReady(Error::origin(message)));
        }
        Ok(())
    }

    /// Calls `open` for each address until one succeeds. If all fail, returns one of the errors.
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

/// Returns the next attempt's deadline, dividing the remaining time evenly among `len` attempts.
fn attempt_deadline(deadline: Instant, len: usize) -> Instant {
    let now = Instant::now();
    now + deadline.saturating_duration_since(now) / u32::try_from(len).unwrap_or(u32::MAX).max(1)
}

/// Chooses the error to report. Configuration errors take priority, because they need operator action.
fn record_failure(failure: &mut Option<ConnectError>, error: ConnectError) {
    if failure.is_none() || matches!(error, ConnectError::Misconfigured(_)) {
        *failure = Some(error);
    }
}

/// Returns one configuration per resolved address of `host`, so that each address gets its own timeout.
async fn resolve(host: &Config) -> std::io::Result<Vec<Config>> {
    let ([Host::Tcp(name)], [], [port]) = (host.get_hosts(), host.get_hostaddrs(), host.get_ports()) else {
        return Ok(vec![host.clone()]);
    };
    let found = lookup_host((name.as_str(), *port)).await?;
    let at = |address: SocketAddr| host.clone().hostaddr(address.ip()).clone();
    Ok(found.map(at).collect())
}

/// Lists the hosts and ports, for the log.
pub(super) fn describe(target: &PostgresUrl) -> Box<str> {
    let describe = |host: &Config| match (host.get_hosts(), host.get_hostaddrs(), host.get_ports()) {
        ([Host::Tcp(name)], _, [port]) => format!("{name}:{port}"),
        (_, [address], [port]) => SocketAddr::new(*address, *port).to_string(),
        (hosts, ..) => format!("{hosts:?}"),
    };
    target.hosts.iter().map(describe).collect::<Vec<_>>().join(",").into()
}

/// Describes one of the addresses that [`PostgresServers::connect_to_any`] tries.
pub(super) fn describe_address(address: &Config) -> String {
    match (address.get_hostaddrs(), address.get_ports()) {
        ([ip], [port]) => SocketAddr::new(*ip, *port).to_string(),
        _ => format!("{:?}", address.get_hosts()),
    }
}

pub(super) fn wants_primary(address: &Config) -> bool {
    address.get_target_session_attrs() == TargetSessionAttrs::ReadWrite
}

/// Pings a server. Returns `false` if it was chosen as the primary and has become read-only.
pub(super) async fn is_still_wanted(client: &Client, address: &Config) -> Result<bool, tokio_postgres::Error> {
    if !wants_primary(address) {
        return client.check_connection().await.map(|()| true);
    }
    Ok(query_text(client, "SHOW transaction_read_only").await?.as_deref() != Some("on"))
}
