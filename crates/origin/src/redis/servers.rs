//! Connects to a single Redis server, the primary reported by Sentinel, or a cluster.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use larder_net::{
    CREDENTIALS_LEN_MAX,
    keys::{install_provider_if_missing, with_public_half},
    read_file,
};
use redis::{
    AsyncConnectionConfig, Client, ClientTlsConfig, Cmd, ConnectionAddr, ConnectionInfo, ErrorKind, FromRedisValue,
    IntoConnectionInfo, RedisError, TlsCertificates, TlsMode,
    aio::MultiplexedConnection,
    sentinel::{SentinelClient, SentinelClientBuilder, SentinelServerType},
};
use tokio::time::timeout;

use super::{
    RedisConfig,
    cluster::{ClusterClients, ClusterConnections},
    is_about_one_key,
};
use crate::ConfigError;

/// The connect timeout. It must leave time for the load within a `hard_timeout` of 10 s.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(5);

/// The default Sentinel port.
const SENTINEL_PORT: u16 = 26379;

pub(super) enum RedisServers {
    Standalone(Box<Client>),
    Sentinels {
        client: Box<SentinelClient>,
        is_tls: bool,
    },
    Cluster {
        client: Box<ClusterClients>,
        /// The nodes listed in the URL, with their certificates.
        seeds: Vec<ConnectionInfo>,
    },
}

/// A multiplexed connection shared by all requests.
#[derive(Clone)]
pub(super) enum RedisConnection {
    Single(MultiplexedConnection),
    Cluster(ClusterConnections),
}

impl RedisConnection {
    pub(super) const fn is_cluster(&self) -> bool {
        matches!(self, Self::Cluster(_))
    }

    pub(super) async fn read<T: FromRedisValue>(self, command: &Cmd) -> Result<T, RedisError> {
        match self {
            Self::Single(mut connection) => command.query_async(&mut connection).await,
            Self::Cluster(mut connections) => command.query_async(&mut connections.reads).await,
        }
    }

    pub(super) async fn write(self, command: &Cmd) -> Result<(), RedisError> {
        match self {
            Self::Single(mut connection) => command.exec_async(&mut connection).await,
            Self::Cluster(connections) => connections.write(command).await,
        }
    }
}

impl RedisServers {
    pub(super) fn from_config(config: &RedisConfig) -> Result<Self, ConfigError> {
        let fail = |message: &str| ConfigError::new("url", message);
        let default_port = config.sentinel.as_ref().map(|_| SENTINEL_PORT);
        let urls = split_url(&config.url, default_port);
        let servers: Result<Vec<ConnectionInfo>, _> =
            urls.iter().map(|url| url.as_str().into_connection_info()).collect();
        let servers = servers
            .map_err(|_| fail("must be the URL of a Redis server, such as redis://user:password@host:6379/0"))?;
        let is_tls = servers.iter().any(has_tls);
        if servers.iter().any(|server| matches!(server.addr(), ConnectionAddr::TcpTls { insecure: true, .. })) {
            return Err(fail("disables certificate verification: remove #insecure and set ca_file"));
        }
        let certificates = load_certificates(config)?;
        if certificates.is_some() && !is_tls {
            let setting = if config.ca_file.is_some() { "ca_file" } else { "cert_file" };
            return Err(ConfigError::new(setting, "requires TLS: begin the url with rediss://"));
        }
        let unusable = |_: RedisError| fail("is not a valid Redis URL");
        let client_of = |server: ConnectionInfo| match &certificates {
            Some(certificates) => Client::build_with_tls(server, certificates.clone()).map_err(unusable),
            None => Client::open(server).map_err(unusable),
        };
        match &config.sentinel {
            Some(_) if config.is_cluster => {
                Err(ConfigError::new("sentinel", "can't be combined with cluster: remove one of them"))
            }
            Some(name) => {
                let sentinels = build_sentinel_client(config, name, &servers, certificates);
                Ok(Self::Sentinels { client: Box::new(sentinels.map_err(unusable)?), is_tls })
            }
            None if config.is_cluster => {
                let seeds = servers.iter().map(|seed| Ok(client_of(seed.clone())?.get_connection_info().clone()));
                let seeds = seeds.collect::<Result<Vec<_>, ConfigError>>()?;
                let cluster = ClusterClients::new(&seeds, certificates.as_ref());
                let cluster = cluster.map_err(|_| fail("must have a host and a port for each cluster node"))?;
                Ok(Self::Cluster { client: Box::new(cluster), seeds })
            }
            None => {
                let [server] =
                    <[_; 1]>::try_from(servers).map_err(|_| fail("names several servers: set cluster or sentinel"))?;
                Ok(Self::Standalone(Box::new(client_of(server)?)))
            }
        }
    }

