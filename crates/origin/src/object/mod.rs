//! [`ObjectOrigin`]: stores each key as an object in an S3-compatible store, Google Cloud Storage, Azure, WebDAV or
//! local files.

mod connector;
mod encoding;
mod name;
mod open;
mod store;

use std::{collections::BTreeSet, io, path::PathBuf, sync::Arc};

use bytes::Bytes;
use futures_util::{StreamExt, future::BoxFuture, stream::BoxStream};
use http::StatusCode;
use larder_core::{Error, Excerpt, Found, Key, LoadError, LoadRequest, Loaded, Loader, Value};
use larder_net::causes::{certificate_advice, find_source};
use object_store::{Attribute, GetOptions, ObjectStore, ObjectStoreScheme, local::LocalFileSystem, path::Path};

use self::{
    connector::StatusError,
    encoding::ContentEncoding,
    name::{NamingScheme, SigningError},
    open::{OpenedStore, TrustRoots},
};
use crate::{
    ConfigError,
    definition::{Definition, Source},
    directory::is_valid_path,
    http::{
        check_not_found_statuses,
        resolution::{may_have_parent_segment, may_name_collection},
    },
    too_large,
};

/// The settings of an [`ObjectOrigin`].
///
/// # Examples
///
/// ```
/// use larder_origin::{ObjectConfig, ObjectOrigin};
///
/// let config = ObjectConfig::new("s3://pictures/thumbnails")
///     .option("aws_endpoint", "http://127.0.0.1:9000")
///     .option("aws_access_key_id", "larder")
///     .option("aws_secret_access_key", "secret");
/// let origin = ObjectOrigin::open(config)?;
/// # Ok::<(), larder_origin::ConfigError>(())
/// ```
#[derive(Clone)]
pub struct ObjectConfig {
    url: String,
    options: Vec<(String, String)>,
    ca_file: Option<PathBuf>,
    not_found_statuses: Vec<u16>,
}

impl ObjectConfig {
    /// Creates a configuration for a URL supported by the `object_store` crate: `s3://bucket/path`, `gs://bucket/path`,
    /// `az://container/path`, `https://host/path` (WebDAV, unless the host is a known cloud store), `file:///path` or
    /// `memory:///`.
    pub fn new(url: impl Into<String>) -> Self {
        Self { url: url.into(), options: Vec::new(), ca_file: None, not_found_statuses: Vec::new() }
    }

    /// Sets an `object_store` option, such as `aws_region`. Environment variables are not read.
    #[must_use]
    pub fn option(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.options.push((name.into(), value.into()));
        self
    }

    /// Trusts the CA certificates in this PEM file instead of the system's.
    #[must_use]
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.ca_file = Some(path.into());
        self
    }

    /// Sets the error statuses besides 404 that mean "not found". S3 answers 403 unless the role may list the bucket.
    #[must_use]
    pub fn not_found_statuses(mut self, statuses: impl IntoIterator<Item = u16>) -> Self {
        self.not_found_statuses = statuses.into_iter().collect();
        self
    }

    /// Validates the settings without accessing files or the network.
    ///
    /// # Errors
    ///
    /// Fails if `url` or `options` is invalid.
    pub fn check(&self) -> Result<(), ConfigError> {
        check_not_found_statuses(&self.not_found_statuses)?;
        open::check(&self.url, &self.options)
    }
}

/// Omits the options and the URL, which may contain secrets.
impl std::fmt::Debug for ObjectConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ObjectConfig").field("ca_file", &self.ca_file).finish_non_exhaustive()
    }
}

