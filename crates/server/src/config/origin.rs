//! [`OriginConfig`]: where a group's values come from, and the short form of `--origin`.

use std::{
    collections::BTreeMap,
    fmt,
    fs::{self, File},
    io::Read,
    path::PathBuf,
};

use super::{
    difference::Differences,
    document::{Entry, Override, Value},
    error::ValidationErrors,
    formats,
    kind::{Boolean, Choice, Describe, IntegerRange, Keyword, NameMap, Scalar, SubTable, Text, ValueError, ValueKind},
    path::FilePath,
    section::{Default, Key, Optional, Presence, Reader, Required, Section, section},
};

/// The most headers that are sent to an origin.
const HEADERS_MAX: usize = 64;

/// The most options of an object store: more than any has.
const OPTIONS_MAX: usize = 64;

/// The group that `--origin` is for.
pub(super) const DEFAULT_GROUP: &str = "default";

/// Where a group's values come from.
#[derive(Clone, PartialEq, Debug)]
pub enum OriginConfig {
    /// From nowhere: the group is a plain cache.
    None,
    /// A web server.
    Http(HttpOriginConfig),
    /// An SQLite database.
    Sqlite(SqliteOriginConfig),
    /// A PostgreSQL database.
    Postgres(PostgresOriginConfig),
    /// A folder of files.
    Directory(DirectoryOriginConfig),
    /// An object store.
    Object(ObjectOriginConfig),
    /// A Redis server.
    Redis(RedisOriginConfig),
}

/// The kinds of origin; what a kind's table holds is in [`OriginTable::read`].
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
    /// A web server: GET of `url`. 200 is the value, 404 and 410 are "not found", anything else is a failure. Redirects are not followed.
    /// Writes are PUT and DELETE of the same URL, with `Larder-Version` (24 hexadecimal digits, later ones greater) and `Idempotency-Key`: 2xx is
    /// done, 409 and 412 say that the server has a newer version, other 4xx but 408 that nothing changed, and 401, 403, 407, 423,
    /// 425 and 429 that it may be made later; anything else leaves it open.
    pub struct HttpOriginConfig {
        /// The URL of a value; `{key}` in its path or query stands for the key, percent-encoded. A user and password in it are sent
        /// as basic authentication.
        url: Secret = KeyUrl, Required;
        /// Whether the origin's `Cache-Control` decides on the ttl (`max-age`, `no-store`; else `Expires`), and on how long a value is served past it
        /// (`stale-while-revalidate`, `stale-if-error`; `must-revalidate` and `proxy-revalidate` forbid it, and so does `s-maxage` where they
        /// are not named).
        respect_cache_control: bool = Boolean, Default("false");
        /// Headers that go with each request, such as `headers = { authorization = "env:ORIGIN_TOKEN" }`.
        headers: BTreeMap<String, Secret> = NameMap {
            suffix: "",
            names: Text { expected: "the name of a header", is_valid: is_header_name },
            values: HeaderValue,
            len_max: HEADERS_MAX,
        }, Default("{}");
        /// A PEM file with the certificates that an `https` origin is trusted by.
        ca_file: Option<PathBuf> = FilePath { expected: "the path of a PEM file" }, Optional("those that the system trusts");
        /// A PEM file with the certificate that the node shows to an `https` origin.
        cert_file: Option<PathBuf> = FilePath { expected: "the path of a PEM file" }, Optional("it shows none");
        /// A PEM file with that certificate's key.
        key_file: Option<PathBuf> = FilePath { expected: "the path of a PEM file" }, Optional("it shows none");
    }
}

section! {
    /// An SQLite database. NULL or no row is "not found".
    pub struct SqliteOriginConfig {
        /// The database's file; `sqlite:` may stand before it. Or a URI of SQLite's own with parameters, such as `file:users.db?immutable=1`.
        url: String = DatabaseUrl, Required;
        /// The statement that finds a value, such as `SELECT body FROM users WHERE id = $1`.
        select: String = formats::SQL, Required;
        /// The statement that finds many at once: `$1` is a JSON array of keys, and each row is a key as it was asked for and its value, such as
        /// `SELECT asked.value, users.body FROM json_each($1) AS asked JOIN users ON users.id = asked.value`.
        select_many: Option<String> = formats::SQL, Optional("`select` is run for each key");
        /// The statement that writes a value. If it names `$3` it fences: it must write nothing older than what is there, and 0 rows changed is a
        /// conflict.
        upsert: Option<String> = formats::UPSERT, Optional("no values are written");
        /// The statement that writes many values: `$1`, `$2` and `$3` are JSON arrays, such as
        /// `SELECT value, $2 ->> key, $3 ->> key FROM json_each($1)`.
        upsert_many: Option<String> = formats::UPSERT, Optional("`upsert` is run for each value");
        /// The statement that deletes a value; with `$3` it fences too.
        delete: Option<String> = formats::DELETE, Optional("no values are deleted");
    }
}

