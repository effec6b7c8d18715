//! [`SecretWatch`]: notices when the secrets or certificates of one table change in their files.
//!
//! It compares contents, so it sees a file that is rewritten, renamed into place or reached through a new symbolic
//! link.

use std::{
    fmt,
    fs::{self, File},
    hash::{DefaultHasher, Hash, Hasher},
    io::Read,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::{
    ClusterSection, FILE_BYTES_MAX, OriginConfig, Secret, Settings, TracingConfig, ValidationErrors,
    document::{Document, RawEntry, RawValue},
    expand_home,
    origin::OriginTable,
    settings::child,
    values::{containers::Nested, kind::ValueKind},
};

const MOVED: &str = "a file names another server, database or path: restart the node to use it";

/// A configuration as it was written, with its references unresolved. It takes no part in comparisons.
#[derive(Clone, Default)]
pub(super) struct WrittenConfig(Option<Arc<RawEntry>>);

impl WrittenConfig {
    pub(super) fn new(document: &Document) -> Self {
        Self(Some(Arc::new(document.root.clone())))
    }

    pub(super) fn root(&self) -> Option<&RawEntry> {
        self.0.as_deref()
    }
}

impl Settings {
    /// Returns whether the key or table at a dotted path was given, even if with its default.
    pub(crate) fn is_given(&self, key: &str) -> bool {
        self.written.0.as_deref().and_then(|root| key.split('.').try_fold(root, child)).is_some()
    }
}

impl PartialEq for WrittenConfig {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

/// Hides the text, which may hold secrets.
impl fmt::Debug for WrittenConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("…")
    }
}

/// The settings of a table that has secrets.
pub(crate) trait HasSecrets: Clone + PartialEq {
    /// Reads the watched table again, and takes only its secrets.
    fn reread_secrets(&mut self, watch: &SecretWatch) -> Result<(), String>;

    /// Returns the files that the table's client reads itself.
    fn credential_files(&self) -> Vec<PathBuf>;
}

/// Follows the files of one table.
pub(crate) struct SecretWatch {
    key: String,
    /// The table as it was written, if it has references that can be read again.
    written: Option<RawEntry>,
    /// The referenced files that had contents at first.
    references: Vec<PathBuf>,
    /// A hash of the [credential files](HasSecrets::credential_files) in use.
    digest: u64,
    logged_error: Option<String>,
}

impl SecretWatch {
    /// Starts to watch the table at the dotted path `key`. Call this before a client reads the files of `settings`.
    pub(crate) fn new(config: &Settings, key: String, settings: &impl HasSecrets) -> Self {
        let mut watch =
            Self { key, written: None, references: Vec::new(), digest: digest_of(settings), logged_error: None };
        watch.follow_references(config);
        watch
    }

    /// Reads the table from now on as `config` writes it.
    pub(crate) fn follow_references(&mut self, config: &Settings) {
        let written = config.written.root().and_then(|root| self.key.split('.').try_fold(root, child));
        self.references = written.map(referenced_files).unwrap_or_default();
        // A pipe can be read only once.
        let can_reread = !self.references.is_empty() && self.references.iter().all(|path| path.is_file());
        self.references.retain(|path| has_contents(path));
        self.written = written.filter(|_| can_reread).cloned();
    }

    /// If a file has changed, passes the new settings to `apply`, updates `settings` and returns the table's key. Files
    /// that are unusable, as in the middle of a rotation, leave the present secrets in use.
    pub(crate) fn refresh<T: HasSecrets>(
        &mut self,
        settings: &mut T,
        apply: impl FnOnce(&T) -> Result<(), String>,
    ) -> Option<String> {
        let mut new = settings.clone();
        let result = new.reread_secrets(self).and_then(|()| {
            let digest = digest_of(&new);
            let has_changed = digest != self.digest || new != *settings;
            if has_changed {
                apply(&new)?;
                (*settings, self.digest) = (new, digest);
            }
            Ok(has_changed)
        });
        match &result {
            Ok(true) => tracing::info!(table = self.key, "changed secrets or certificates are now in use"),
            Err(error) if self.logged_error.as_ref() != Some(error) => {
                tracing::warn!(table = self.key, error, "keeping the previous secrets and certificates");
            }
            _ => {}
        }
        self.logged_error = result.clone().err();
        (result == Ok(true)).then(|| self.key.clone())
    }

