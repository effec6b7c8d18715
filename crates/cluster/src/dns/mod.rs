//! Membership from DNS records.
//!
//! Nodes do not register themselves. The zone's operator controls the list, as Kubernetes does for a headless service.
//! Each member is named after its address, so the same DNS response yields the same list on every node. A node's own
//! name must therefore equal its address in the zone.
//!
//! Lookups use TCP, because long UDP responses are truncated and some name servers do not flag that (Consul's does not
//! by default). UDP is only a fallback for name servers that are unreachable over TCP. It is not used while TCP has
//! worked recently.
//!
//! Empty responses and failed lookups leave the list unchanged, so a faulty name server cannot break up the cluster.

use std::{
    collections::BTreeSet,
    fmt,
    net::SocketAddr,
    str::FromStr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use hickory_resolver::{
    TokioResolver,
    config::{ConnectionConfig, NameServerConfig, ProtocolConfig, ResolverConfig, ResolverOpts},
    net::{NetError, runtime::TokioRuntimeProvider},
    proto::rr::{RData, RecordType},
    system_conf::read_system_conf,
};
use larder_core::{Error, ErrorKind, Member, Members, Membership, membership::LOOK_TIME_MAX};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval, timeout},
};

#[cfg(test)]
mod tests;

/// How long to wait for a response before retrying the query.
const QUERY_TIME_MAX: Duration = Duration::from_secs(2);

/// The number of attempts per query.
const ATTEMPTS_MAX: usize = 2;

/// How long to wait for TCP before falling back to UDP. Some networks silently drop DNS over TCP.
const TCP_TIME_MAX: Duration = Duration::from_secs(1);

/// How long to stay with a protocol: with TCP after it worked, or with UDP after only UDP worked.
const PROTOCOL_STICKY_TIME: Duration = Duration::from_secs(600);

/// How long startup waits for the first lookup.
const FIRST_LOOKUP_TIME_MAX: Duration = Duration::from_secs(5);

/// A DNS name that resolves to the cluster's members.
///
/// ```
/// use larder_cluster::dns::DnsName;
///
/// let headless: DnsName = "larder.default.svc:5274".parse()?;
/// assert_eq!(headless, DnsName::Addresses { host: "larder.default.svc".into(), port: 5274 });
/// let services: DnsName = "_larder._tcp.example.com".parse()?;
/// assert_eq!(services, DnsName::Services("_larder._tcp.example.com".into()));
/// assert!("larder.default.svc".parse::<DnsName>().is_err(), "it has no port");
/// # Ok::<(), larder_core::Error>(())
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DnsName {
    /// `host:port`: each A record of the host is a member. AAAA records are used if there are no A records.
    Addresses {
        /// The host name to resolve.
        host: String,
        /// The port that every member listens on.
        port: u16,
    },
    /// `_service._proto.name`: the target and port of each SRV record (RFC 2782) is a member. Priorities and weights
    /// are ignored.
    Services(String),
}

impl FromStr for DnsName {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let parsed = match text.split_once(':') {
            None if text.starts_with('_') && is_host(text) => Some(Self::Services(text.to_owned())),
            None => None,
            Some((host, port)) => port
                .parse()
                .ok()
                .filter(|port| *port > 0 && is_host(host))
                .map(|port| Self::Addresses { host: host.to_owned(), port }),
        };
        parsed.ok_or_else(|| {
            let message = format!(
                "{text:?} is not a valid DNS name for discovery: expected HOST:PORT, or the name of SRV records such as \"_larder._tcp.example.com\""
            );
            Error::new(ErrorKind::Invalid, message)
        })
    }
}

impl fmt::Display for DnsName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Addresses { host, port } => write!(f, "{host}:{port}"),
            Self::Services(name) => f.write_str(name),
        }
    }
}

fn is_host(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=253).contains(&text.len()) && text.bytes().all(is_allowed)
}

/// Configuration for [`Dns`] membership.
///
/// ```
/// use std::time::Duration;
/// use larder_cluster::dns::DnsConfig;
///
/// let config = DnsConfig { every: Duration::from_secs(1), ..DnsConfig::new("larder.default.svc:5274".parse()?) };
/// assert_eq!(config.server, None);
/// # Ok::<(), larder_core::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct DnsConfig {
    /// The name to resolve.
    pub name: DnsName,
    /// The interval between lookups.
    pub every: Duration,
    /// The name server to query. `None` uses the system's name servers.
    pub server: Option<SocketAddr>,
}

impl DnsConfig {
    /// Creates a configuration that queries the system's name servers every five seconds.
    #[must_use]
    pub fn new(name: DnsName) -> Self {
        Self { name, every: Duration::from_secs(5), server: None }
    }
}

