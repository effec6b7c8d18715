//! Parses PostgreSQL connection strings as produced by libpq, hosting providers and other tools.

use std::{borrow::Cow, iter::Peekable, net::IpAddr, path::PathBuf, str::Chars};

use percent_encoding::percent_decode_str;
use tokio_postgres::{
    Config,
    config::{ChannelBinding, SslMode, SslNegotiation},
};

use super::role::ServerRole;
use crate::{ConfigError, tls::TlsUsage};

/// The default `application_name`, shown in the server's list of connections.
const APPLICATION_NAME: &str = "larder";

/// The longest parameter name that an error message may quote. A longer one may be part of a password.
const SHOWN_LEN_MAX: usize = 32;

/// The hosts and TLS settings from a connection string.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct PostgresUrl {
    /// One configuration per host, in the order they are tried.
    pub(super) hosts: Vec<Config>,
    /// Whether new connections rotate among the hosts instead of always trying the first.
    pub(super) is_load_balanced: bool,
    /// The URL's `target_session_attrs`, if it has that parameter.
    pub(super) role: Option<ServerRole>,
    pub(super) security: PostgresTlsOptions,
}

/// The TLS settings from a connection string.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct PostgresTlsOptions {
    pub(super) mode: TlsUsage,
    /// Whether to verify the host name as well as the certificate chain.
    pub(super) checks_name: bool,
    /// Whether to bind authentication to the server's certificate.
    pub(super) uses_channel_binding: bool,
    /// Whether to start the TLS handshake immediately, without negotiating it first.
    pub(super) is_direct: bool,
    /// The path given by `sslrootcert`.
    pub(super) ca_file: Option<PathBuf>,
}

/// The values of the `sslmode` parameter.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LibpqSslMode {
    Disable,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

/// Accumulates the parameters of a connection string during parsing.
#[derive(Default)]
struct UrlParser {
    /// Parameters passed on to tokio-postgres, in `key='value'` form.
    passthrough: String,
    user: Option<String>,
    /// Stored as bytes, because a password need not be UTF-8.
    password: Option<Vec<u8>>,
    fallback_name: Option<String>,
    hosts: Vec<String>,
    addresses: Vec<IpAddr>,
    ports: Vec<u16>,
    mode: Option<LibpqSslMode>,
    ca_file: Option<PathBuf>,
    is_load_balanced: bool,
    role: Option<ServerRole>,
}

fn url_error(message: impl Into<Box<str>>) -> ConfigError {
    ConfigError::new("url", message)
}

fn not_a_url() -> ConfigError {
    url_error("must be the URL of a PostgreSQL database, such as postgres://user:password@host/database")
}

impl PostgresUrl {
    /// Parses a URL or a libpq keyword/value string (`host=… dbname=…`).
    pub(super) fn parse(url: &str) -> Result<Self, ConfigError> {
        let mut parser = UrlParser::default();
        match ["postgres://", "postgresql://"].iter().find_map(|scheme| url.strip_prefix(scheme)) {
            Some(rest) => parser.parse_url(rest)?,
            None => parser.parse_keywords(url)?,
        }
        parser.finish()
    }

    /// Returns whether there is only one host name and port, even if `hostaddr` gives it several addresses.
    pub(super) fn has_one_name(&self) -> bool {
        let has_same_name = |left: &Config, right: &Config| {
            let is_named = !left.get_hosts().is_empty();
            is_named && left.get_hosts() == right.get_hosts() && left.get_ports() == right.get_ports()
        };
        self.hosts.windows(2).all(|pair| has_same_name(&pair[0], &pair[1]))
    }
}

impl UrlParser {
    fn parse_url(&mut self, url: &str) -> Result<(), ConfigError> {
        let (login, url) = url
            .split_once('@')
            .filter(|(before, _)| !ends_in_query_value(before))
            .map_or((None, url), |(login, url)| (Some(login), url));
        if let Some(login) = login {
            let (user, password) = login.split_once(':').map_or((login, None), |(user, rest)| (user, Some(rest)));
            self.user = Some(decode(user)?.into_owned());
            self.password = password.map(|password| percent_decode_str(password).collect());
        }
        self.parse_after_login(url)
    }

