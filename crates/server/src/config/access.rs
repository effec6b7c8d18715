//! The keys of `[security]`, and the parser for its tokens.

use std::path::PathBuf;

use data_encoding::HEXLOWER_PERMISSIVE;
use larder::peer::security::{
    CertificateFiles, NODE_NAMES_MAX, Permission, TOKENS_MAX, Token, is_group_pattern, is_node_name,
};
use larder_core::GROUPS_MAX;

use super::{
    Secret,
    difference::Differences,
    document::{RawEntry, RawValue},
    effective::HIDDEN,
    error::ValidationErrors,
    keys::PEM_FILE,
    section::{Default, KeyDefinition, KeyPresence, Mandatory, Optional, Reader, Section, section},
    values::{
        containers::{List, Nested},
        indirect,
        kind::{Boolean, CheckedText, Choice, Describe, Keyword, ScalarKind, SubTable, ValueError, ValueKind},
    },
};

/// A token shorter than this draws a warning. Sixteen random characters hold about 96 bits.
pub(super) const TOKEN_LEN_ADVISED: usize = 16;

const NODE_NAME: CheckedText = CheckedText {
    expected: r#"a host name such as "*.larder.svc", an IP address, or a SPIFFE ID such as "spiffe://example.org/larder""#,
    is_valid: is_node_name,
};

