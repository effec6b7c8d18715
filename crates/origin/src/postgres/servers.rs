//! Connects to one of the hosts listed in a PostgreSQL URL.
//!
//! A standby gets each change later than its primary, so a load from it could cache a row that has just been deleted.
//! Where the URL leaves a choice, only the primary is therefore used.

use std::{
    net::SocketAddr,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use larder_core::internal::OriginScope;
use tokio::{
    net::lookup_host,
    time::{Instant, timeout_at},
};
use tokio_postgres::{Config, config::Host};

use super::{pool::ConnectError, role::ServerRole, tls::PostgresTls, url::PostgresUrl};
use crate::{ConfigError, shared::SharedByKey};

/// The timeout for connecting and preparing statements. It must leave time for the load within a `hard_timeout` of 10
/// s. It is divided among the hosts, and then among each host's addresses.
pub(super) const CONNECT_TIME_MAX: Duration = Duration::from_secs(5);

/// How long a connection that is no longer needed has to take its leave. The server counts one that just closes as
/// abandoned, and may log an error.
pub(super) const CLOSE_TIME_MAX: Duration = Duration::from_secs(1);

/// A URL with its TLS settings. The origins of a node share their connections if they have equal endpoints.
#[derive(Clone)]
pub(super) struct Endpoint {
    pub(super) url: PostgresUrl,
    ca_file: Option<PathBuf>,
    tls: PostgresTls,
}

/// The hosts of one database, in the order in which they are tried.
pub(super) struct PostgresServers {
    target: PostgresUrl,
    /// The round-robin counter that picks the first host to try when load balancing.
    next_host: AtomicUsize,
    tls: PostgresTls,
}

/// The result of opening a connection. It is `None` if the server does not have the role that was asked for.
pub(super) type Opened<T> = Result<Option<T>, ConnectError>;

/// Why a search has found no server.
#[derive(Default)]
struct Misses {
    /// The error to report.
    failure: Option<ConnectError>,
    /// The addresses whose servers have another role.
    other_roles: Vec<Config>,
    has_timed_out: bool,
}

impl Endpoint {
    pub(super) fn new(url: PostgresUrl, ca_file: Option<PathBuf>) -> Result<Self, ConfigError> {
        let tls = PostgresTls::new(&url.security, ca_file.as_deref())?;
        Ok(Self { url, ca_file, tls })
    }

    pub(super) fn servers(&self) -> PostgresServers {
        PostgresServers::new(self.url.clone(), self.tls.clone())
    }

    /// Returns the one `T` that `scope` has for this endpoint.
    pub(super) fn shared<T: Default + Send + Sync + 'static>(&self, scope: &OriginScope) -> Arc<T> {
        scope.get::<SharedByKey<_, T>>().get((self.url.clone(), self.ca_file.clone()))
    }
}

impl PostgresServers {
    pub(super) fn new(target: PostgresUrl, tls: PostgresTls) -> Self {
        Self { target, next_host: AtomicUsize::new(0), tls }
    }

    /// Returns the TLS connector for these hosts.
    pub(super) fn tls(&self) -> PostgresTls {
        self.tls.clone()
    }

