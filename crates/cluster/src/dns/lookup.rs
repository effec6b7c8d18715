//! One lookup of the members: which names and record types to ask for, and what a failure means.
//!
//! This module walks the search domains itself, because the resolver moves on to the next domain after any failure and
//! reports only the last result. A failed query would then look like a name without A records, and the member list
//! would be replaced by the name's AAAA records or by another domain's records.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use hickory_resolver::{
    TokioResolver,
    config::{ConnectionConfig, NameServerConfig, ProtocolConfig, ResolverConfig, ResolverOpts},
    net::{NetError, runtime::TokioRuntimeProvider},
    proto::rr::{IntoName, Name, RData, RecordType},
    system_conf::read_system_conf,
};

use super::{DnsName, is_host};

/// How long to wait for a response before retrying the query.
const QUERY_TIME_MAX: Duration = Duration::from_secs(2);

/// The number of attempts per query.
const ATTEMPTS_MAX: usize = 2;

/// The members' addresses, and the fully qualified name that lists them.
pub(super) struct Found {
    pub(super) source: Name,
    pub(super) addresses: BTreeSet<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    Tcp,
    /// UDP, and TCP for a response that is flagged as truncated.
    Udp,
}

/// The name servers and search domains.
pub(super) struct NameServers {
    servers: Vec<NameServerConfig>,
    pub(super) search: Vec<Name>,
    pub(super) options: ResolverOpts,
}

impl NameServers {
    /// Uses `server`, or else the system's name servers.
    pub(super) fn new(server: Option<SocketAddr>) -> Result<Self, NetError> {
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
        // A resolver lasts for one lookup, so a cache would be of no use.
        options.cache_size = 0;
        // Allow UDP responses longer than 512 bytes.
        options.edns0 = true;
        let (domain, search, servers) = config.into_parts();
        Ok(Self { servers, search: domain.into_iter().chain(search).collect(), options })
    }

    /// Returns the first answer that lists members, or `None` if the name servers say that there are none.
    ///
    /// Fails if a query for the source of the `current` list fails. Other failures do not end the search, because some search domains
    /// never answer. But a name whose A records are unknown is not asked for AAAA records.
    pub(super) async fn find_members(
        &self,
        name: &DnsName,
        protocol: Protocol,
        current: Option<&Name>,
    ) -> Result<Option<Found>, NetError> {
        let (host, kinds) = match name {
            DnsName::Addresses { host, .. } => (host, &[RecordType::A, RecordType::AAAA][..]),
            DnsName::Services(name) => (name, &[RecordType::SRV][..]),
        };
        // Dropping the resolver closes its connections. A server that takes one at a time can then serve other nodes.
        let resolver = self.resolver(protocol)?;
        let (mut candidates, mut failure) = (self.candidates(&host.as_str().into_name()?), None);
        for &kind in kinds {
            for candidate in std::mem::take(&mut candidates) {
                let addresses: BTreeSet<String> = match resolver.lookup(candidate.clone(), kind).await {
                    Ok(found) => {
                        found.answers().iter().filter_map(|record| address(name, kind, &record.data)).collect()
                    }
                    Err(error) if error.is_no_records_found() => BTreeSet::new(),
                    Err(error) if current == Some(&candidate) => return Err(error),
                    Err(error) => {
                        failure = Some(error);
                        continue;
                    }
                };
                if !addresses.is_empty() {
                    return Ok(Some(Found { source: candidate, addresses }));
                }
                candidates.push(candidate);
            }
        }
        failure.map_or(Ok(None), Err)
    }

    /// Returns the fully qualified names that `name` may stand for, in the order of the search.
    fn candidates(&self, name: &Name) -> Vec<Name> {
        let mut absolute = name.clone();
        absolute.set_fqdn(true);
        let is_absolute_first = usize::from(name.num_labels()) > self.options.ndots || name.is_localhost();
        // A name that is too long for a domain cannot exist in it.
        let domains = self.search.iter().filter(|_| !name.is_fqdn());
        let searched = domains.filter_map(|domain| name.clone().append_domain(domain).ok());
        let mut names = Vec::new();
        for name in is_absolute_first.then(|| absolute.clone()).into_iter().chain(searched).chain([absolute]) {
            if !names.contains(&name) {
                names.push(name);
            }
        }
        names
    }

    fn resolver(&self, protocol: Protocol) -> Result<TokioResolver, NetError> {
        let mut servers = self.servers.clone();
        for server in servers.iter_mut().filter(|_| protocol == Protocol::Tcp) {
            server.connections.retain(|connection| matches!(connection.protocol, ProtocolConfig::Tcp));
        }
        let config = ResolverConfig::from_parts(None, Vec::new(), servers);
        let mut builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
        *builder.options_mut() = self.options.clone();
        builder.build()
    }
}

/// Returns the member's address in a record, if it is of the `kind` that was asked for.
fn address(name: &DnsName, kind: RecordType, data: &RData) -> Option<String> {
    match name {
        _ if data.record_type() != kind => None,
        DnsName::Addresses { port, .. } => Some(SocketAddr::new(data.ip_addr()?, *port).to_string()),
        DnsName::Services(_) => service_address(data),
    }
}

/// Returns the `host:port` of an SRV record.
pub(super) fn service_address(data: &RData) -> Option<String> {
    let RData::SRV(service) = data else { return None };
    let target = service.target.to_utf8();
    let host = target.trim_end_matches('.');
    // A target of "." means that the service is not available (RFC 2782). A DNS name may hold any byte, and one invalid
    // address would make the node reject the whole list.
    is_host(host).then(|| format!("{host}:{}", service.port))
}
