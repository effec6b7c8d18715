//! [`ObjectOrigin`]: an object a key, in S3 and what speaks like it, in Google's and Microsoft's stores, behind WebDAV, or in files.

mod connector;
mod encoding;
mod name;
mod open;
mod store;

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, future::BoxFuture, stream::BoxStream};
use larder_core::{Error, Found, Key, LoadError, LoadRequest, Loaded, Loader, Value};
use object_store::{Attribute, GetOptions, GetResult, ObjectStore, path::Path};
use tokio::time::{Instant, sleep};

use self::{
    connector::StatusError,
    encoding::ContentEncoding,
    name::{NamingScheme, SigningError},
    open::{OpenedStore, TrustRoots},
};
use crate::{ConfigError, too_large};

/// How often a store is asked that answers that it is asked for too much: by the last time some 1.5 s have passed.
const ATTEMPTS_MAX: u32 = 5;

/// The longest wait before the second try. It doubles with each.
const BACKOFF_INITIAL: Duration = Duration::from_millis(100);

/// Where an [`ObjectOrigin`] looks.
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
}

impl ObjectConfig {
    /// `url` is one that the crate `object_store` knows: `s3://bucket/path`, `gs://bucket/path`, `az://container/path`,
    /// `https://host/path` (WebDAV, or one of the former by its host), `file:///path` or `memory:///`.
    pub fn new(url: impl Into<String>) -> Self {
        Self { url: url.into(), options: Vec::new(), ca_file: None }
    }

    /// Sets an option of the store by the name that it has in `object_store`, such as `aws_region`. Nothing is taken from the environment.
    #[must_use]
    pub fn option(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.options.push((name.into(), value.into()));
        self
    }

    /// A PEM file with the certificates that the store is trusted by, in place of the system's.
    #[must_use]
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.ca_file = Some(path.into());
        self
    }

    /// Whether an origin can be made of these settings, as far as they say it themselves: no file or folder is looked at, and nobody is asked.
    ///
    /// # Errors
    ///
    /// Of the settings `url` and `options`.
    pub fn check(&self) -> Result<(), ConfigError> {
        open::check(&self.url, &self.options)
    }
}

/// Options hold secrets, and URLs may: neither is shown.
impl std::fmt::Debug for ObjectConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ObjectConfig").field("ca_file", &self.ca_file).finish_non_exhaustive()
    }
}

/// An object store that is asked for each key as the name of an object, below the path of its URL.
///
/// A key that no object can have as its name is nothing: one that is not UTF-8, is too long, or has control characters or a part `.` or
/// `..`; behind WebDAV, in files and in memory also one with an empty part (`/a`, `a//b`, `a/`). A bucket or a folder that isn't there is a
/// failure. What was loaded is asked for again by its ETag. An object with `Content-Encoding: gzip` is the value that it was before; `br`,
/// `zstd`, `deflate` and `compress` are failures, and all else is given as it is. A store that answers 429 or 503, as S3 does to who asks
/// for too much, is asked again for up to 1.5 s.
///
/// As a [`Store`](larder_core::Store) it puts and deletes objects, and never sends again what may have been sent. Where the store keeps
/// metadata and knows conditions (S3, `gs`, `az`, `memory`), an object bears the version that it was put under, as `larderversion`. A
/// put then looks first: it is a conflict if the object is of a later version, and is done only if the object is still the same by its
/// ETag. A delete looks too, but no store deletes on a condition: of a delete by a node that stood still just then, a later put may fall
/// victim. Nor does what was deleted leave a version behind. So it doesn't [fence](larder_core::Store::fences). `file` and WebDAV
/// compare nothing: of two nodes that write the later one wins.
///
/// Tests hold that for S3, WebDAV, files and memory. What is said of Google's and Microsoft's stores follows from the crate `object_store`, and
/// was not tried.
///
/// Needs a tokio runtime with time and I/O.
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
    /// What all names begin with.
    base: Path,
    naming: NamingScheme,
    /// The folder, where objects are files.
    directory: Option<Arc<std::path::Path>>,
    /// Whether it keeps versions and puts on conditions.
    has_conditional_put: bool,
}

impl ObjectOrigin {
    /// Sets the origin up, without asking it anything yet. Looks at the folder if it is one, and blocks for as long as that takes.
    ///
    /// # Errors
    ///
    /// Of the settings `url`, `options` and `ca_file`.
    pub fn open(config: ObjectConfig) -> Result<Self, ConfigError> {
        let ObjectConfig { url, options, ca_file } = config;
        let opened = open::open(&url, &options, TrustRoots::Load(ca_file.as_deref()))?;
        let OpenedStore { store, base, naming, directory, has_conditional_put } = opened;
        Ok(Self { store, base, naming, directory, has_conditional_put })
    }

