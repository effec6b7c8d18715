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
use hickory_resolver::{net::NetError, proto::rr::Name};
use larder_core::{Error, ErrorKind, Member, Members, Membership, membership::LOOK_TIME_MAX};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval, timeout},
};

use self::lookup::{Found, NameServers, Protocol};

mod lookup;
#[cfg(test)]
mod tests;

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
    servers: NameServers,
    /// The fully qualified name that the current list came from.
    source: Mutex<Option<Name>>,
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

    /// The future is boxed, so that the resolver is not compiled again in each calling crate.
    fn spawn(config: DnsConfig, me: Option<String>) -> BoxFuture<'static, Result<Self, Error>> {
        Box::pin(async move {
            let servers = NameServers::new(config.server).map_err(|error| {
                Error::new(
                    ErrorKind::Invalid,
                    format!("can't determine the name servers: {error}; check /etc/resolv.conf"),
                )
            })?;
            Ok(Self::with_servers(config, servers, me).await)
        })
    }

    async fn with_servers(DnsConfig { name, every, .. }: DnsConfig, servers: NameServers, me: Option<String>) -> Self {
        let lookup = Arc::new(MemberResolver {
            name,
            servers,
            source: Mutex::default(),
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
        Self { lookup, _tasks: tasks }
    }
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
        let Found { source, addresses } = match self.look_up().await {
            Ok(None) => return tracing::warn!(%name, "DNS returned no members; keeping the current list"),
            Ok(Some(found)) => found,
            Err(error) => return tracing::warn!(%name, %error, "DNS lookup failed; keeping the current list"),
        };
        self.log_own_presence(&addresses);
        let members = addresses.into_iter().map(|address| Member::new(address.as_str(), address.as_str()));
        match Members::new(members) {
            Ok(members) => {
                *self.source.lock() = Some(source);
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

    /// Looks the members up over TCP. Falls back to UDP only if TCP fails and has not worked recently.
    async fn look_up(&self) -> Result<Option<Found>, NetError> {
        let source = self.source.lock().clone();
        let over = |protocol| self.servers.find_members(&self.name, protocol, source.as_ref());
        let note_tcp_response = |_: &Option<Found>| *self.last_tcp_response.lock() = Some(Instant::now());
        if self.last_tcp_response.lock().is_some_and(|answered| answered.elapsed() < PROTOCOL_STICKY_TIME) {
            // Do not fall back: a truncated UDP response would remove live members, whereas a failure keeps the current
            // list.
            return over(Protocol::Tcp).await.inspect(note_tcp_response);
        }
        let skip_tcp = self.retry_tcp_at.lock().is_some_and(|until| Instant::now() < until);
        if !skip_tcp && let Ok(Ok(found)) = timeout(TCP_TIME_MAX, over(Protocol::Tcp)).await {
            note_tcp_response(&found);
            return Ok(found);
        }
        let found = over(Protocol::Udp).await?;
        if !skip_tcp && found.is_some() {
            *self.retry_tcp_at.lock() = Some(Instant::now() + PROTOCOL_STICKY_TIME);
        }
        Ok(found)
    }
}
