//! [`OriginConfig`], the settings of a group's origin.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::Read,
    path::PathBuf,
};

use larder::origin::SqlFormat;

use super::{
    difference::Differences,
    document::{RawEntry, RawValue},
    effective::{hide_in_url, show_table},
    error::ValidationErrors,
    proxy::patterns::NAMES,
    section::{Default, KeyDefinition, KeyPresence, Mandatory, Optional, Reader, Section, section},
    values::{
        containers::{List, NameMap},
        formats,
        kind::{
            Boolean, CheckedText, Choice, Describe, IntegerRange, Keyword, ScalarKind, SubTable, ValueError, ValueKind,
        },
        path::FilePath,
        secret::{Secret, SecretText},
    },
};

/// The maximum number of custom headers for an HTTP origin.
pub(super) const HEADERS_MAX: usize = 64;

/// The maximum number of object store options, more than any store supports.
const OPTIONS_MAX: usize = 64;

/// The most statuses or hosts in a list, more than an origin uses.
const LIST_LEN_MAX: usize = 64;

const STATUSES: List<IntegerRange<u16>> = List { element: IntegerRange { min: 201, max: 599 }, len_max: LIST_LEN_MAX };

const HEADER_NAME: CheckedText =
    CheckedText { expected: "the name of a header", is_valid: |name| http::HeaderName::try_from(name).is_ok() };

const FORMAT: Choice<SqlFormat> =
    Choice(&[Keyword("value", SqlFormat::Value), Keyword("row", SqlFormat::Row), Keyword("rows", SqlFormat::Rows)]);

/// The group that `--origin` configures.
pub(crate) const DEFAULT_GROUP: &str = "default";

/// The source that a group loads its values from.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum OriginConfig {
    /// No origin: the group holds only the values put into it.
    None,
    /// A web server.
    Http(HttpOriginConfig),
    /// An SQLite database.
    Sqlite(SqliteOriginConfig),
    /// A PostgreSQL database.
    Postgres(PostgresOriginConfig),
    /// A directory of files.
    Directory(DirectoryOriginConfig),
    /// An object store.
    Object(ObjectOriginConfig),
    /// A Redis server.
    Redis(RedisOriginConfig),
}

impl OriginConfig {
    /// Returns whether the origin reports its changes.
    pub(crate) fn has_change_feed(&self) -> bool {
        matches!(self, Self::Postgres(origin) if origin.follow || origin.listen.is_some())
            || matches!(self, Self::Redis(origin) if origin.listen)
    }
}

/// The value of an origin's `kind` key. [`OriginTable::read`] maps each kind to its settings.
#[derive(Clone, Copy, PartialEq)]
enum OriginKind {
    None,
    Http,
    Sqlite,
    Postgres,
    Directory,
    Object,
    Redis,
}

const KIND: Choice<OriginKind> = Choice(&[
    Keyword("none", OriginKind::None),
    Keyword("http", OriginKind::Http),
    Keyword("sqlite", OriginKind::Sqlite),
    Keyword("postgres", OriginKind::Postgres),
    Keyword("directory", OriginKind::Directory),
    Keyword("object", OriginKind::Object),
    Keyword("redis", OriginKind::Redis),
]);