section! {
    /// A PostgreSQL database. NULL or no row is "not found", and so is a key that a column of the type of `$1` can't have. Keys and values are
    /// text, `bytea`, JSON, integers or UUIDs. A UUID in upper case finds the same row, but is another key: write keys in lower case.
    pub struct PostgresOriginConfig {
        /// The database, as libpq takes it, also behind a pooler such as PgBouncer; of several hosts the first that can be reached. Over TLS
        /// the server's certificate and its name are checked, with `sslmode=verify-ca` not the name. Without `sslmode` in it, TLS is used if
        /// the server has it, and not on this machine.
        url: Secret = PostgresUrl, Required;
        /// The statement that finds a value, such as `SELECT body FROM users WHERE id = $1`.
        select: String = formats::SQL, Required;
        /// The statement that finds many at once: `$1` is an array of keys, and each row is a key and its value, such as
        /// `SELECT id, body FROM users WHERE id = ANY($1)`.
        select_many: Option<String> = formats::SQL, Optional("`select` is run for each key");
        /// The statement that writes a value. If it names `$3` it fences: it must write nothing older than what is there, and 0 rows changed is a
        /// conflict.
        upsert: Option<String> = formats::UPSERT, Optional("no values are written");
        /// The statement that writes many values: `$1`, `$2` and `$3` are arrays, such as `unnest($1::text[], $2::text[], $3::text[])`.
        upsert_many: Option<String> = formats::UPSERT, Optional("`upsert` is run for each value");
        /// The statement that deletes a value; with `$3` it fences too.
        delete: Option<String> = formats::DELETE, Optional("no values are deleted");
        /// The most connections of a node.
        connections: usize = IntegerRange { min: 1_usize, max: 1_000 }, Default("10");
        /// The channel of notifications that name rows which others have changed, exactly as `pg_notify` is given it: they are invalidated on every node at
        /// once. docs/guide.md has the trigger.
        listen: Option<String> = formats::LABEL, Optional("changes by others show when the ttl has passed");
        /// The server itself, for `listen`, where `url` leads to a pooler that passes on no notifications.
        listen_url: Option<Secret> = PostgresUrl, Optional("`url`");
        /// A PEM file with the certificates that the server is trusted by, in place of those that `sslrootcert` in `url` names.
        ca_file: Option<PathBuf> = FilePath { expected: "the path of a PEM file" }, Optional("those that the system trusts");
    }
}

section! {
    /// A folder with one file for each key; what lies outside it is "not found". Writes rename a new file over the old one.
    pub struct DirectoryOriginConfig {
        /// The folder.
        path: PathBuf = FilePath { expected: "the path of a folder" }, Required;
    }
}

section! {
    /// An object store: a key is the name of an object below the URL's path. Where the store keeps metadata and knows conditions, objects bear
    /// the version that they were put under as `larderversion`, and a put that is older than what is there is a conflict. Where S3's like knows
    /// no `If-Match`, say so by `aws_conditional_put = "disabled"`. An object with `Content-Encoding: gzip` is the value that
    /// it was before. Google's and Microsoft's stores are spoken to by the crate object_store, and were not tried.
    pub struct ObjectOriginConfig {
        /// The store: `s3://bucket/path` (S3 and what speaks like it), `gs://bucket/path`, `az://container/path`, `https://host/path` (WebDAV), or
        /// `file:///path` for files, which here is no file that the URL stands in. `memory:///` is for trying things out: it ends with the node.
        url: Secret = StoreUrl, Required;
        /// What the store needs to know, by the names of the crate object_store, such as `options = { aws_region = "eu-central-1",
        /// aws_access_key_id = "env:S3_KEY_ID", aws_secret_access_key = "env:S3_SECRET" }`; `aws_endpoint` for what speaks like S3. Nothing
        /// else is taken from the environment.
        options: BTreeMap<String, Secret> = NameMap {
            suffix: "",
            names: Text { expected: "the name of an option", is_valid: is_option_name },
            values: SecretText,
            len_max: OPTIONS_MAX,
        }, Default("{}");
        /// A PEM file with the certificates that the store is trusted by.
        ca_file: Option<PathBuf> = FilePath { expected: "the path of a PEM file" }, Optional("those that the system trusts");
    }
}