    /// The name of a key's object, if there can be one.
    fn object_name(&self, key: &Key) -> Option<Path> {
        self.naming.object_name(&self.base, key)
    }

    /// Asks for an object, and again where the store asks for time, as long as the answer comes before the deadline.
    async fn get_with_retries(
        &self,
        name: &Path,
        options: GetOptions,
        deadline: Instant,
    ) -> object_store::Result<GetResult> {
        let mut backoff = BACKOFF_INITIAL;
        for _ in 1..ATTEMPTS_MAX {
            match self.store.get_opts(name, options.clone()).await {
                Err(error)
                    if find_source(&error).is_some_and(StatusError::is_throttled)
                        && Instant::now() + backoff < deadline =>
                {
                    sleep(add_jitter(backoff, name)).await;
                    backoff *= 2;
                }
                result => return result,
            }
        }
        self.store.get_opts(name, options).await
    }

    async fn get(&self, request: LoadRequest) -> Result<Loaded, Error> {
        let Some(name) = self.object_name(&request.key) else { return Ok(Loaded::nothing()) };
        // A validator that is none of an ETag's characters can't have come from here.
        let validator = request.previous.as_ref().and_then(Value::validator).filter(|text| is_valid_header_value(text));
        let validator = validator.map(str::to_owned);
        let may_be_unchanged = validator.is_some();
        let options = GetOptions { if_none_match: validator, ..GetOptions::default() };
        let found = match self.get_with_retries(&name, options, request.deadline).await {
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

    /// Whether an error says that there is no such object, and no more than that.
    async fn is_not_found(&self, error: &object_store::Error) -> bool {
        match error {
            object_store::Error::NotFound { .. } => {}
            // A name that no file can have, or a folder's.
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

impl Loader for ObjectOrigin {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async move { Ok(self.get(request).await?) })
    }
}

/// From a half of a wait to all of it, by the object's name: so requests that were turned away together don't come back together.
fn add_jitter(backoff: Duration, name: &Path) -> Duration {
    let hash = name.as_ref().bytes().fold(0_u32, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into()));
    backoff / 2 + backoff / 2 * (hash % 1000) / 1000
}

/// Whether text can be sent as the value of a header.
fn is_valid_header_value(text: &str) -> bool {
    http::HeaderValue::from_str(text).is_ok()
}

/// Reads an object of presumably `len` bytes, into a buffer of its own.
async fn read_body(
    mut stream: BoxStream<'static, object_store::Result<Bytes>>,
    len: usize,
    len_max: usize,
) -> Result<Bytes, Error> {
    let mut bytes = Vec::with_capacity(len);
    while let Some(part) = stream.next().await {
        let part = part.map_err(|error| load_error("broke off its answer", &error))?;
        if part.len() > len_max - bytes.len() {
            return Err(too_large(len_max));
        }
        bytes.extend_from_slice(&part);
    }
    Ok(bytes.into_boxed_slice().into())
}

/// An error of the store, without its own words: those have names and URLs in them.
fn load_error(problem: &str, error: &object_store::Error) -> Error {
    let failed = Error::origin(format_args!("the object store {problem} ({}): see its log", describe_cause(error)));
    // Other names can be signed.
    if find_source::<SigningError>(error).is_some() { failed.about_one_key() } else { failed }
}

/// What lies behind an error, in few words.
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
        object_store::Error::NotFound { .. } => "it has no such bucket or folder".to_owned(),
        object_store::Error::PermissionDenied { .. } => "it does not allow it".to_owned(),
        object_store::Error::Unauthenticated { .. } => "it does not know us".to_owned(),
        object_store::Error::NotImplemented { .. } | object_store::Error::NotSupported { .. } => {
            "it can't do that".to_owned()
        }
        _ => "it says no more".to_owned(),
    }
}

/// The error in the chain of another that is of this type.
fn find_source<'a, E: std::error::Error + 'static>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a E> {
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(found) = error.downcast_ref() {
            return Some(found);
        }
        next = error.source();
    }
    None
}

fn io_kind(error: &object_store::Error) -> Option<io::ErrorKind> {
    find_source::<io::Error>(error).map(io::Error::kind)
}

/// Whether no file can be there by the rules of the file system.
fn is_invalid_path(kind: io::ErrorKind) -> bool {
    use io::ErrorKind as E;
    matches!(kind, E::InvalidFilename | E::InvalidInput | E::IsADirectory | E::NotADirectory)
}