    /// Calls `open` with each address and the role that its server must have, until one succeeds.
    pub(super) async fn connect_to_any<'a, T>(
        &'a self,
        open: impl Fn(Config, ServerRole) -> BoxFuture<'a, Opened<T>> + Send + Sync,
    ) -> Result<T, ConnectError> {
        let hosts = &self.target.hosts;
        let first =
            if self.target.is_load_balanced { self.next_host.fetch_add(1, Ordering::Relaxed) % hosts.len() } else { 0 };
        let deadline = Instant::now() + CONNECT_TIME_MAX;
        let mut misses = Misses::default();
        for (tried, host) in hosts[first..].iter().chain(&hosts[..first]).enumerate() {
            let deadline = attempt_deadline(deadline, hosts.len() - tried);
            let addresses = match timeout_at(deadline, resolve(host)).await {
                Ok(Ok(addresses)) => addresses,
                Ok(Err(error)) => {
                    misses.record(ConnectError::Unavailable(error.to_string()));
                    continue;
                }
                Err(_) => {
                    misses.has_timed_out = true;
                    continue;
                }
            };
            let has_choice = hosts.len() > 1 || addresses.len() > 1;
            let role = self.target.role.unwrap_or(if has_choice { ServerRole::Primary } else { ServerRole::Any });
            if let Some(connection) = try_addresses(addresses, role, deadline, &open, &mut misses).await {
                return Ok(connection);
            }
        }
        // A name that leads only to standbys is meant for reading. An address that has not answered may be the primary.
        let have_all_answered = misses.failure.is_none() && !misses.has_timed_out;
        if self.target.role.is_none() && self.target.has_one_name() && have_all_answered {
            let standbys = std::mem::take(&mut misses.other_roles);
            if let Some(connection) = try_addresses(standbys, ServerRole::Any, deadline, &open, &mut misses).await {
                return Ok(connection);
            }
        }
        Err(misses.into_error(self.target.role))
    }
}

async fn try_addresses<'a, T>(
    addresses: Vec<Config>,
    role: ServerRole,
    deadline: Instant,
    open: &(impl Fn(Config, ServerRole) -> BoxFuture<'a, Opened<T>> + Sync),
    misses: &mut Misses,
) -> Option<T> {
    let len = addresses.len();
    for (tried, address) in addresses.into_iter().enumerate() {
        match timeout_at(attempt_deadline(deadline, len - tried), open(address.clone(), role)).await {
            Ok(Ok(Some(connection))) => return Some(connection),
            Ok(Ok(None)) => misses.other_roles.push(address),
            Ok(Err(error)) => misses.record(error),
            Err(_) => misses.has_timed_out = true,
        }
    }
    None
}

impl Misses {
    /// Chooses the error to report. Configuration errors take priority, because they need operator action.
    fn record(&mut self, error: ConnectError) {
        if self.failure.is_none() || matches!(error, ConnectError::Misconfigured(_)) {
            self.failure = Some(error);
        }
    }

    fn into_error(self, stated_role: Option<ServerRole>) -> ConnectError {
        match self.failure {
            None | Some(ConnectError::Unavailable(_)) if !self.other_roles.is_empty() => {
                let reason = match stated_role {
                    Some(_) => "no server that answers fits target_session_attrs",
                    None => "only standbys answer, and loading their older rows needs target_session_attrs=any",
                };
                ConnectError::Unavailable(reason.to_owned())
            }
            Some(failure) => failure,
            None => ConnectError::Unavailable(format!("no answer within {CONNECT_TIME_MAX:?}")),
        }
    }
}

/// Returns the next attempt's deadline, dividing the remaining time evenly among `len` attempts.
fn attempt_deadline(deadline: Instant, len: usize) -> Instant {
    let now = Instant::now();
    now + deadline.saturating_duration_since(now) / u32::try_from(len).unwrap_or(u32::MAX).max(1)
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

/// Identifies the servers, in whatever order the URL lists them.
pub(super) fn identify(target: &PostgresUrl) -> String {
    let identify = |host: &Config| format!("{:?} {:?} {:?}", host.get_hosts(), host.get_hostaddrs(), host.get_ports());
    let mut hosts = Vec::from_iter(target.hosts.iter().map(identify));
    hosts.sort();
    hosts.concat()
}

/// Describes one of the addresses that [`PostgresServers::connect_to_any`] tries.
pub(super) fn describe_address(address: &Config) -> String {
    match (address.get_hostaddrs(), address.get_ports()) {
        ([ip], [port]) => SocketAddr::new(*ip, *port).to_string(),
        _ => format!("{:?}", address.get_hosts()),
    }
}