    fn read<K: ValueKind>(&self, kind: &K) -> Result<Option<K::Output>, String> {
        let Some(written) = &self.written else { return Ok(None) };
        if let Some(path) = self.references.iter().find(|path| !has_contents(path)) {
            return Err(format!("{} is empty or missing", path.display()));
        }
        let mut errors = ValidationErrors::default();
        let settings = kind.read(&self.key, written, &mut errors);
        if errors.is_empty() { Ok(settings) } else { Err(errors.to_string()) }
    }
}

fn referenced_files(entry: &RawEntry) -> Vec<PathBuf> {
    match &entry.value {
        RawValue::Table(table) => table.values().flat_map(referenced_files).collect(),
        RawValue::Array(elements) => elements.iter().flat_map(referenced_files).collect(),
        RawValue::Text(text) | RawValue::Plain(text) => {
            Vec::from_iter(text.strip_prefix("file:").and_then(|path| expand_home(path.into()).ok()).map(PathBuf::from))
        }
        _ => Vec::new(),
    }
}

fn has_contents(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|file| file.is_file() && file.len() > 0)
}

fn digest_of(settings: &impl HasSecrets) -> u64 {
    let mut hasher = DefaultHasher::new();
    for path in settings.credential_files().iter().filter(|path| has_contents(path)) {
        let mut bytes = Vec::new();
        // A failure changes the digest too, and the client then reports it.
        let is_read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)).is_ok();
        (is_read, bytes).hash(&mut hasher);
    }
    hasher.finish()
}

fn present<const N: usize>(paths: [&Option<PathBuf>; N]) -> Vec<PathBuf> {
    paths.into_iter().flatten().cloned().collect()
}

/// Takes the `new` URL unless it leads elsewhere: cached values, change feeds and locks belong to the present server.
fn rotate_url(url: &mut Secret, new: Secret) -> Result<(), String> {
    if location_of(url.reveal()) != location_of(new.reveal()) {
        return Err(MOVED.to_owned());
    }
    *url = new;
    Ok(())
}

/// Returns the parts of a URL, or of PostgreSQL's `key=value` form, that say where the data is.
fn location_of(url: &str) -> Vec<&str> {
    const PARAMETERS: [&str; 6] = ["host=", "hostaddr=", "port=", "dbname=", "options=", "db="];
    let mut parts = Vec::from_iter(
        url.split(['?', '&', ' ', '\t', '\n']).filter(|it| PARAMETERS.iter().any(|name| it.starts_with(name))),
    );
    if let Some((scheme, rest)) = url.split('?').next().and_then(|start| start.split_once("://")) {
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        let (credentials, host) = authority.rsplit_once('@').unwrap_or(("", authority));
        // PostgreSQL's default database is named after the user.
        let lacks_database = scheme.starts_with("postgres") && path.is_empty() && !url.contains("dbname=");
        parts.extend([scheme, host, credentials.split(':').next().filter(|_| lacks_database).unwrap_or(path)]);
    }
    parts
}