/// An origin that maps each key to the object of that name under the URL's path.
///
/// Requires a tokio runtime with time and I/O enabled.
///
/// # Reads
///
/// - A key that is not a valid object name is not found. Names must be UTF-8, within the length limit, and free of
///   control characters and `.` or `..` segments. WebDAV, file and memory stores also forbid empty segments (`/a`,
///   `a//b`, `a/`). WebDAV and Azure forbid other spellings of `..` too, such as `..\a` and `%2e%2e`. No store takes a
///   name of only slashes, and WebDAV takes none that a server may resolve to a folder, such as `\` and `;a`.
/// - A missing bucket or directory is an error.
/// - Cached values are revalidated by ETag.
/// - Objects with `Content-Encoding: gzip` are decompressed. `br`, `zstd`, `deflate` and `compress` are errors. Other
///   encodings are ignored.
/// - Throttled requests (429 or 503) are retried for up to 1.5 s.
///
/// # Writes
///
/// As a [`Store`](larder_core::Store), it puts and deletes objects, and never resends a request that may have been
/// delivered. A WebDAV server deletes a folder with all its files, so a delete first asks whether its key names one.
///
/// If the store supports metadata and conditional puts (S3, `gs`, `az`, `memory`), each object carries its version in
/// `larderversion`. A write first reads that version and reports a conflict if it is newer. A put then succeeds only if
/// the ETag is unchanged.
///
/// An ETag covers only the bytes, deletes are unconditional, and a deleted object loses its version. So a node that
/// pauses after the check can still replace or delete a newer object. This origin therefore doesn't [fence](larder_core::Store::fences). With `file` and WebDAV,
/// versions are not compared and the last write wins. With `file`, a put keeps the mode of the file that it replaces,
/// as with a [`DirectoryOrigin`](crate::DirectoryOrigin).
///
/// S3, WebDAV, file and memory stores are tested. Google Cloud Storage and Azure rely on `object_store` and are
/// untested.
///
/// # Examples
///
/// ```
/// use larder_core::{Change, Found, Key, LoadRequest, Loader, Store, Update, Version};
/// use larder_origin::{ObjectConfig, ObjectOrigin};
/// use tokio::time::{Duration, Instant};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// let origin = ObjectOrigin::open(ObjectConfig::new("memory:///"))?;
/// let (key, deadline) = (Key::new("greeting")?, Instant::now() + Duration::from_secs(10));
/// let change = Change::Put("hello".into());
/// origin.update(Update { key: key.clone(), change, version: Version::ZERO, idempotency_key: None, deadline }).await?;
/// let loaded = origin.load(LoadRequest { key, previous: None, value_len_max: 1024, deadline }).await?;
/// assert!(matches!(loaded.found, Found::Value(value) if &value[..] == b"hello"));
/// # Ok(())
/// # }
/// ```
pub struct ObjectOrigin {
    store: Arc<dyn ObjectStore>,
    /// The prefix of all object names.
    base: Path,
    naming: NamingScheme,
    /// The root directory, for a `file` store.
    directory: Option<Arc<std::path::Path>>,
    /// Maps the names of a `file` store to paths.
    files: Option<LocalFileSystem>,
    /// Whether the store supports version metadata and conditional puts.
    has_conditional_put: bool,
    /// Whether the server may take `\` for `/`, or resolve other spellings of `..`.
    resolves_paths: bool,
    not_found_statuses: Vec<u16>,
    /// The bucket or host, for the log.
    address: Option<Box<str>>,
    definition: String,
    source: Source,
}

impl ObjectOrigin {
    /// Creates the origin without connecting. For a `file` store, blocks while checking the directory.
    ///
    /// # Errors
    ///
    /// Fails if `url`, `options` or `ca_file` is invalid.
    pub fn open(config: ObjectConfig) -> Result<Self, ConfigError> {
        let ObjectConfig { url, options, ca_file, not_found_statuses } = config;
        check_not_found_statuses(&not_found_statuses)?;
        let opened = open::open(&url, &options, TrustRoots::Load(ca_file.as_deref()))?;
        let OpenedStore { store, base, naming, directory, files, has_conditional_put, resolves_paths } = opened;
        let source = source_of(&url, &options);
        let url = url::Url::parse(&url).ok();
        let address = url.as_ref().and_then(|url| url.host_str().map(Box::from));
        // In the URL of a cloud's store, the host names the bucket or the account.
        let is_server =
            url.as_ref().is_some_and(|url| matches!(ObjectStoreScheme::parse(url), Ok((ObjectStoreScheme::Http, _))));
        let names_bucket = |name: &str| name.contains("bucket") || name.contains("container");
        let definition = Definition::of("object")
            .with("bucket", address.as_ref().filter(|_| !is_server))
            .with("bucket", options.iter().filter(|(name, _)| names_bucket(name)).map(|(_, bucket)| bucket))
            .with("user", url.as_ref().map(url::Url::username))
            .with("path", url.as_ref().map(url::Url::path))
            .with("not_found", &not_found_statuses)
            .into_text();
        Ok(Self {
            store,
            base,
            naming,
            directory,
            files,
            has_conditional_put,
            resolves_paths,
            not_found_statuses,
            address,
            definition,
            source,
        })
    }