    pub(super) fn is_tls(&self) -> bool {
        match self {
            Self::Standalone(client) => has_tls(client.get_connection_info()),
            Self::Sentinels { is_tls, .. } => *is_tls,
            Self::Cluster { seeds, .. } => seeds.iter().any(has_tls),
        }
    }

    pub(super) async fn connect(&mut self) -> Result<RedisConnection, RedisError> {
        if self.is_tls() {
            install_provider_if_missing();
        }
        // Callers apply their own timeouts.
        let config = AsyncConnectionConfig::new().set_response_timeout(None).set_connection_timeout(None);
        let connecting = async {
            match self {
                Self::Standalone(client) => {
                    client.get_multiplexed_async_connection_with_config(&config).await.map(RedisConnection::Single)
                }
                Self::Sentinels { client, .. } => {
                    client.get_async_connection_with_config(&config).await.map(RedisConnection::Single)
                }
                Self::Cluster { client, .. } => client.connect().await.map(RedisConnection::Cluster),
            }
        };
        in_time(connecting).await
    }

    /// Connects, and fails unless the server answers a GET of `key`.
    pub(super) async fn connect_and_read(&mut self, key: &str) -> Result<RedisConnection, RedisError> {
        let connection = self.connect().await?;
        match in_time(connection.clone().read::<()>(redis::cmd("GET").arg(key))).await {
            Err(error) if !is_about_one_key(&error) => Err(error),
            _ => Ok(connection),
        }
    }
}

fn has_tls(server: &ConnectionInfo) -> bool {
    matches!(server.addr(), ConnectionAddr::TcpTls { .. })
}

async fn in_time<T>(step: impl Future<Output = Result<T, RedisError>>) -> Result<T, RedisError> {
    let timed_out = |_| Err(RedisError::from((ErrorKind::Io, "no connection within 5 s")));
    timeout(CONNECT_TIME_MAX, step).await.unwrap_or_else(timed_out)
}

/// Lists the servers of a URL, without its credentials.
pub(super) fn describe(url: &str) -> Box<str> {
    let servers = split_url(url, None).into_iter().filter_map(|url| url.into_connection_info().ok());
    servers.map(|server| server.addr().to_string()).collect::<Vec<_>>().join(",").into()
}

/// Returns the database and the credentials, which are the same for all hosts.
pub(super) fn login(url: &str) -> Option<redis::RedisConnectionInfo> {
    Some(split_url(url, None).pop()?.into_connection_info().ok()?.redis_settings().clone())
}

/// Splits a multi-host URL: `redis://user@a:1,b:2/0` becomes `redis://user@a:1/0` and `redis://user@b:2/0`.
fn split_url(url: &str, default_port: Option<u16>) -> Vec<String> {
    let Some((scheme, rest)) = url.split_once("://").filter(|(scheme, _)| !scheme.ends_with("unix")) else {
        return vec![url.to_owned()];
    };
    let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    let (user, hosts) = authority.split_at(authority.rfind('@').map_or(0, |at| at + 1));
    let url_of = |host: &str| {
        let has_port = host.rsplit(']').next().is_some_and(|end| end.contains(':'));
        let port = default_port.filter(|_| !has_port).map(|port| format!(":{port}")).unwrap_or_default();
        format!("{scheme}://{user}{host}{port}{path}")
    };
    hosts.split(',').map(url_of).collect()
}