section! {
    /// A web server. A load is a GET of `url`: 200, 203 and 204 return the value, 404 and 410 mean "not found", and
    /// any other status is a failure. Writes are PUT and DELETE requests to the same URL, with
    /// `Larder-Version` (24 hexadecimal digits, increasing) and `Idempotency-Key`. For a write, 2xx means success, and
    /// 409 and 412 mean that the server has a newer version; write-behind believes that only if the response
    /// [shows it](../concepts/journal.md#the-origin-rejects-a-write). Any other 4xx except 408 means that nothing
    /// changed; of these, 401, 403, 407, 423, 425 and 429 may be retried. After any other status, the outcome is
    /// unknown.
    pub(crate) struct HttpOriginConfig {
        /// The URL template. `{key}` in the path or query is replaced by the percent-encoded key. A user and password
        /// in the URL are sent as basic authentication. `{+key}` keeps the key's `/`, `?`, `&` and `=`; see
        /// [A whole API](../origins/http.md#a-whole-api).
        url: Secret = KeyUrl, Mandatory;
        /// Declares that the origin takes a key such as `a/` or `#a` for the name of one item, and never for a folder.
        /// Otherwise such a key [gets 400](../origins/http.md).
        opaque_keys: bool = Boolean, Default("false");
        /// Overrides [how the origin's `Cache-Control` applies](../origins/http.md#how-long-values-are-cached). With
        /// `true`, it can also lengthen the group's `ttl` and stale windows. With `false`, every response is cached for
        /// all clients, even a private one.
        respect_cache_control: Option<bool> = Boolean, Optional("it applies, but can only shorten the group's lifetimes");
        /// The cookies that don't make a response [private](../concepts/origins.md#private-responses), such as a load
        /// balancer's. `*` stands for any text.
        ignore_cookies: Vec<String> = NAMES, Default("[]");
        /// Headers to send with each request, such as `headers = { authorization = "env:ORIGIN_TOKEN" }`. `host`
        /// selects a virtual host.
        headers: BTreeMap<String, Secret> = NameMap {
            suffix: "",
            names: ORIGIN_HEADER_NAME,
            values: HeaderValue,
            len_max: HEADERS_MAX,
        }, Default("{}");
        /// A PEM file with the CA certificates for verifying an `https` origin.
        ca_file: Option<PathBuf> = FilePath { expected: "the path of a PEM file" }, Optional("the system's trust store");
        /// A PEM file with the client certificate for an `https` origin.
        cert_file: Option<PathBuf> = FilePath { expected: "the path of a PEM file" }, Optional("no client certificate");
        /// A PEM file with the private key for `cert_file`.
        key_file: Option<PathBuf> = FilePath { expected: "the path of a PEM file" }, Optional("no client certificate");
        /// The statuses besides 404 and 410 with which a load means "not found".
        not_found_statuses: Vec<u16> = STATUSES, Default("[]");
        /// How many redirects a load follows. Writes follow none.
        follow_redirects: usize = IntegerRange { min: 0_usize, max: 20 }, Default("0");
        /// The other hosts that redirects may lead to, each with an optional port. They get no `headers`, password or
        /// client certificate.
        redirect_hosts: Vec<String> = List { element: formats::LABEL, len_max: LIST_LEN_MAX }, Default("[]");
        /// The response headers that are cached and served with a value, such as `["link"]`.
        keep_headers: Vec<String> = List { element: HEADER_NAME, len_max: HEADERS_MAX }, Default("[]");
        /// The response header that lists a value's tags, separated by commas or spaces, such as `Surrogate-Key`.
        tags_header: Option<String> = HEADER_NAME, Optional("`Larder-Tags`, separated by commas");
        /// Whether gets return what a GET returns after a put has reached the origin, instead of the bytes that were put.
        read_back: bool = Boolean, Default("true");
    }
}

section! {
    /// An SQLite database. NULL or a missing row means "not found".
    pub(crate) struct SqliteOriginConfig {
        /// The path of the database file, optionally prefixed with `sqlite:`, or an SQLite URI such as
        /// `file:users.db?immutable=1`.
        url: String = DatabaseUrl, Mandatory;
        /// The form of a key with [several parts](../origins/sql.md#keys-with-several-parts), such as
        /// `"{category}:{page}"`. The parts are `$1`, `$2` and so on in `select`.
        key: Option<String> = formats::KEY_PATTERN, Optional("the whole key is `$1`");
        /// The query that loads a value, such as `SELECT body FROM users WHERE id = $1`.
        select: String = formats::SELECT, Mandatory;
        /// The query that loads a batch. `$1` is a JSON array of keys, and each row must contain a key exactly as
        /// requested and its value, as in
        /// `SELECT asked.value, users.body FROM json_each($1) AS asked JOIN users ON users.id = asked.value`.
        select_many: Option<String> = formats::SQL, Optional("`select` is run for each key");
        /// The statement that writes the value `$2` for the key `$1`. Using `$3` (the version) enables fencing: the
        /// statement must not overwrite a newer version, and changing no rows counts as a conflict.
        upsert: Option<String> = formats::UPSERT, Optional("no values are written");
        /// The statement that writes many values: `$1`, `$2` and `$3` are JSON arrays, such as
        /// `SELECT value, $2 ->> key, $3 ->> key FROM json_each($1)`.
        upsert_many: Option<String> = formats::UPSERT, Optional("`upsert` is run for each value");
        /// The statement that deletes the key `$1`. Using `$3` (the version) enables fencing.
        delete: Option<String> = formats::DELETE, Optional("no values are deleted");
        /// With `value`, the only column of `select` is the value. With `row`, all its columns are, as a JSON object.
        /// With `rows`, the value is an array of such objects.
        format: SqlFormat = FORMAT, Default("value");
        /// Whether gets return what `select` finds after a put has reached the database, instead of the bytes that were put.
        read_back: bool = Boolean, Default("true");
    }
}