impl HasSecrets for OriginConfig {
    fn reread_secrets(&mut self, watch: &SecretWatch) -> Result<(), String> {
        // These have no secrets, and opening an SQLite file to tell it from a reference would drop its locks.
        if matches!(self, Self::None | Self::Sqlite(_) | Self::Directory(_)) {
            return Ok(());
        }
        match (self, watch.read(&OriginTable)?) {
            (Self::Http(old), Some(Self::Http(new))) => {
                rotate_url(&mut old.url, new.url)?;
                old.headers = new.headers;
            }
            (Self::Postgres(old), Some(Self::Postgres(new))) => {
                rotate_url(&mut old.url, new.url)?;
                if let (Some(old), Some(new)) = (&mut old.listen_url, new.listen_url) {
                    rotate_url(old, new)?;
                }
            }
            (Self::Object(old), Some(Self::Object(new))) => {
                rotate_url(&mut old.url, new.url)?;
                let names_place = |name: &str| {
                    ["endpoint", "bucket", "container_name", "account_name"].iter().any(|word| name.contains(word))
                };
                if new.options.iter().any(|(name, value)| names_place(name) && old.options.get(name) != Some(value)) {
                    return Err(MOVED.to_owned());
                }
                old.options = new.options;
            }
            (Self::Redis(old), Some(Self::Redis(new))) => {
                rotate_url(&mut old.url, new.url)?;
                old.sentinel_password = new.sentinel_password;
            }
            _ => {}
        }
        Ok(())
    }

    fn credential_files(&self) -> Vec<PathBuf> {
        match self {
            Self::None | Self::Sqlite(_) | Self::Directory(_) => Vec::new(),
            Self::Http(it) => present([&it.ca_file, &it.cert_file, &it.key_file]),
            Self::Redis(it) => present([&it.ca_file, &it.cert_file, &it.key_file]),
            Self::Postgres(it) => {
                let parameters =
                    it.listen_url.iter().chain([&it.url]).flat_map(|url| url.reveal().split(['?', '&', ' ']));
                let roots = parameters.filter_map(|parameter| parameter.strip_prefix("sslrootcert="));
                roots.map(PathBuf::from).chain(it.ca_file.clone()).collect()
            }
            Self::Object(it) => {
                let names_file =
                    |name: &str| ["_account", "_path", "_credentials"].iter().any(|end| name.ends_with(end));
                let files = it.options.iter().filter(|(name, _)| names_file(name));
                files.map(|(_, path)| path.reveal().into()).chain(it.ca_file.clone()).collect()
            }
        }
    }
}

impl HasSecrets for ClusterSection {
    fn reread_secrets(&mut self, watch: &SecretWatch) -> Result<(), String> {
        if let Some(new) = watch.read(&Nested::<Self>::new())? {
            self.etcd_user = new.etcd_user;
            self.etcd_password = new.etcd_password;
            self.consul_token = new.consul_token;
            rotate_url(&mut self.redis, new.redis)?;
        }
        Ok(())
    }

    /// The client for Redis reads its files for each connection.
    fn credential_files(&self) -> Vec<PathBuf> {
        present([&self.etcd_ca, &self.etcd_cert, &self.etcd_key, &self.consul_ca, &self.consul_cert, &self.consul_key])
    }
}

impl HasSecrets for TracingConfig {
    fn reread_secrets(&mut self, watch: &SecretWatch) -> Result<(), String> {
        if let Some(new) = watch.read(&Nested::<Self>::new())? {
            self.headers = new.headers;
        }
        Ok(())
    }

    fn credential_files(&self) -> Vec<PathBuf> {
        present([&self.ca_file])
    }
}

#[cfg(test)]
mod tests {
    use super::location_of;

    #[test]
    fn location_changes_with_the_server_but_not_with_credentials() {
        for [old, rotated, moved] in [
            ["postgres://a:1@db/shop", "postgres://b:2@db/shop", "postgres://a:1@db/stock"],
            ["postgres://a:1@db", "postgres://a:2@db", "postgres://b:1@db"],
            ["host=db password=1", "host=db password=2", "host=other password=1"],
            ["https://api/@x/{key}?sig=1", "https://api/@x/{key}?sig=2", "https://other/@x/{key}?sig=1"],
        ] {
            assert_eq!(location_of(old), location_of(rotated));
            assert_ne!(location_of(old), location_of(moved));
        }
    }
}
