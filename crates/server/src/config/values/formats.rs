//! Validators for string values such as names, hosts, members and gossip keys.

use std::fmt;

use base64::{Engine, prelude::BASE64_STANDARD};
use larder::cluster::{
    dns::DnsName,
    gossip::{KEY_LEN, KEYS_MAX},
};

use super::{
    indirect,
    kind::{CheckedText, Describe, ScalarKind, ValueError},
};
use crate::config::{document::RawValue, effective::HIDDEN};

/// The longest node name, zone or host name, in bytes; a DNS name has at most 253.
const NAME_BYTES_MAX: usize = 253;

/// `[a-z0-9][a-z0-9_-]{0,63}`.
pub(crate) const GROUP_NAME: CheckedText = CheckedText {
    expected: "a group's name: a lower-case letter or a digit first, then lower-case letters, digits, \"_\" and \"-\", 64 in all",
    is_valid: |text| larder_core::check_group_name(text).is_ok(),
};

pub(crate) const NODE_NAME: CheckedText = CheckedText {
    expected: "a name of letters, digits, \".\", \"_\", \"-\", \":\", \"[\" and \"]\"",
    is_valid: is_node_name,
};

pub(crate) const HOST: CheckedText =
    CheckedText { expected: "a host name or an IP address, without a port", is_valid: is_host };

pub(crate) const SEED: CheckedText =
    CheckedText { expected: r#"a host and a port such as "10.0.0.1:5275""#, is_valid: is_host_and_port };

pub(crate) const CLIENT_ADDRESS: CheckedText =
    CheckedText { expected: r#"a host and a port such as "cache-1.example.com:6380""#, is_valid: is_host_and_port };

pub(crate) const ETCD: CheckedText =
    CheckedText { expected: "the URL of an etcd member such as \"http://127.0.0.1:2379\"", is_valid: is_bare_url };

pub(crate) const ETCD_PREFIX: CheckedText =
    CheckedText { expected: "a key prefix such as \"/larder/\", at most 253 bytes", is_valid: is_label };

pub(crate) const CONSUL: CheckedText =
    CheckedText { expected: "the URL of a Consul agent such as \"http://127.0.0.1:8500\"", is_valid: is_bare_url };

pub(crate) const CONSUL_SERVICE: CheckedText =
    CheckedText { expected: "the name of a service: letters, digits and \"-\", at most 63", is_valid: is_service_name };

pub(crate) const LABEL: CheckedText =
    CheckedText { expected: "a word of at most 253 bytes, without control characters", is_valid: is_label };

pub(crate) const SELECT: CheckedText = CheckedText {
    expected: "an SQL statement in which $1 stands for the key, or one without parameters",
    is_valid: is_select,
};

pub(crate) const SQL: CheckedText =
    CheckedText { expected: "an SQL statement in which $1 stands for the key", is_valid: is_sql };

pub(crate) const KEY_PATTERN: CheckedText =
    CheckedText { expected: "the form of a key, such as \"{category}:{page}\"", is_valid: is_label };

pub(crate) const UPSERT: CheckedText = CheckedText {
    expected: "an SQL statement in which $1 stands for the key, $2 for the value and, if it is there, $3 for the version",
    is_valid: is_upsert,
};

pub(crate) const DELETE: CheckedText = CheckedText {
    expected: "an SQL statement in which $1 stands for the key and, if it is there, $3 for the version",
    is_valid: is_sql,
};

pub(crate) const DATABASE: CheckedText =
    CheckedText { expected: "the path of a database file, such as \"users.db\"", is_valid: is_database };

/// Colons and brackets are allowed because DNS discovery names members by their addresses.
fn is_node_name(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-:[]".contains(&byte);
    (1..=NAME_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_allowed)
}

fn is_host(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    text.parse::<std::net::IpAddr>().is_ok()
        || ((1..=NAME_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_allowed))
}

fn is_label(text: &str) -> bool {
    text.len() <= NAME_BYTES_MAX && !text.chars().any(char::is_control)
}

/// Accepts an HTTP(S) URL that has only a host and an optional port.
fn is_bare_url(text: &str) -> bool {
    text.parse::<http::Uri>().is_ok_and(|uri| {
        let is_bare = uri.path_and_query().is_none_or(|path| path == "/") && !text.contains('@');
        is_bare && uri.authority().is_some_and(is_valid_authority) && matches!(uri.scheme_str(), Some("http" | "https"))
    })
}

/// Returns whether `authority` has a host and, if it has a port, a valid one. HTTP clients would silently use a
/// different port for one above 65535.
pub(crate) fn is_valid_authority(authority: &http::uri::Authority) -> bool {
    let host = authority.host();
    let is_host_alone = authority.as_str().rsplit_once('@').map_or(authority.as_str(), |(_, host)| host) == host;
    !host.is_empty() && (is_host_alone || authority.port_u16().is_some_and(|port| port > 0))
}

fn is_service_name(text: &str) -> bool {
    (1..=63).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

fn is_database(text: &str) -> bool {
    !text.is_empty() && !text.contains('\0')
}

fn is_sql(text: &str) -> bool {
    uses_parameter(text, "$1")
}

fn is_select(text: &str) -> bool {
    let has_parameter = text.split('$').skip(1).any(|rest| rest.starts_with(|next: char| next.is_ascii_digit()));
    is_sql(text) || !has_parameter && !text.trim().is_empty()
}

fn is_upsert(text: &str) -> bool {
    uses_parameter(text, "$1") && uses_parameter(text, "$2")
}

fn uses_parameter(sql: &str, parameter: &str) -> bool {
    let digit = |next: char| next.is_ascii_digit();
    sql.match_indices(parameter).any(|(at, _)| !sql[at + parameter.len()..].starts_with(digit))
}

/// Returns whether `text` is a host with a nonzero port, such as `web1:5274`, `10.0.0.1:5274` or `[::1]:5274`.
pub(crate) fn is_host_and_port(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(inner) => inner.parse::<std::net::Ipv6Addr>().is_ok(),
        None => is_host(host) && !host.contains(':'),
    };
    host && port.bytes().all(|byte| byte.is_ascii_digit()) && port.parse::<u16>().is_ok_and(|port| port > 0)
}

/// A member of a static cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct MemberConfig {
    /// The member's name, unique in the cluster.
    pub(crate) name: String,
    /// The member's address as configured: `host:port`, or a URL with `ring = "groupcache"`.
    pub(crate) address: String,
}

/// Parses a member written as `name=address`.
pub(crate) struct MemberEntry;

impl Describe for MemberEntry {
    fn expected(&self) -> String {
        r#"NAME=ADDRESS such as "a=10.0.0.1:5274""#.to_owned()
    }
}

impl ScalarKind for MemberEntry {
    type Value = MemberConfig;

    fn parse(&self, value: &RawValue) -> Result<MemberConfig, ValueError> {
        let RawValue::Text(text) = value else { return Err(ValueError::Unexpected) };
        match text.split_once('=') {
            // The address format depends on the ring, so rules.rs checks it.
            Some((name, address)) if is_node_name(name) && !address.is_empty() => {
                Ok(MemberConfig { name: name.to_owned(), address: address.to_owned() })
            }
            _ => Err(ValueError::Unexpected),
        }
    }
}

/// The shared secret for gossip, or several while one replaces another. Redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct GossipKey(Vec<Option<[u8; KEY_LEN]>>);

impl GossipKey {
    pub(crate) fn all(&self) -> Vec<Option<[u8; KEY_LEN]>> {
        self.0.clone()
    }
}

impl fmt::Debug for GossipKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("GossipKey(…)")
    }
}