/// Membership that periodically resolves a DNS name.
///
/// ```no_run
/// use larder_cluster::dns::{Dns, DnsConfig};
/// use larder_core::Membership;
///
/// # async fn example() -> Result<(), larder_core::Error> {
/// let dns = Dns::start(DnsConfig::new("larder.default.svc:5274".parse()?)).await?;
/// for member in dns.members().borrow().iter() {
///     println!("{}", member.address);
/// }
/// # Ok(()) }
/// ```
pub struct Dns {
    lookup: Arc<MemberResolver>,
    /// Aborted when the membership is dropped.
    _tasks: JoinSet<()>,
}

struct MemberResolver {
    name: DnsName,
    tcp_resolver: TokioResolver,
    udp_resolver: TokioResolver,
    /// When the last response over TCP arrived.
    last_tcp_response: Mutex<Option<Instant>>,
    /// When to try TCP again after falling back to UDP.
    retry_tcp_at: Mutex<Option<Instant>>,
    members: watch::Sender<Members>,
    /// This node's name, if the node expects to be listed.
    local_name: Option<String>,
    /// Whether this node was missing from the last response.
    is_self_missing: AtomicBool,
}

impl Dns {
    /// Resolves the name and starts refreshing it periodically. If the first lookup fails or times out, the list is
    /// empty until a later one succeeds.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Invalid`] if the system's resolver configuration cannot be read.
    pub async fn start(config: DnsConfig) -> Result<Self, Error> {
        Self::spawn(config, None).await
    }

    /// Like [`start`](Self::start), but logs a warning when a response lacks `local_name`, this node's address in the
    /// zone. Other nodes may then be unable to discover this node.
    ///
    /// # Errors
    ///
    /// Same as [`start`](Self::start).
    pub async fn start_as(config: DnsConfig, me: impl Into<String>) -> Result<Self, Error> {
        Self::spawn(config, Some(me.into())).await
    }

    async fn spawn(config: DnsConfig, me: Option<String>) -> Result<Self, Error> {
        let DnsConfig { name, every, server } = config;
        let no_resolver = |error: NetError| {
            Error::new(ErrorKind::Invalid, format!("can't determine the name servers: {error}; check /etc/resolv.conf"))
        };
        let [tcp_resolver, udp_resolver] = build_resolvers(server).map_err(no_resolver)?;
        let lookup = Arc::new(MemberResolver {
            name,
            tcp_resolver,
            udp_resolver,
            last_tcp_response: Mutex::default(),
            retry_tcp_at: Mutex::default(),
            members: watch::Sender::new(Members::default()),
            local_name: me,
            is_self_missing: AtomicBool::new(false),
        });
        let first = timeout(FIRST_LOOKUP_TIME_MAX, lookup.refresh()).await;
        if first.is_err() || lookup.members.borrow().is_empty() {
            tracing::warn!(name = %lookup.name, "no members found yet; this node can't join the cluster until DNS lists them");
        }
        let mut tasks = JoinSet::new();
        tasks.spawn(refresh_periodically(lookup.clone(), every));
        Ok(Self { lookup, _tasks: tasks })
    }
}

/// Builds a TCP and a UDP resolver for `server`, or for the system's name servers.
fn build_resolvers(server: Option<SocketAddr>) -> Result<[TokioResolver; 2], NetError> {
    let (config, mut options) = match server {
        None => read_system_conf()?,
        Some(server) => {
            let port = |mut connection: ConnectionConfig| {
                connection.port = server.port();
                connection
            };
            let connections = vec![port(ConnectionConfig::udp()), port(ConnectionConfig::tcp())];
            let server = NameServerConfig::new(server.ip(), true, connections);
            (ResolverConfig::from_parts(None, Vec::new(), vec![server]), ResolverOpts::default())
        }
    };
    options.timeout = QUERY_TIME_MAX;
    options.attempts = ATTEMPTS_MAX;
    // Disable caching, so that only the configured interval determines freshness.
    options.cache_size = 0;
    // Allow UDP responses longer than 512 bytes.
    options.edns0 = true;
    let (domain, search, mut servers) = config.clone().into_parts();
    for server in &mut servers {
        server.connections.retain(|connection| matches!(connection.protocol, ProtocolConfig::Tcp));
    }
    let build = |config: ResolverConfig| {
        let mut builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
        *builder.options_mut() = options.clone();
        builder.build()
    };
    Ok([build(ResolverConfig::from_parts(domain, search, servers))?, build(config)?])
}

async fn refresh_periodically(lookup: Arc<MemberResolver>, every: Duration) {
    let mut ticker = interval(every);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // Skip the first tick, which fires immediately. Startup has already done that lookup.
    ticker.tick().await;
    loop {
        ticker.tick().await;
        lookup.refresh().await;
    }
}

impl Membership for Dns {
    fn members(&self) -> watch::Receiver<Members> {
        self.lookup.members.subscribe()
    }