    fn is_webdav(&self) -> bool {
        self.resolves_paths && self.naming == NamingScheme::Paths
    }

    /// Returns the object name for `key`, or `None` if the key is not a valid name.
    fn object_name(&self, key: &Key) -> Option<Path> {
        if self.resolves_paths && may_have_parent_segment(key.as_bytes()) {
            return None;
        }
        if self.is_webdav() && may_name_collection(key.as_bytes()) {
            return None;
        }
        // This hides the temporary files of puts.
        if self.directory.is_some() && !is_valid_path(key) {
            return None;
        }
        self.naming.object_name(&self.base, key)
    }

    async fn get(&self, request: LoadRequest) -> Result<Loaded, Error> {
        let Some(name) = self.object_name(&request.key) else { return Ok(Loaded::nothing()) };
        // A validator that is not a header value in ASCII did not come from this origin.
        let validator = request.previous.as_ref().and_then(Value::validator);
        let validator = validator.filter(|text| text.is_ascii() && is_valid_header_value(text)).map(str::to_owned);
        let may_be_unchanged = validator.is_some();
        let options = GetOptions { if_none_match: validator, ..GetOptions::default() };
        let found = match self.store.get_opts(&name, options).await {
            Ok(found) => found,
            Err(object_store::Error::NotModified { .. }) if may_be_unchanged => {
                return Ok(Loaded { found: Found::Unchanged, ttl: None });
            }
            Err(error) if self.is_not_found(&error).await => return Ok(Loaded::nothing()),
            Err(error) => return Err(load_error("answered with an error", &error)),
        };
        if found.meta.size > request.value_len_max as u64 {
            return Err(too_large(request.value_len_max));
        }
        let (etag, content_type) = (
            found.meta.e_tag.clone(),
            found.attributes.get(&Attribute::ContentType).map(|text| text.as_ref().to_owned()),
        );
        let encoding = ContentEncoding::parse(found.attributes.get(&Attribute::ContentEncoding).map(AsRef::as_ref))?;
        let len = usize::try_from(found.meta.size).unwrap_or(request.value_len_max);
        let bytes = read_body(found.into_stream(), len, request.value_len_max).await?;
        let mut value = Value::new(encoding.decode(bytes, request.value_len_max).await?);
        if let Some(content_type) = content_type {
            value = value.with_content_type(content_type);
        }
        if let Some(etag) = etag {
            value = value.with_validator(etag);
        }
        Ok(Loaded { found: Found::Value(value), ttl: None })
    }

    fn has_not_found_status(&self, error: &object_store::Error) -> bool {
        status_of(error)
            .is_some_and(|status| status == StatusCode::GONE || self.not_found_statuses.contains(&status.as_u16()))
    }

    /// Returns true if the error means only that the object does not exist.
    async fn is_not_found(&self, error: &object_store::Error) -> bool {
        match error {
            object_store::Error::NotFound { .. } => {}
            _ if self.has_not_found_status(error) => {}
            // The name is not a valid file name, or refers to a directory.
            object_store::Error::InvalidPath { .. } => return true,
            error => match io_kind(error) {
                Some(kind) if is_invalid_path(kind) => {}
                _ => return false,
            },
        }
        match &self.directory {
            Some(directory) => {
                let directory = Arc::clone(directory);
                tokio::task::spawn_blocking(move || directory.is_dir()).await.unwrap_or(false)
            }
            None => true,
        }
    }
}

impl std::fmt::Debug for ObjectOrigin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ObjectOrigin").field("base", &self.base.as_ref()).finish_non_exhaustive()
    }
}

/// Identifies the store and the credentials.
fn source_of(url: &str, options: &[(String, String)]) -> Source {
    let options = BTreeSet::from_iter(options.iter().map(|(name, value)| format!("{name}={value}")));
    Definition::of(url).with("option", options).into_source()
}

impl Loader for ObjectOrigin {
    fn address(&self) -> Option<&str> {
        self.address.as_deref()
    }