fn build_sentinel_client(
    config: &RedisConfig,
    name: &str,
    servers: &[ConnectionInfo],
    certificates: Option<TlsCertificates>,
) -> Result<SentinelClient, RedisError> {
    let addresses = servers.iter().map(|server| server.addr().clone());
    let mut builder = SentinelClientBuilder::new(addresses, name, SentinelServerType::Master)?;
    let first = servers.first();
    if let Some(settings) = first.map(ConnectionInfo::redis_settings) {
        builder = builder.set_client_to_redis_db(settings.db()).set_client_to_redis_protocol(settings.protocol());
        if let Some(user) = settings.username() {
            builder = builder.set_client_to_redis_username(user);
        }
        if let Some(password) = settings.password() {
            builder = builder.set_client_to_redis_password(password);
        }
    }
    if let Some(password) = &config.sentinel_password {
        builder = builder.set_client_to_sentinel_password(password);
    }
    if first.is_some_and(has_tls) {
        builder = builder.set_client_to_redis_tls_mode(TlsMode::Secure);
    }
    if let Some(certificates) = certificates {
        builder = builder
            .set_client_to_redis_certificates(certificates.clone())
            .set_client_to_sentinel_certificates(certificates);
    }
    builder.build()
}

/// Reads the configured certificate and key files, if any.
fn load_certificates(config: &RedisConfig) -> Result<Option<TlsCertificates>, ConfigError> {
    let read =
        |setting, path: &Option<PathBuf>, label| path.as_deref().map(|path| read_pem(setting, path, label)).transpose();
    let root_cert = read("ca_file", &config.ca_file, "CERTIFICATE-----")?;
    let client_cert = read("cert_file", &config.cert_file, "CERTIFICATE-----")?;
    let client_key = read("key_file", &config.key_file, "PRIVATE KEY-----")?;
    let client_tls = match (client_cert, client_key) {
        (Some(client_cert), Some(key)) => {
            Some(ClientTlsConfig { client_key: with_public_half(&key, &client_cert).unwrap_or(key), client_cert })
        }
        (None, None) => None,
        (Some(_), None) => return Err(ConfigError::new("key_file", "is missing: cert_file requires it")),
        (None, Some(_)) => return Err(ConfigError::new("cert_file", "is missing: key_file requires it")),
    };
    let is_configured = root_cert.is_some() || client_tls.is_some();
    Ok(is_configured.then_some(TlsCertificates { client_tls, root_cert }))
}

/// Reads a PEM file and checks that it contains the expected section label.
fn read_pem(setting: &'static str, path: &Path, label: &str) -> Result<Vec<u8>, ConfigError> {
    let fail = |reason: &dyn std::fmt::Display| {
        ConfigError::new(setting, format!("{} is not a readable PEM file: {reason}", path.display()))
    };
    let text = read_file(path, CREDENTIALS_LEN_MAX).map_err(|error| fail(&error))?;
    if !text.windows(label.len()).any(|found| found == label.as_bytes()) {
        return Err(fail(&format_args!("it has no \"{}\"", label.trim_end_matches('-'))));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn multi_host_url_is_split_into_one_url_per_host() {
        let parts = |url, port| split_url(url, port).join(" ");
        assert_eq!(parts("redis://u:p@a:1,[::1]:2/3?x", None), "redis://u:p@a:1/3?x redis://u:p@[::1]:2/3?x");
        assert_eq!(parts("rediss://a,[::1],b:2", Some(9)), "rediss://a:9 rediss://[::1]:9 rediss://b:2");
        assert_eq!(parts("redis+unix:///a,b", None), "redis+unix:///a,b");
        assert_eq!(parts("a,b", None), "a,b");
    }
}