    fn look(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            // On timeout, the caller continues with the current list.
            let _in_time = timeout(LOOK_TIME_MAX, self.lookup.refresh()).await;
        })
    }
}

impl MemberResolver {
    async fn refresh(&self) {
        let name = &self.name;
        let addresses = match self.addresses().await {
            Ok(addresses) if addresses.is_empty() => {
                return tracing::warn!(%name, "DNS returned no members; keeping the current list");
            }
            Ok(addresses) => addresses,
            Err(error) => return tracing::warn!(%name, %error, "DNS lookup failed; keeping the current list"),
        };
        self.log_own_presence(&addresses);
        let members = addresses.into_iter().map(|address| Member::new(address.as_str(), address.as_str()));
        match Members::new(members) {
            Ok(members) => {
                self.members.send_if_modified(|current| {
                    let has_changed = *current != members;
                    *current = members;
                    has_changed
                });
            }
            Err(error) => {
                tracing::error!(%name, %error, "DNS returned an invalid member list; keeping the current list");
            }
        }
    }

    /// Logs when this node disappears from or reappears in the DNS records.
    fn log_own_presence(&self, addresses: &BTreeSet<String>) {
        let Some(me) = &self.local_name else { return };
        let is_missing = !addresses.contains(me);
        let was_missing = self.is_self_missing.swap(is_missing, Ordering::Relaxed);
        let (name, len) = (&self.name, addresses.len());
        if is_missing && !was_missing {
            tracing::warn!(
                %name, %me, members = len,
                "DNS lists members, but not this node: set node.name to this node's address in DNS; name servers \
                 that return only some of the addresses (Route 53 returns eight) are not supported"
            );
        } else if was_missing && !is_missing {
            tracing::info!(%name, %me, "DNS now lists this node");
        }
    }

    /// Queries over TCP. Falls back to UDP only if TCP fails and has not worked recently.
    async fn query(&self, name: &str, kind: RecordType) -> Result<hickory_resolver::lookup::Lookup, NetError> {
        if self.last_tcp_response.lock().is_some_and(|answered| answered.elapsed() < PROTOCOL_STICKY_TIME) {
            // Do not fall back: a truncated UDP response would remove live members, whereas a failure keeps the current
            // list.
            let response = self.tcp_resolver.lookup(name, kind).await;
            if response.as_ref().map_or_else(NetError::is_no_records_found, |_| true) {
                *self.last_tcp_response.lock() = Some(Instant::now());
            }
            return response;
        }
        let skip_tcp = self.retry_tcp_at.lock().is_some_and(|until| Instant::now() < until);
        if !skip_tcp && let Ok(response) = timeout(TCP_TIME_MAX, self.tcp_resolver.lookup(name, kind)).await {
            match response {
                Err(error) if !error.is_no_records_found() => {}
                response => {
                    *self.last_tcp_response.lock() = Some(Instant::now());
                    return response;
                }
            }
        }
        let response = self.udp_resolver.lookup(name, kind).await;
        if !skip_tcp && response.is_ok() {
            *self.retry_tcp_at.lock() = Some(Instant::now() + PROTOCOL_STICKY_TIME);
        }
        response
    }

    async fn addresses(&self) -> Result<BTreeSet<String>, NetError> {
        match &self.name {
            DnsName::Addresses { host, port } => {
                let at_port = |address: std::net::IpAddr| SocketAddr::new(address, *port).to_string();
                let found = extract_addresses(self.query(host, RecordType::A).await, |data| match data {
                    RData::A(address) => Some(at_port(address.0.into())),
                    _ => None,
                })?;
                if !found.is_empty() {
                    return Ok(found);
                }
                extract_addresses(self.query(host, RecordType::AAAA).await, |data| match data {
                    RData::AAAA(address) => Some(at_port(address.0.into())),
                    _ => None,
                })
            }
            DnsName::Services(name) => extract_addresses(self.query(name, RecordType::SRV).await, service_address),
        }
    }
}

/// Returns the `host:port` of an SRV record.
fn service_address(data: &RData) -> Option<String> {
    let RData::SRV(service) = data else { return None };
    let target = service.target.to_utf8();
    let host = target.trim_end_matches('.');
    // A target of "." means that the service is not available (RFC 2782). A DNS name may hold any byte, and one invalid
    // address would make the node reject the whole list.
    is_host(host).then(|| format!("{host}:{}", service.port))
}

/// Extracts the addresses from a response. "No records found" yields an empty set instead of an error.
fn extract_addresses(
    response: Result<hickory_resolver::lookup::Lookup, NetError>,
    read: impl Fn(&RData) -> Option<String>,
) -> Result<BTreeSet<String>, NetError> {
    match response {
        Ok(response) => Ok(response.answers().iter().filter_map(|record| read(&record.data)).collect()),
        Err(error) if error.is_no_records_found() => Ok(BTreeSet::new()),
        Err(error) => Err(error),
    }
}