    fn definition(&self) -> Option<String> {
        Some(self.definition.clone())
    }

    fn source_id(&self, salt: u64) -> Option<Vec<u8>> {
        Some(self.source.id(salt))
    }

    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async move { Ok(self.get(request).await?) })
    }
}

fn is_valid_header_value(text: &str) -> bool {
    http::HeaderValue::from_bytes(text.as_bytes()).is_ok()
}

/// Reads an object into a new buffer. `len` is the expected size.
async fn read_body(
    mut stream: BoxStream<'static, object_store::Result<Bytes>>,
    len: usize,
    len_max: usize,
) -> Result<Bytes, Error> {
    let mut bytes = Vec::with_capacity(len);
    while let Some(part) = stream.next().await {
        let part = part.map_err(|error| load_error("sent an incomplete response", &error))?;
        if part.len() > len_max - bytes.len() {
            return Err(too_large(len_max));
        }
        bytes.extend_from_slice(&part);
    }
    Ok(bytes.into_boxed_slice().into())
}

/// Converts a store error, omitting its message, which contains object names and URLs.
fn load_error(problem: &str, error: &object_store::Error) -> Error {
    let failed = Error::origin(format_args!("the object store {problem} {}", explain(error)));
    // Only the code is safe to log. The rest of a body may repeat the request with its session token.
    let text = error.to_string();
    let code = text.split_once("<Code>").and_then(|(_, rest)| rest.split_once('<'));
    let failed = match code {
        Some((code, _)) => failed.with_reason(code),
        None => failed,
    };
    if let Some(pause) = find_source::<StatusError>(error).and_then(|error| error.pause) {
        return failed.leave_origin_alone(pause);
    }
    // A 404 that gets here means that the bucket is missing.
    let is_refusal = |status: StatusCode| status.is_client_error() && !matches!(status.as_u16(), 404 | 408 | 429);
    let is_about_one_key = status_of(error).is_some_and(is_refusal)
        || io_kind(error) == Some(io::ErrorKind::PermissionDenied)
        || find_source::<SigningError>(error).is_some();
    if is_about_one_key { failed.about_one_key() } else { failed }
}

fn status_of(error: &object_store::Error) -> Option<StatusCode> {
    match error {
        object_store::Error::Unauthenticated { .. } => Some(StatusCode::UNAUTHORIZED),
        object_store::Error::PermissionDenied { .. } => Some(StatusCode::FORBIDDEN),
        object_store::Error::AlreadyExists { .. } => Some(StatusCode::CONFLICT),
        _ => find_source::<StatusError>(error).map(|error| error.status),
    }
}

/// Returns an error's cause in brackets, and what to do.
fn explain(error: &object_store::Error) -> String {
    let advice = find_source::<io::Error>(error).and_then(|error| certificate_advice(error, "ca_file", "its settings"));
    match advice {
        Some(advice) => format!("(TLS failed): {}", Excerpt(advice)),
        None => format!("({}): see its log", describe_cause(error)),
    }
}

/// Returns a short description of an error's cause.
fn describe_cause(error: &object_store::Error) -> String {
    if let Some(status_error) = find_source::<StatusError>(error) {
        return status_error.to_string();
    }
    if let Some(signing_error) = find_source::<SigningError>(error) {
        return signing_error.to_string();
    }
    if let Some(kind) = io_kind(error) {
        return kind.to_string();
    }
    match error {
        object_store::Error::NotFound { .. } => "no such bucket or directory".to_owned(),
        object_store::Error::PermissionDenied { .. } => "permission denied".to_owned(),
        object_store::Error::Unauthenticated { .. } => "authentication failed".to_owned(),
        object_store::Error::NotImplemented { .. } | object_store::Error::NotSupported { .. } => {
            "operation not supported".to_owned()
        }
        _ => "unknown cause".to_owned(),
    }
}

fn io_kind(error: &object_store::Error) -> Option<io::ErrorKind> {
    find_source::<io::Error>(error).map(io::Error::kind)
}

/// Returns true if the error means that no file can exist at the path.
fn is_invalid_path(kind: io::ErrorKind) -> bool {
    use io::ErrorKind as E;
    matches!(kind, E::InvalidFilename | E::InvalidInput | E::IsADirectory | E::NotADirectory)
}