section! {
    /// A PostgreSQL database. NULL, a missing row, or a key that is invalid for the type of `$1` means "not found".
    /// Keys and values may be text, `bytea`, JSON, integers or UUIDs. Keys may also be dates, timestamps, `numeric`,
    /// `inet` or enums.
    pub(crate) struct PostgresOriginConfig {
        /// A libpq connection string, which may point to a pooler such as PgBouncer. With several hosts or addresses,
        /// the primary is used, unless `target_session_attrs` says otherwise. TLS verifies the server's certificate and
        /// name; `sslmode=verify-ca` skips the name. Without `sslmode`, TLS is used if the server supports it and is
        /// not local.
        url: Secret = POSTGRES_URL, Mandatory;
        /// The form of a key with [several parts](../origins/sql.md#keys-with-several-parts), such as
        /// `"{category}:{page}"`. The parts are `$1`, `$2` and so on in `select`.
        key: Option<String> = formats::KEY_PATTERN, Optional("the whole key is `$1`");
        /// The query that loads a value, such as `SELECT body FROM users WHERE id = $1`.
        select: String = formats::SELECT, Mandatory;
        /// The query that loads a batch. `$1` is an array of keys, and each row must contain a key and its value, as in
        /// `SELECT id, body FROM users WHERE id = ANY($1)`.
        select_many: Option<String> = formats::SQL, Optional("`select` is run for each key");
        /// The statement that writes the value `$2` for the key `$1`. Using `$3` (the version) enables fencing: the
        /// statement must not overwrite a newer version, and changing no rows counts as a conflict.
        upsert: Option<String> = formats::UPSERT, Optional("no values are written");
        /// The statement that writes many values: `$1`, `$2` and `$3` are arrays, such as `unnest($1::text[], $2::text[], $3::text[])`.
        upsert_many: Option<String> = formats::UPSERT, Optional("`upsert` is run for each value");
        /// The statement that deletes the key `$1`. Using `$3` (the version) enables fencing.
        delete: Option<String> = formats::DELETE, Optional("no values are deleted");
        /// The maximum number of connections per node. Groups with the same `url` share a pool of the largest size.
        connections: usize = IntegerRange { min: 1_usize, max: 1_000 }, Default("10");
        /// Whether values [stay current by themselves](../origins/sql.md#following-a-query), through logical replication.
        follow: bool = Boolean, Default("false");
        /// The notification channel that reports changed rows, exactly as passed to `pg_notify`. The reported keys are
        /// invalidated on every node immediately. See [the trigger](../origins/sql.md#following-changes).
        listen: Option<String> = formats::LABEL, Optional("external changes become visible when the TTL expires");
        /// A direct connection for `follow` or `listen`, needed if `url` points to a pooler.
        listen_url: Option<Secret> = POSTGRES_URL, Optional("`url`");
        /// A PEM file with the CA certificates for verifying the server. Overrides `sslrootcert` in `url`.
        ca_file: Option<PathBuf> = FilePath { expected: "the path of a PEM file" }, Optional("the system's trust store");
        /// With `value`, the only column of `select` is the value. With `row`, all its columns are, as a JSON object.
        /// With `rows`, the value is an array of such objects.
        format: SqlFormat = FORMAT, Default("value");
        /// Whether gets return what `select` finds after a put has reached the database, instead of the bytes that were put.
        read_back: bool = Boolean, Default("true");
    }
}

section! {
    /// A directory with one file per key. Paths outside it are "not found". Writes rename a new file over the old one.
    pub(crate) struct DirectoryOriginConfig {
        /// The path of the directory.
        path: PathBuf = FilePath { expected: "the path of a directory" }, Mandatory;
    }
}