const TOKEN_NAME: CheckedText =
    CheckedText { expected: r#"a name of up to 64 letters, digits, ".", "_" and "-""#, is_valid: Token::is_valid_name };

const GROUP_PATTERN: CheckedText =
    CheckedText { expected: r#"a group's name, or the start of one followed by "*""#, is_valid: is_group_pattern };

const PERMISSION: Choice<Permission> = Choice(&[
    Keyword("read", Permission::Read),
    Keyword("write", Permission::Write),
    Keyword("lock", Permission::Lock),
    Keyword("metrics", Permission::Metrics),
    Keyword("admin", Permission::Admin),
]);

/// The most entries of `may`. There are five permissions, and repeating one does no harm.
const PERMISSIONS_MAX: usize = 16;

section! {
    /// Certificates and tokens. A listener beyond loopback needs both, or `insecure`. See
    /// [tls.md](../operating/tls.md).
    pub(crate) struct AccessConfig {
        /// A PEM file with this node's certificate, followed by its chain. All TCP listeners and all calls to other
        /// nodes then use TLS. The node reloads the three files when they change.
        cert: Option<PathBuf> = PEM_FILE, Optional("no TLS");
        /// The private key of `cert`.
        key: Option<PathBuf> = PEM_FILE, Optional("no TLS");
        /// The CA that signs the nodes' certificates. The file may hold several CAs during a rotation.
        ca: Option<PathBuf> = PEM_FILE, Optional("no TLS");
        /// The names or SPIFFE IDs that identify a node's certificate; `*` matches one label, or an ID's last segment. If
        /// empty, a certificate must bear the host of a member's address.
        node_names: Vec<String> = List { element: NODE_NAME, len_max: NODE_NAMES_MAX }, Default("[]");
        /// Whether `/metrics` needs no token.
        open_metrics: bool = Boolean, Default("false"), live;
        /// Allows listening beyond loopback without TLS and tokens, and under any host name, so that any client can
        /// read, write and stop the node. Together with `cert`, it lets a running cluster move to TLS: TLS and plain
        /// connections are both accepted, tokens are optional, and calls try TLS first.
        insecure: bool = Boolean, Default("false");
        /// The clients' tokens.
        tokens: Vec<ConfiguredToken> = TokenList, Default("[]"), live;
    }
}

impl AccessConfig {
    pub(crate) fn files(&self) -> Option<CertificateFiles> {
        Some(CertificateFiles::new(self.cert.as_ref()?, self.key.as_ref()?, self.ca.as_ref()?))
    }

    pub(crate) fn tokens(&self) -> Vec<Token> {
        self.tokens.iter().map(|configured| configured.token.clone()).collect()
    }
}

section! {
    /// One token. Without any, every caller may do everything. A reload adds, changes and removes tokens,
    /// but removing the last one needs a restart.
    pub(crate) struct TokenConfig {
        /// The token's name in logs and metrics.
        name: String = TOKEN_NAME, Mandatory;
        /// The secret that clients send, best given as `"env:NAME"` or `"file:PATH"`. The node keeps only its hash.
        token: Option<Secret> = TokenText, Optional("`sha256` is required");
        /// The SHA-256 of the secret, instead of `token`, as from `printf %s TOKEN | sha256sum`.
        sha256: Option<[u8; 32]> = Sha256Text, Optional("`token` is required");
        /// What the token permits. No permission implies another.
        may: Vec<Permission> = List { element: PERMISSION, len_max: PERMISSIONS_MAX }, Mandatory;
        /// The groups that the token may read and write. A name may end in `*`.
        groups: Option<Vec<String>> = List { element: GROUP_PATTERN, len_max: GROUPS_MAX }, Optional("all groups");
    }
}

/// A token whose secret has been replaced by its hash.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct ConfiguredToken {
    token: Token,
    pub(super) name: String,
    /// Whether the secret is shorter than [`TOKEN_LEN_ADVISED`].
    pub(super) is_short: bool,
    /// The names and patterns in `groups`.
    pub(super) groups: Vec<String>,
}

const TOKEN_TABLES: List<Nested<TokenConfig>> = List { element: Nested::new(), len_max: TOKENS_MAX };

/// Parses `[[security.tokens]]`. It never quotes a value of the wrong shape, which is likely to be a secret.
struct TokenList;

impl Describe for TokenList {
    fn expected(&self) -> String {
        "tables, each under the heading [[security.tokens]] with name, token and may".to_owned()
    }

    fn tables(&self) -> Vec<SubTable> {
        Nested::<TokenConfig>::new().tables()
    }
}

impl ValueKind for TokenList {
    type Output = Vec<ConfiguredToken>;

    fn read(&self, path: &str, entry: &RawEntry, errors: &mut ValidationErrors) -> Option<Self::Output> {
        let mut report = |message: String| errors.add(entry.location, path, message);
        let mut entry = entry.clone();
        let (location, fetched) = (entry.location, indirect::resolve(&entry.value).map_err(&mut report).ok()?);
        if let RawValue::Plain(text) | RawValue::Fetched { text, .. } = fetched.as_ref().unwrap_or(&entry.value) {
            entry.value = RawValue::parse_toml(text).unwrap_or(RawValue::Other("text"));
            entry.set_location(location);
        }
        let elements = match &entry.value {
            RawValue::Array(elements) if elements.iter().all(|it| matches!(it.value, RawValue::Table(_))) => elements,
            _ => {
                errors.add(location, path, format!("expected {}", self.expected()));
                return None;
            }
        };
        let configs = TOKEN_TABLES.read(path, &entry, errors)?;
        let mut tokens = Vec::new();
        for (index, (config, element)) in configs.into_iter().zip(elements).enumerate() {
            let path = format!("{path}[{index}]");
            match config.hash() {
                Some(token) => tokens.push(token),
                None if errors.affects(&path) => {}
                None => errors.add(element.location, path, "expected either token or sha256"),
            }
        }
        let checked = Token::check_all(&tokens.iter().map(|it| it.token.clone()).collect::<Vec<_>>());
        checked.map(|()| tokens).map_err(|error| errors.add(location, path, error.message())).ok()
    }

    fn show(&self, value: &RawValue) -> toml::Value {
        TOKEN_TABLES.show(value)
    }
}

impl TokenConfig {
    /// Returns `None` unless exactly one of `token` and `sha256` is set.
    fn hash(self) -> Option<ConfiguredToken> {
        let Self { name, token, sha256, may, groups } = self;
        let is_short = token.as_ref().is_some_and(|it| it.reveal().len() < TOKEN_LEN_ADVISED);
        let token = match (token, sha256) {
            (Some(secret), None) => Token::new(name.clone(), secret.reveal()).may(may),
            (None, Some(sha256)) => Token::from_sha256(name.clone(), sha256).may(may),
            _ => return None,
        };
        let token = groups.iter().cloned().fold(token, Token::groups);
        Some(ConfiguredToken { token, name, is_short, groups: groups.unwrap_or_default() })
    }
}

struct TokenText;

impl Describe for TokenText {
    fn expected(&self) -> String {
        "text of visible ASCII characters, without spaces".to_owned()
    }
}

impl ScalarKind for TokenText {
    type Value = Secret;

    fn parse(&self, value: &RawValue) -> Result<Secret, ValueError> {
        let text = if let RawValue::Text(text) = value { text.trim_ascii() } else { "" };
        let is_valid = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic());
        is_valid.then(|| Secret::new(text)).ok_or_else(|| ValueError::Custom(format!("expected {}", self.expected())))
    }
}

struct Sha256Text;

impl Describe for Sha256Text {
    fn expected(&self) -> String {
        "64 hexadecimal digits, as from `printf %s TOKEN | sha256sum`".to_owned()
    }
}

impl ScalarKind for Sha256Text {
    type Value = [u8; 32];

    fn parse(&self, value: &RawValue) -> Result<[u8; 32], ValueError> {
        let text = if let RawValue::Text(text) = value { text.trim_ascii() } else { "" };
        let digest = HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok().and_then(|bytes| bytes.try_into().ok());
        digest.ok_or_else(|| ValueError::Custom(format!("expected {}", self.expected())))
    }

    /// A weak token could be guessed from its hash.
    fn redact(&self, _: &str) -> String {
        HIDDEN.to_owned()
    }
}