    /// Parses the hosts, database and query parameters of a URL.
    fn parse_after_login(&mut self, url: &str) -> Result<(), ConfigError> {
        let (url, parameters) = url.split_once('?').unwrap_or((url, ""));
        let (hosts, database) = url.split_once('/').unwrap_or((url, ""));
        if hosts.contains('@') {
            return Err(url_error("has an @ in its user or password: write it as %40"));
        }
        for host in hosts.split(',').filter(|_| !hosts.is_empty()) {
            // IPv6 addresses are bracketed because they contain colons.
            let (host, port) = match host.strip_prefix('[').and_then(|host| host.split_once(']')) {
                Some((address, rest)) => (address, rest.strip_prefix(':')),
                None => host.split_once(':').map_or((host, None), |(host, port)| (host, Some(port))),
            };
            self.hosts.push(decode(host)?.into_owned());
            self.set("port", port.unwrap_or_default())?;
        }
        if !database.is_empty() {
            self.set("dbname", &decode(database)?)?;
        }
        for parameter in parameters.split('&').filter(|parameter| !parameter.is_empty()) {
            let (name, value) = parameter.split_once('=').ok_or_else(not_a_url)?;
            // Query parameters override the host and port, as in `postgres://user@localhost/users?host=/cloudsql/…`.
            match name {
                "host" => self.hosts.clear(),
                "port" => self.ports.clear(),
                _ => {}
            }
            self.set(&decode(name)?, &decode(value)?)?;
        }
        Ok(())
    }

    fn parse_keywords(&mut self, input: &str) -> Result<(), ConfigError> {
        let mut input = input.chars().peekable();
        loop {
            while input.next_if(|next| next.is_whitespace()).is_some() {}
            if input.peek().is_none() {
                return Ok(());
            }
            let mut name = String::new();
            while let Some(next) = input.next_if(|next| *next != '=') {
                name.push(next);
            }
            input.next().ok_or_else(not_a_url)?;
            while input.next_if(|next| next.is_whitespace()).is_some() {}
            let value = parse_value(&mut input).ok_or_else(not_a_url)?;
            self.set(name.trim_end(), &value)?;
        }
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), ConfigError> {
        let invalid_value =
            |expected: &str| url_error(format!("has a {name} that can't be used: it can be {expected}"));
        match name {
            "password" => self.password = Some(value.into()),
            "user" => self.user = Some(value.to_owned()),
            "host" => self.hosts.extend(value.split(',').map(str::to_owned)),
            "hostaddr" => {
                for address in value.split(',') {
                    self.addresses.push(address.parse().map_err(|_| invalid_value("comma-separated IP addresses"))?);
                }
            }
            "port" => {
                for port in value.split(',') {
                    let port = if port.is_empty() { "5432" } else { port };
                    self.ports
                        .push(port.parse().map_err(|_| invalid_value("comma-separated numbers from 1 to 65535"))?);
                }
            }
            "sslmode" => {
                self.mode = Some(match value {
                    "disable" => LibpqSslMode::Disable,
                    "allow" | "prefer" => LibpqSslMode::Prefer,
                    "require" => LibpqSslMode::Require,
                    "verify-ca" => LibpqSslMode::VerifyCa,
                    "verify-full" => LibpqSslMode::VerifyFull,
                    _ => return Err(invalid_value("disable, prefer, require, verify-ca or verify-full")),
                });
            }
            "sslrootcert" if value == "system" => self.mode = Some(LibpqSslMode::VerifyFull),
            "sslrootcert" => self.ca_file = Some(value.into()),
            "fallback_application_name" => self.fallback_name = Some(value.to_owned()),
            "load_balance_hosts" => {
                self.is_load_balanced = match value {
                    "random" => true,
                    "disable" => false,
                    _ => return Err(invalid_value("disable or random")),
                };
            }
            "target_session_attrs" => {
                let invalid = || invalid_value("any, read-write, read-only, primary or standby");
                self.role = Some(ServerRole::parse(value).ok_or_else(invalid)?);
            }
            "keepalives_count" => self.pass_through("keepalives_retries", value)?,
            "dbname"
            | "options"
            | "application_name"
            | "channel_binding"
            | "connect_timeout"
            | "tcp_user_timeout"
            | "keepalives"
            | "keepalives_idle"
            | "keepalives_interval"
            | "keepalives_retries"
            | "sslnegotiation" => {
                self.pass_through(name, value)?;
            }
            // Safe to ignore: we always use UTF-8 without Kerberos or compression, and detect poolers automatically.
            "gssencmode" if value != "require" => {}
            "client_encoding" if ["utf8", "utf-8", "auto"].contains(&&*value.to_ascii_lowercase()) => {}
            "sslcompression" | "sslsni" | "pgbouncer" => {}
            _ => return Err(unsupported_parameter(name)),
        }
        Ok(())
    }