section! {
    /// An object store. Each key names an object under the URL's path. If the store supports metadata and conditional
    /// writes, each object's version is stored as `larderversion`, and writing an older version is a conflict. For
    /// S3-compatible stores without `If-Match`, set `aws_conditional_put = "disabled"`. Objects with `Content-Encoding:
    /// gzip` are decompressed. Google's and Microsoft's stores are supported through the object_store crate but are
    /// untested.
    pub(crate) struct ObjectOriginConfig {
        /// The store's URL: `s3://bucket/path` (S3 and compatible stores), `gs://bucket/path`, `az://container/path`,
        /// `https://host/path` (WebDAV), or `file:///path` for local files (not treated as a `file:` reference).
        /// `memory:///` is for experiments and is lost when the node stops.
        url: Secret = STORE_URL, Mandatory;
        /// Options for the object_store crate, such as `options = { aws_region = "eu-central-1", aws_access_key_id =
        /// "env:S3_KEY_ID", aws_secret_access_key = "env:S3_SECRET" }`. Set `aws_endpoint` for S3-compatible stores. No
        /// other environment variables are read.
        options: BTreeMap<String, Secret> = NameMap {
            suffix: "",
            names: CheckedText { expected: "the name of an option", is_valid: is_option_name },
            values: SecretText,
            len_max: OPTIONS_MAX,
        }, Default("{}");
        /// A PEM file with the CA certificates for verifying the store.
        ca_file: Option<PathBuf> = FilePath { expected: "the path of a PEM file" }, Optional("the system's trust store");
        /// The error statuses besides 404 and 410 that mean "not found". S3 needs `[403]` if the role lacks
        /// `s3:ListBucket`.
        not_found_statuses: Vec<u16> = STATUSES, Default("[]");
    }
}

section! {
    /// Redis or Valkey. Uses strings, and the user needs the permissions `~PREFIX* +get +pttl +set +del +ping`.
    /// Does not support fencing.
    pub(crate) struct RedisOriginConfig {
        /// The server's URL; `rediss://` enables TLS. With `cluster` or `sentinel` it may list several hosts, as in
        /// `redis://user:password@a:6379,b:6379/0`.
        url: Secret = REDIS_URL, Mandatory;
        /// The prefix added to each key in Redis.
        prefix: String = formats::LABEL, Default("\"\"");
        /// Whether keys changed by other programs are invalidated on every node immediately. Requires Redis 6 or later;
        /// see [the permissions](../origins/redis.md#following-changes).
        listen: bool = Boolean, Default("false");
        /// Whether the servers form a Redis Cluster. Nodes not listed in `url` are discovered automatically.
        cluster: bool = Boolean, Default("false");
        /// The primary's name in Sentinel. If set, the hosts in `url` are Sentinels (default port 26379), while its
        /// user, password and database apply to the primary.
        sentinel: Option<String> = formats::LABEL, Optional("`url` names the server itself");
        /// The password of the Sentinels themselves.
        sentinel_password: Option<Secret> = SecretText, Optional("no password");
        /// A PEM file with the CA certificates for verifying the servers.
        ca_file: Option<PathBuf> = FilePath { expected: "the path of a PEM file" }, Optional("the system's trust store");
        /// A PEM file with the client certificate and its chain.
        cert_file: Option<PathBuf> = FilePath { expected: "the path of a PEM file" }, Optional("no client certificate");
        /// A PEM file with the private key for `cert_file`.
        key_file: Option<PathBuf> = FilePath { expected: "the path of a PEM file" }, Optional("needed with `cert_file`");
        /// Whether a put with a TTL of its own makes the key expire in Redis too. The group's `ttl` never does. Redis
        /// clients need this for `SET` with an expiry.
        write_ttl: bool = Boolean, Default("false");
    }
}

/// Parses a group's `origin` table.
pub(super) struct OriginTable;

impl Describe for OriginTable {
    fn expected(&self) -> String {
        "a table".to_owned()
    }

    fn tables(&self) -> Vec<SubTable> {
        fn table<S: Section>(kind: &'static str) -> SubTable {
            SubTable { suffix: "", variant: Some(kind), about: S::ABOUT, keys: S::KEYS }
        }
        vec![
            table::<HttpOriginConfig>("http"),
            table::<SqliteOriginConfig>("sqlite"),
            table::<PostgresOriginConfig>("postgres"),
            table::<DirectoryOriginConfig>("directory"),
            table::<ObjectOriginConfig>("object"),
            table::<RedisOriginConfig>("redis"),
        ]
    }
}

impl ValueKind for OriginTable {
    type Output = OriginConfig;