section! {
    /// Redis or Valkey: GET, SET and DEL of strings, for which the user needs the rights (`~PREFIX* +get +set +del`). It doesn't fence.
    pub struct RedisOriginConfig {
        /// The server; `rediss://` is TLS. With `cluster` or `sentinel` it may name several, as in `redis://user:password@a:6379,b:6379/0`.
        url: Secret = RedisUrl { schemes: &["redis://", "rediss://", "redis+unix://", "unix://"] }, Required;
        /// What stands before each key there.
        prefix: String = formats::LABEL, Default("\"\"");
        /// Whether keys that other programs change are invalidated on every node at once. Needs Redis 6 or later; docs/guide.md names the rights.
        listen: bool = Boolean, Default("false");
        /// Whether the servers are nodes of a Redis Cluster. Those that `url` leaves out are found by the others.
        cluster: bool = Boolean, Default("false");
        /// What Sentinels call the primary. The servers of `url` are then the Sentinels, on port 26379 unless it says another; its user, password
        /// and database are the primary's.
        sentinel: Option<String> = formats::LABEL, Optional("`url` names the server itself");
        /// The password of the Sentinels themselves.
        sentinel_password: Option<Secret> = SecretText, Optional("they have none");
        /// A PEM file with the certificates that the servers are trusted by.
        ca_file: Option<PathBuf> = FilePath { expected: "the path of a PEM file" }, Optional("those that the system trusts");
        /// A PEM file with the certificate that the servers are shown, and its chain.
        cert_file: Option<PathBuf> = FilePath { expected: "the path of a PEM file" }, Optional("none is shown");
        /// A PEM file with the key of `cert_file`.
        key_file: Option<PathBuf> = FilePath { expected: "the path of a PEM file" }, Optional("needed with `cert_file`");
    }
}

/// The table `origin` of a group.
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

    fn read(&self, path: &str, entry: &Entry, errors: &mut ValidationErrors) -> Option<OriginConfig> {
        let Value::Table(table) = &entry.value else {
            errors.add_mismatch(entry.location, path, &self.expected(), &entry.value);
            return None;
        };
        let location_of = |key: &str| table.get(key).map_or(entry.location, |entry| entry.location);
        let mut table = table.clone();
        let kind_path = format!("{path}.kind");
        let Some(kind) = table.remove("kind") else {
            errors.add_missing(entry.location, kind_path, &KIND.expected());
            return None;
        };
        // Without a kind nobody can say which keys are right.
        let kind = KIND.read(&kind_path, &kind, errors)?;
        let location = entry.location;
        let origin = match kind {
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
        };
        // Where a key could not be read, its default may be what is wrong.
        if !errors.affects(path)
            && let Err(error) = origin.check()
        {
            let key = error.setting();
            errors.add(location_of(key), format!("{path}.{key}"), error.message());
        }
        Some(origin)
    }
}

/// Text that must not be shown: `Debug` hides it.
///
/// # Examples
///
/// ```
/// use larder_server::config::Secret;
///
/// let token = Secret::new("Bearer 12345");
/// assert_eq!(format!("{token:?}"), "Secret(…)");
/// assert_eq!(token.reveal(), "Bearer 12345");
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// Hides `text`.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// The text.
    #[must_use]
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

/// Any text that must not be shown, such as a password.
pub(super) struct SecretText;

impl Describe for SecretText {
    fn expected(&self) -> String {
        "text".to_owned()
    }
}

impl Scalar for SecretText {
    type Value = Secret;