    /// Validates a parameter and saves it for tokio-postgres.
    fn pass_through(&mut self, name: &str, value: &str) -> Result<(), ConfigError> {
        let pair = format!("{name}='{}' ", value.replace('\\', r"\\").replace('\'', r"\'"));
        if pair.parse::<Config>().is_err() {
            return Err(url_error(format!("has a {name} that can't be used: see PostgreSQL's documentation of it")));
        }
        self.passthrough.push_str(&pair);
        Ok(())
    }

    fn finish(self) -> Result<PostgresUrl, ConfigError> {
        let mut common: Config = self.passthrough.parse().map_err(|_| not_a_url())?;
        if let Some(user) = &self.user {
            common.user(user);
        }
        if let Some(password) = &self.password {
            common.password(password);
        }
        if common.get_application_name().is_none() {
            common.application_name(self.fallback_name.as_deref().unwrap_or(APPLICATION_NAME));
        }
        let len = self.hosts.len().max(self.addresses.len());
        if len == 0 || self.hosts.iter().any(String::is_empty) {
            return Err(url_error("must name a host, or a socket directory"));
        }
        let fits = |count: usize| count == 0 || count == len;
        if !fits(self.hosts.len()) || !fits(self.addresses.len()) || !(fits(self.ports.len()) || self.ports.len() == 1)
        {
            return Err(url_error("must have one port and one hostaddr per host, if it lists any"));
        }
        // With only `hostaddr` there is no name to verify, so TLS must be requested explicitly.
        let is_local = self.hosts.iter().all(|host| is_local_host(host));
        let mode = self.mode.unwrap_or(if is_local { LibpqSslMode::Disable } else { LibpqSslMode::Prefer });
        let (ssl_mode, wanted) = match mode {
            LibpqSslMode::Disable => (SslMode::Disable, TlsUsage::Never),
            LibpqSslMode::Prefer => (SslMode::Prefer, TlsUsage::IfOffered),
            LibpqSslMode::Require | LibpqSslMode::VerifyCa | LibpqSslMode::VerifyFull => {
                (SslMode::Require, TlsUsage::Always)
            }
        };
        common.ssl_mode(ssl_mode);
        let uses_channel_binding = common.get_channel_binding() == ChannelBinding::Require;
        if uses_channel_binding && mode == LibpqSslMode::Disable {
            return Err(url_error("has channel_binding=require, which needs TLS: add sslmode=require, or remove it"));
        }
        let hosts = (0..len).map(|index| {
            let mut config = common.clone();
            if let Some(host) = self.hosts.get(index) {
                config.host(host);
            }
            if let Some(address) = self.addresses.get(index) {
                config.hostaddr(*address);
            }
            if let Some(port) = self.ports.get(index).or(self.ports.first()) {
                config.port(*port);
            }
            config
        });
        let security = PostgresTlsOptions {
            mode: wanted,
            checks_name: mode != LibpqSslMode::VerifyCa,
            uses_channel_binding,
            is_direct: common.get_ssl_negotiation() == SslNegotiation::Direct,
            ca_file: self.ca_file,
        };
        Ok(PostgresUrl { hosts: hosts.collect(), is_load_balanced: self.is_load_balanced, role: self.role, security })
    }
}

/// Returns whether the text before a URL's first `@` ends in a query parameter's value, as `db/app?user=me` does.
///
/// Passwords may contain an unescaped `/` or `?`, so the text counts as a login unless it has valid hosts and ports and
/// ends in a supported parameter.
fn ends_in_query_value(text: &str) -> bool {
    let Some((location, query)) = text.split_once('?') else { return false };
    let parameter = query.rsplit_once('&').map_or(query, |(_, last)| last);
    // Like libpq, read `a:1?user=b` as a user and a password.
    let is_login = location.contains(':') && !location.contains('/');
    !is_login
        && !parameter.is_empty()
        && UrlParser::default().parse_after_login(&format!("{location}?{parameter}")).is_ok()
}