    fn read(&self, path: &str, entry: &RawEntry, errors: &mut ValidationErrors) -> Option<OriginConfig> {
        let RawValue::Table(table) = &entry.value else {
            errors.add_mismatch(entry.location, path, &self.expected(), entry.value.without_text());
            return None;
        };
        let mut table = table.clone();
        let kind_path = format!("{path}.kind");
        let Some(kind) = table.remove("kind") else {
            errors.add_missing(entry.location, kind_path, &KIND.expected());
            return None;
        };
        // The valid keys depend on the kind, so stop if it is invalid.
        let kind = KIND.read(&kind_path, &kind, errors)?;
        let location = entry.location;
        Some(match kind {
            OriginKind::None => {
                Reader::expect_empty(path, location, &table, errors);
                OriginConfig::None
            }
            OriginKind::Http => OriginConfig::Http(Reader::section(path, location, &table, errors)?),
            OriginKind::Sqlite => OriginConfig::Sqlite(Reader::section(path, location, &table, errors)?),
            OriginKind::Postgres => OriginConfig::Postgres(Reader::section(path, location, &table, errors)?),
            OriginKind::Directory => OriginConfig::Directory(Reader::section(path, location, &table, errors)?),
            OriginKind::Object => OriginConfig::Object(Reader::section(path, location, &table, errors)?),
            OriginKind::Redis => OriginConfig::Redis(Reader::section(path, location, &table, errors)?),
        })
    }

    fn show(&self, value: &RawValue) -> toml::Value {
        let written = value.as_table().and_then(|table| table.get("kind"));
        // The kind selects the other keys, so it is resolved even if it is a reference. Its errors have been reported.
        let kind = written.and_then(|kind| KIND.read("", kind, &mut ValidationErrors::default()));
        let name = KIND.0.iter().find(|keyword| Some(keyword.1) == kind).map(|keyword| keyword.0);
        let keys = self.tables().into_iter().find(|table| table.variant == name).map(|table| table.keys);
        let mut table = show_table(keys.unwrap_or_default(), value);
        table.extend(written.map(|kind| ("kind".to_owned(), KIND.show(&kind.value))));
        table.into()
    }
}

/// The URL of an HTTP origin, with `{key}` in it.
struct KeyUrl;

impl Describe for KeyUrl {
    fn expected(&self) -> String {
        r#"an http:// or https:// URL with {key} in its path or query, such as "http://127.0.0.1:9000/users/{key}""#
            .to_owned()
    }
}

impl ScalarKind for KeyUrl {
    type Value = Secret;

    fn parse(&self, value: &RawValue) -> Result<Secret, ValueError> {
        let RawValue::Text(text) = value else { return Err(ValueError::Unexpected) };
        let template = text.replace("{+key}", "{key}");
        let uri = template.replace("{key}", "key").parse::<http::Uri>();
        let scheme = uri.is_ok_and(|uri| matches!(uri.scheme_str(), Some("http" | "https")) && uri.host().is_some());
        let path_and_query = template.splitn(4, '/').nth(3).unwrap_or_default();
        if scheme && path_and_query.contains("{key}") {
            return Ok(Secret::new(text));
        }
        // Do not quote a URL that may contain a password.
        Err(if text.contains('@') || text.contains("password=") {
            ValueError::Custom(format!("expected {}", self.expected()))
        } else {
            ValueError::Unexpected
        })
    }

    fn redact(&self, text: &str) -> String {
        hide_in_url(text)
    }
}

/// The path or URI of an SQLite database.
struct DatabaseUrl;

impl Describe for DatabaseUrl {
    fn expected(&self) -> String {
        formats::DATABASE.expected()
    }
}

impl ScalarKind for DatabaseUrl {
    type Value = String;

    fn parse(&self, value: &RawValue) -> Result<String, ValueError> {
        formats::DATABASE.parse(value)
    }

    /// Both SQLite URIs and file references start with `file:`. Treat the text as a URI if it has parameters or points
    /// to a database.
    fn is_literal(&self, text: &str) -> bool {
        text.strip_prefix("file:").is_some_and(|path| path.contains('?') || is_sqlite(path))
    }
}