    fn parse(&self, value: &Value) -> Result<Secret, ValueError> {
        match value {
            Value::Text(text) => Ok(Secret::new(text)),
            _ => Err(ValueError::Unexpected),
        }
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

impl Scalar for KeyUrl {
    type Value = Secret;

    fn parse(&self, value: &Value) -> Result<Secret, ValueError> {
        let Value::Text(text) = value else { return Err(ValueError::Unexpected) };
        let uri = text.replace("{key}", "key").parse::<http::Uri>();
        let scheme = uri.is_ok_and(|uri| matches!(uri.scheme_str(), Some("http" | "https")) && uri.host().is_some());
        let path_and_query = text.splitn(4, '/').nth(3).unwrap_or_default();
        if scheme && path_and_query.contains("{key}") {
            return Ok(Secret::new(text));
        }
        // What stands before an `@` may be a password, which is not shown.
        Err(if text.contains('@') {
            ValueError::Custom(format!("expected {}", self.expected()))
        } else {
            ValueError::Unexpected
        })
    }
}

/// What SQLite is to open: the path of a file, or a URI.
struct DatabaseUrl;

impl Describe for DatabaseUrl {
    fn expected(&self) -> String {
        formats::DATABASE.expected()
    }
}

impl Scalar for DatabaseUrl {
    type Value = String;

    fn parse(&self, value: &Value) -> Result<String, ValueError> {
        formats::DATABASE.parse(value)
    }

    /// `file:` begins an SQLite URI, and here a value that stands in a file. Parameters belong to the former, and a database holds no URL.
    fn is_literal(&self, text: &str) -> bool {
        text.strip_prefix("file:").is_some_and(|path| path.contains('?') || is_sqlite(path))
    }
}

/// Whether a file is an SQLite database, by how it begins.
fn is_sqlite(path: &str) -> bool {
    const MAGIC: &[u8; 16] = b"SQLite format 3\0";
    let mut header = [0; MAGIC.len()];
    // Of a pipe, what is read here would be missing later.
    let is_file = fs::metadata(path).is_ok_and(|metadata| metadata.is_file());
    is_file && File::open(path).and_then(|mut file| file.read_exact(&mut header)).is_ok() && &header == MAGIC
}

/// The URL of a PostgreSQL database. It may hold a password, and is never shown.
struct PostgresUrl;

impl Describe for PostgresUrl {
    fn expected(&self) -> String {
        r#"the URL of a PostgreSQL database such as "postgres://larder@127.0.0.1/users""#.to_owned()
    }
}

impl Scalar for PostgresUrl {
    type Value = Secret;

    fn parse(&self, value: &Value) -> Result<Secret, ValueError> {
        let Value::Text(text) = value else { return Err(ValueError::Unexpected) };
        let has_scheme = ["postgres://", "postgresql://"].iter().any(|scheme| text.starts_with(scheme));
        // libpq's other form, in which every part has a name.
        if has_scheme || text.contains("host=") || text.contains("hostaddr=") {
            return Ok(Secret::new(text));
        }
        Err(ValueError::Custom(format!("expected {}", self.expected())))
    }
}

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

/// The URL of an object store, which is never shown.
struct StoreUrl;

impl Describe for StoreUrl {
    fn expected(&self) -> String {
        r#"the URL of an object store such as "s3://bucket/path" or "file:///path""#.to_owned()
    }
}

impl Scalar for StoreUrl {
    type Value = Secret;

    fn parse(&self, value: &Value) -> Result<Secret, ValueError> {
        match value {
            Value::Text(text) if STORE_SCHEMES.iter().any(|scheme| text.starts_with(scheme)) => Ok(Secret::new(text)),
            Value::Text(_) => Err(ValueError::Custom(format!("expected {}", self.expected()))),
            _ => Err(ValueError::Unexpected),
        }
    }

    fn is_literal(&self, text: &str) -> bool {
        text.starts_with("file:///")
    }
}

/// Which there are is for the store to say.
fn is_option_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

/// The URL of a Redis server. It may hold a password, and is never shown.
pub(super) struct RedisUrl {
    /// What it may begin with.
    pub(super) schemes: &'static [&'static str],
}

impl Describe for RedisUrl {
    fn expected(&self) -> String {
        r#"the URL of a Redis server such as "redis://127.0.0.1:6379/0""#.to_owned()
    }
}

impl Scalar for RedisUrl {
    type Value = Secret;