/// Returns the error for an unsupported parameter, with advice on what to use instead.
fn unsupported_parameter(name: &str) -> ConfigError {
    let advice = match name {
        "schema" | "currentSchema" | "search_path" => {
            "remove it, and name the schema in the statements or write options=-csearch_path=NAME"
        }
        "sslcert" | "sslkey" | "sslpassword" => "remove it and authenticate with a password",
        "ssl" | "sslaccept" | "tls" => "write sslmode=require instead",
        "connection_limit" | "pool_size" | "max_connections" => "remove it, and set connections next to url",
        "service" | "servicefile" | "passfile" => "copy the settings from that file into the URL",
        _ => "remove it",
    };
    // If a password contains an unescaped ? or &, this name may be part of it and must not be shown.
    let is_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
    let shown = if is_name && name.len() <= SHOWN_LEN_MAX { name } else { "with an odd name" };
    url_error(format!("has a parameter {shown} that is not supported: {advice}"))
}

fn is_local_host(host: &str) -> bool {
    host.starts_with('/') || host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

fn decode(text: &str) -> Result<Cow<'_, str>, ConfigError> {
    percent_decode_str(text).decode_utf8().map_err(|_| not_a_url())
}

/// Parses one value of a keyword/value string, which may be quoted.
fn parse_value(input: &mut Peekable<Chars<'_>>) -> Option<String> {
    let is_quoted = input.next_if_eq(&'\'').is_some();
    let mut value = String::new();
    loop {
        match input.peek() {
            Some('\'') if is_quoted => {
                input.next();
                return Some(value);
            }
            None if is_quoted => return None,
            None => return Some(value).filter(|value| !value.is_empty()),
            Some(next) if next.is_whitespace() && !is_quoted => return Some(value).filter(|value| !value.is_empty()),
            Some('\\') => {
                input.next();
                value.extend(input.next());
            }
            Some(_) => value.extend(input.next()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tokio_postgres::config::Host;

    use super::*;

    fn parse(url: &str) -> PostgresUrl {
        PostgresUrl::parse(url).unwrap_or_else(|error| panic!("{url}: {error}"))
    }

    #[test]
    fn urls_from_hosting_providers_are_parsed() {
        let url = "postgresql://me:p%40ss@ep-x-pooler.eu.neon.tech/neondb?sslmode=require&channel_binding=require";
        let PostgresUrl { hosts, security, is_load_balanced, .. } = parse(url);
        let [host] = &hosts[..] else { panic!("{hosts:?}") };
        assert_eq!(host.get_hosts(), [Host::Tcp("ep-x-pooler.eu.neon.tech".to_owned())]);
        assert_eq!((host.get_user(), host.get_password()), (Some("me"), Some(&b"p@ss"[..])));
        assert_eq!((host.get_dbname(), host.get_application_name()), (Some("neondb"), Some("larder")));
        assert!(
            security.uses_channel_binding
                && security.checks_name
                && security.mode == TlsUsage::Always
                && !is_load_balanced
        );

        let url = "postgres://u@db:6543/app?sslmode=verify-ca&sslrootcert=%2Fetc%2Frds.pem&application_name=shop&options=-c%20geqo%3Doff&pgbouncer=true&gssencmode=disable";
        let PostgresUrl { hosts, security, .. } = parse(url);
        assert_eq!((hosts[0].get_ports(), hosts[0].get_options()), (&[6543][..], Some("-c geqo=off")));
        assert_eq!(hosts[0].get_application_name(), Some("shop"));
        assert!(!security.checks_name && security.ca_file.as_deref() == Some(Path::new("/etc/rds.pem")));
        let target = parse("postgres://u:p@localhost/app?host=/cloudsql/shop:eu:main&port=6543");
        assert_eq!(target.hosts[0].get_hosts(), [Host::Unix("/cloudsql/shop:eu:main".into())]);
        assert_eq!((target.hosts.len(), target.hosts[0].get_ports()), (1, &[6543][..]));
        assert!(parse("postgres://u@db/app?sslrootcert=system").security.mode == TlsUsage::Always);
    }

    #[test]
    fn at_sign_ends_the_login_unless_it_is_in_a_query_parameter() {
        for password in ["p/ss", "p?ss", "1/2", "1/?", "1/a?b=c", "1?user=x", "p/a?user=x", "1/a?user=x&"] {
            let host = &parse(&format!("postgres://me:{password}@db/app")).hosts[0];
            assert_eq!((host.get_user(), host.get_password()), (Some("me"), Some(password.as_bytes())));
        }
        for url in [
            "postgres://other:secret@db/app?user=me@corp",
            "postgres://db/app?user=me@corp",
            "postgres://db?user=me@corp",
            "postgres://db:6543/app?sslmode=require&password=@p@ss&user=me@corp",
            "postgres:///app?user=me@corp&host=db",
        ] {
            let host = &parse(url).hosts[0];
            assert_eq!(host.get_hosts(), [Host::Tcp("db".to_owned())], "{url}");
            assert_eq!(host.get_user(), Some("me@corp"), "{url}");
        }
    }

    #[test]
    fn each_host_gets_its_own_config() {
        let target = parse("postgres://u@a:1,b,[::1]:3/app?target_session_attrs=primary&load_balance_hosts=random");
        let hosts = target.hosts.iter().map(|host| (host.get_hosts()[0].clone(), host.get_ports()[0]));
        let expected = [("a", 1), ("b", 5432), ("::1", 3)].map(|(host, port)| (Host::Tcp(host.to_owned()), port));
        assert_eq!(hosts.collect::<Vec<_>>(), expected);
        assert!(target.is_load_balanced && target.role == Some(ServerRole::Primary));
        let target = parse(r"host=a,b hostaddr=127.0.0.1,127.0.0.2 port = 7 password='it\'s \\ it' user=u");
        assert_eq!(target.hosts[1].get_hostaddrs(), ["127.0.0.2".parse::<IpAddr>().unwrap()]);
        assert_eq!((target.hosts[1].get_ports(), target.hosts[1].get_password()), (&[7][..], Some(&br"it's \ it"[..])));
    }

    #[test]
    fn tls_defaults_to_off_only_for_local_or_unnamed_hosts() {
        for url in [
            "postgres://u@localhost/d",
            "postgres://127.0.0.1",
            "host=/run/postgresql",
            "postgres:///d?host=/run",
            "hostaddr=10.0.0.1",
        ] {
            assert_eq!(parse(url).security.mode, TlsUsage::Never, "{url}");
        }
        for url in ["postgres://u@db/d", "postgres://localhost,db/d", "hostaddr=10.0.0.1 sslmode=prefer"] {
            assert_eq!(parse(url).security.mode, TlsUsage::IfOffered, "{url}");
        }
    }

    #[test]
    fn unsupported_parameter_is_reported_with_advice() {
        for (parameter, expected) in [
            ("schema=public", "a parameter schema that is not supported: remove it, and name the schema"),
            ("connection_limit=5", "connection_limit that is not supported: remove it, and set connections"),
            ("sslcert=me.pem", "sslcert that is not supported: remove it and authenticate with a password"),
            ("ssl=true", "ssl that is not supported: write sslmode=require"),
            ("supa=base", "a parameter supa that is not supported: remove it"),
            ("sslmode=no-verify", "a sslmode that can't be used: it can be disable, prefer, require, verify-ca"),
            ("target_session_attrs=prefer-standby", "target_session_attrs that can't be used"),
            ("connect_timeout=soon", "a connect_timeout that can't be used"),
            ("channel_binding=require&sslmode=disable", "needs TLS: add sslmode=require"),
            ("sec%20ret=1", "a parameter with an odd name"),
        ] {
            let error = PostgresUrl::parse(&format!("postgres://me:hunter2@db/app?{parameter}")).unwrap_err();
            assert_eq!(error.setting(), "url");
            assert!(error.message().contains(expected) && !error.message().contains("hunter2"), "{error}");
        }
        let error = PostgresUrl::parse("postgres://me:p@ss@db/app").unwrap_err();
        assert!(error.message().contains("write it as %40"), "{error}");
    }
}