/// Returns whether the file starts with the SQLite header.
fn is_sqlite(path: &str) -> bool {
    const MAGIC: &[u8; 16] = b"SQLite format 3\0";
    let mut header = [0; MAGIC.len()];
    // Only probe regular files, because reading from a pipe would consume its data.
    let is_file = fs::metadata(path).is_ok_and(|metadata| metadata.is_file());
    is_file && File::open(path).and_then(|mut file| file.read_exact(&mut header)).is_ok() && &header == MAGIC
}

/// A URL that may hold a password, and so is never quoted in an error.
pub(super) struct SecretUrl {
    expected: &'static str,
    is_valid: fn(&str) -> bool,
    /// Whether `file:///` starts a URL instead of a reference.
    may_be_local: bool,
}

impl Describe for SecretUrl {
    fn expected(&self) -> String {
        self.expected.to_owned()
    }
}

impl ScalarKind for SecretUrl {
    type Value = Secret;

    fn parse(&self, value: &RawValue) -> Result<Secret, ValueError> {
        match value {
            RawValue::Text(text) if (self.is_valid)(text) => Ok(Secret::new(text)),
            RawValue::Text(_) => Err(ValueError::Custom(format!("expected {}", self.expected))),
            _ => Err(ValueError::Unexpected),
        }
    }

    fn is_literal(&self, text: &str) -> bool {
        self.may_be_local && text.starts_with("file:///")
    }

    fn redact(&self, text: &str) -> String {
        hide_in_url(text)
    }
}

fn has_scheme(text: &str, schemes: &[&str]) -> bool {
    schemes.iter().any(|scheme| text.starts_with(scheme))
}

/// Also accepts libpq's keyword/value format.
const POSTGRES_URL: SecretUrl = SecretUrl {
    expected: r#"the URL of a PostgreSQL database such as "postgres://larder@127.0.0.1/users""#,
    is_valid: |text| {
        has_scheme(text, &["postgres://", "postgresql://"]) || text.contains("host=") || text.contains("hostaddr=")
    },
    may_be_local: false,
};

pub(super) const REDIS_URL: SecretUrl = SecretUrl {
    expected: r#"the URL of a Redis server such as "redis://127.0.0.1:6379/0""#,
    is_valid: |text| has_scheme(text, &["redis://", "rediss://", "redis+unix://", "unix://"]),
    may_be_local: false,
};

const STORE_URL: SecretUrl = SecretUrl {
    expected: r#"the URL of an object store such as "s3://bucket/path" or "file:///path""#,
    is_valid: |text| has_scheme(text, &STORE_SCHEMES),
    may_be_local: true,
};

/// The schemes that an object store's URL may have.
const STORE_SCHEMES: [&str; 12] = [
    "s3://",
    "s3a://",
    "gs://",
    "az://",
    "adl://",
    "azure://",
    "abfs://",
    "abfss://",
    "http://",
    "https://",
    "file:///",
    "memory:///",
];

/// Checks only the syntax. The store decides which options exist.
fn is_option_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

/// The value of a header: it may be a token, and is never shown.
pub(super) struct HeaderValue;

impl Describe for HeaderValue {
    fn expected(&self) -> String {
        "text that can be the value of a header".to_owned()
    }
}

impl ScalarKind for HeaderValue {
    type Value = Secret;

    fn parse(&self, value: &RawValue) -> Result<Secret, ValueError> {
        match value {
            RawValue::Text(text) if http::HeaderValue::from_bytes(text.as_bytes()).is_ok() => Ok(Secret::new(text)),
            RawValue::Text(_) => Err(ValueError::Custom(format!("expected {}", self.expected()))),
            _ => Err(ValueError::Unexpected),
        }
    }
}

const ORIGIN_HEADER_NAME: CheckedText = CheckedText {
    expected: "the name of a header other than connection, content-length, te, trailer, transfer-encoding and upgrade",
    is_valid: is_header_name,
};

pub(super) const TRACING_HEADER_NAME: CheckedText = CheckedText {
    expected: "the name of a header other than connection, content-length, host, te, trailer, transfer-encoding and upgrade",
    is_valid: |name| is_header_name(name) && !name.eq_ignore_ascii_case("host"),
};

/// Accepts valid header names, except those that control the connection or message framing.
fn is_header_name(name: &str) -> bool {
    let reserved = ["connection", "content-length", "te", "trailer", "transfer-encoding", "upgrade"];
    http::HeaderName::from_bytes(name.as_bytes()).is_ok_and(|name| !reserved.contains(&name.as_str()))
}