    fn parse(&self, value: &Value) -> Result<Secret, ValueError> {
        match value {
            Value::Text(text) if self.schemes.iter().any(|scheme| text.starts_with(scheme)) => Ok(Secret::new(text)),
            Value::Text(_) => Err(ValueError::Custom(format!("expected {}", self.expected()))),
            _ => Err(ValueError::Unexpected),
        }
    }
}

/// The value of a header: it may be a token, and is never shown.
struct HeaderValue;

impl Describe for HeaderValue {
    fn expected(&self) -> String {
        "text that can be the value of a header".to_owned()
    }
}

impl Scalar for HeaderValue {
    type Value = Secret;

    fn parse(&self, value: &Value) -> Result<Secret, ValueError> {
        match value {
            Value::Text(text) if http::HeaderValue::from_str(text).is_ok() => Ok(Secret::new(text)),
            Value::Text(_) => Err(ValueError::Custom(format!("expected {}", self.expected()))),
            _ => Err(ValueError::Unexpected),
        }
    }
}

/// Headers that tell where the request and its body end are not the configuration's to set.
fn is_header_name(name: &str) -> bool {
    let reserved = ["connection", "content-length", "host", "te", "trailer", "transfer-encoding", "upgrade"];
    http::HeaderName::from_bytes(name.as_bytes()).is_ok_and(|name| !reserved.contains(&name.as_str()))
}

impl Override {
    /// `--origin`: makes `url` the origin of the group `default`.
    ///
    /// | form | origin |
    /// |---|---|
    /// | `http://HOST/PATH/{key}`, `https://…` | a web server |
    /// | `sqlite:FILE?select=STATEMENT` | an SQLite database; the statement stands as it is, `$1` in it is the key |
    /// | `postgres://USER@HOST/DATABASE?select=STATEMENT` | a PostgreSQL database; the statement comes last and stands as it is |
    /// | `redis://HOST:PORT/DATABASE` | a Redis server |
    /// | `directory:PATH`, or a path with a `/` in it, or `.` | a directory |
    ///
    /// # Errors
    ///
    /// A sentence that names the forms that there are.
    pub fn origin(url: &str) -> Result<Self, String> {
        let quoted = |text: &str| toml::Value::from(text).to_string();
        let table = if url.starts_with("http://") || url.starts_with("https://") {
            format!("{{ kind = \"http\", url = {} }}", quoted(url))
        } else if let Some((file, select)) = url.strip_prefix("sqlite:").and_then(|rest| rest.split_once("?select=")) {
            format!("{{ kind = \"sqlite\", url = {}, select = {} }}", quoted(file), quoted(select))
        } else if let Some((database, select)) = split_postgres_url(url) {
            format!("{{ kind = \"postgres\", url = {}, select = {} }}", quoted(database), quoted(select))
        } else if url.starts_with("redis://") {
            format!("{{ kind = \"redis\", url = {} }}", quoted(url))
        } else if let Some(path) = directory_path(url) {
            format!("{{ kind = \"directory\", path = {} }}", quoted(path))
        } else {
            return Err(format!(
                "expected http://HOST/PATH/{{key}}, sqlite:FILE?select=STATEMENT, postgres://USER@HOST/DATABASE?select=STATEMENT, \
                 redis://HOST:PORT/DATABASE or directory:PATH, but found {}",
                // What stands before an `@` may be a password.
                if url.contains('@') { "something else".to_owned() } else { format!("{url:?}") }
            ));
        };
        Ok(Self::new("--origin", format!("groups.{DEFAULT_GROUP}.origin"), table))
    }
}

/// The database and the statement, which has no parameter of the URL behind it.
fn split_postgres_url(url: &str) -> Option<(&str, &str)> {
    let has_scheme = ["postgres://", "postgresql://"].iter().any(|scheme| url.starts_with(scheme));
    let (at, name) = url.match_indices("select=").find(|(at, _)| url[..*at].ends_with(['?', '&']))?;
    has_scheme.then(|| (&url[..at - 1], &url[at + name.len()..]))
}

fn directory_path(url: &str) -> Option<&str> {
    let scheme = url.split_once(':').is_some_and(|(scheme, _)| scheme.bytes().all(|byte| byte.is_ascii_alphanumeric()));
    url.strip_prefix("directory:").or_else(|| (!scheme && (url.contains('/') || url == ".")).then_some(url))
}