/// Parses a [`GossipKey`] from base64. Several keys are an array, or text that separates them by commas or lines.
pub(crate) struct GossipKeyText;

impl Describe for GossipKeyText {
    fn expected(&self) -> String {
        format!("{KEY_LEN} bytes in base64, or a list of up to {KEYS_MAX} such keys")
    }

    fn type_and_range(&self) -> String {
        self.expected()
    }
}

impl ScalarKind for GossipKeyText {
    type Value = GossipKey;

    fn parse(&self, value: &RawValue) -> Result<GossipKey, ValueError> {
        // Do not quote an invalid key, since it may differ from the real one by a single character.
        let invalid = || ValueError::Custom(format!("expected {}", self.expected()));
        let values = match value {
            RawValue::Array(elements) => elements.iter().map(|element| &element.value).collect(),
            value => vec![value],
        };
        let mut keys = Vec::new();
        for value in values {
            let fetched = indirect::resolve(value).map_err(ValueError::Custom)?;
            let (RawValue::Text(text) | RawValue::Fetched { text, .. }) = fetched.as_ref().unwrap_or(value) else {
                return Err(invalid());
            };
            for word in text.split([',', '\n']).map(str::trim).filter(|word| !word.is_empty()) {
                let decode = || BASE64_STANDARD.decode(word).ok()?.try_into().ok();
                keys.push(if word == "none" { None } else { Some(decode().ok_or_else(invalid)?) });
            }
        }
        let is_valid = keys.len() <= KEYS_MAX && keys.iter().any(Option::is_some);
        is_valid.then_some(GossipKey(keys)).ok_or_else(invalid)
    }

    fn redact(&self, _: &str) -> String {
        HIDDEN.to_owned()
    }
}

/// Parses a [`DnsName`].
pub(crate) struct DnsNameText;

impl Describe for DnsNameText {
    fn expected(&self) -> String {
        r#"HOST:PORT such as "larder.default.svc:5274", or the name of SRV records such as "_larder._tcp.example.com""#
            .to_owned()
    }
}

impl ScalarKind for DnsNameText {
    type Value = DnsName;

    fn parse(&self, value: &RawValue) -> Result<DnsName, ValueError> {
        let RawValue::Text(text) = value else { return Err(ValueError::Unexpected) };
        text.parse().map_err(|_| ValueError::Unexpected)
    }
}
