//! Builds an object store from a URL and options.

use std::{path::PathBuf, sync::Arc, time::Duration};

use larder_net::{CREDENTIALS_LEN_MAX, check_file_len};
use object_store::{
    BackoffConfig, ClientConfigKey, ObjectStore, ObjectStoreScheme, RetryConfig,
    aws::{AmazonS3Builder, AmazonS3ConfigKey},
    azure::{AzureConfigKey, MicrosoftAzureBuilder},
    gcp::{GoogleCloudStorageBuilder, GoogleConfigKey},
    http::HttpBuilder,
    local::LocalFileSystem,
    memory::InMemory,
    path::Path,
};
use url::{Position, Url};

use super::{
    connector::ObjectConnector,
    name::{NamingScheme, Signer},
};
use crate::{ConfigError, root_cause, tls::TlsUsage};

/// How `object_store` repeats reads. The backoffs add up to at most 1.5 s, so a client that still waits gets the error.
const RETRIES: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        init_backoff: Duration::from_millis(50),
        max_backoff: Duration::from_millis(800),
        base: 2.0,
    },
    max_retries: 4,
    retry_timeout: Duration::from_secs(3),
};

pub(super) struct OpenedStore {
    pub(super) store: Arc<dyn ObjectStore>,
    pub(super) base: Path,
    pub(super) naming: NamingScheme,
    pub(super) directory: Option<Arc<std::path::Path>>,
    pub(super) files: Option<LocalFileSystem>,
    pub(super) has_conditional_put: bool,
    /// Whether the server may take `\` for `/`, or resolve other spellings of `..`.
    pub(super) resolves_paths: bool,
}

type StoreOptions = [(String, String)];

/// The CA certificates used to verify the store.
#[derive(Clone, Copy)]
pub(super) enum TrustRoots<'path> {
    /// Load this PEM file, or the system's certificates if `None`.
    Load(Option<&'path std::path::Path>),
    /// Load no certificates. Used when only validating settings.
    Skip,
}

impl TrustRoots<'_> {
    fn connector(self, tls: TlsUsage) -> Result<ObjectConnector, ConfigError> {
        match self {
            Self::Load(ca_file) => ObjectConnector::new(tls, ca_file),
            Self::Skip => ObjectConnector::new(TlsUsage::Never, None),
        }
    }
}

/// Validates a URL and options without accessing the file system.
pub(super) fn check(url: &str, options: &StoreOptions) -> Result<(), ConfigError> {
    let (parsed, scheme, _) = parse(url)?;
    match scheme {
        ObjectStoreScheme::Local => {
            local_directory(&parsed)?;
            reject_options(options)
        }
        // Check only the option names, because this builder reads files.
        ObjectStoreScheme::GoogleCloudStorage => {
            options.iter().try_for_each(|(name, _)| parse_option_name::<GoogleConfigKey>(name).map(drop))
        }
        _ => open(url, options, TrustRoots::Skip).map(drop),
    }
}

fn url_error(message: &str) -> ConfigError {
    ConfigError::new("url", message)
}

fn parse(url: &str) -> Result<(Url, ObjectStoreScheme, Path), ConfigError> {
    let url = Url::parse(url)
        .map_err(|_| url_error("must be the URL of an object store, such as s3://bucket/path or file:///path"))?;
    if url.password().is_some() {
        return Err(url_error("contains a password, which would be ignored: put credentials in options"));
    }
    let (scheme, base) = ObjectStoreScheme::parse(&url)
        .map_err(|_| url_error("has an unsupported scheme: use s3, gs, az, http, https, file or memory"))?;
    Ok((url, scheme, base))
}

fn local_directory(url: &Url) -> Result<PathBuf, ConfigError> {
    url.to_file_path().map_err(|()| url_error("must name a local directory, such as file:///path"))
}

fn reject_options(options: &StoreOptions) -> Result<(), ConfigError> {
    let refused = |(name, _): &(String, String)| {
        ConfigError::new("options", format!("{name:?} is not an option of this store: remove it"))
    };
    options.first().map_or(Ok(()), |option| Err(refused(option)))
}

pub(super) fn open(url: &str, options: &StoreOptions, roots: TrustRoots<'_>) -> Result<OpenedStore, ConfigError> {
    let (url, scheme, base) = parse(url)?;
    let resolves_paths = matches!(scheme, ObjectStoreScheme::Http | ObjectStoreScheme::MicrosoftAzure);
    let without_options = |store: Arc<dyn ObjectStore>, base, directory, has_conditional_put| {
        reject_options(options).map(|()| OpenedStore {
            store,
            base,
            naming: NamingScheme::Paths,
            directory,
            files: None,
            has_conditional_put,
            resolves_paths,
        })
    };
    let remote = |store, has_conditional_put| OpenedStore {
        store,
        base: base.clone(),
        naming: NamingScheme::Flat,
        directory: None,
        files: None,
        has_conditional_put,
        resolves_paths,
    };
    match scheme {
        ObjectStoreScheme::Memory => without_options(Arc::new(InMemory::new()), base, None, true),
        ObjectStoreScheme::Local => {
            let path = local_directory(&url)?;
            std::fs::metadata(path.join(""))
                .map_err(|error| url_error(&format!("{} can't be opened as a directory: {error}", path.display())))?;
            // A store with a prefix would resolve the links in it only once.
            let store = LocalFileSystem::new();
            let files = Some(store.clone());
            let opened = without_options(Arc::new(store.with_fsync(true)), base, Some(path.into()), false)?;
            Ok(OpenedStore { files, ..opened })
        }
        ObjectStoreScheme::Http => {
            let connector =
                roots.connector(if url.scheme() == "https" { TlsUsage::Always } else { TlsUsage::Never })?;
            let builder = HttpBuilder::new().with_url(&url[..Position::BeforePath]);
            let store = map_build_error(&url, builder.with_http_connector(connector).with_retry(RETRIES).build())?;
            without_options(Arc::new(store), base, None, false)
        }
        ObjectStoreScheme::AmazonS3 => {
            let mut builder = AmazonS3Builder::new().with_url(url.as_str()).with_disable_bulk_delete(true);
            let mut has_conditional_put = true;
            for (name, value) in options {
                let key: AmazonS3ConfigKey = parse_option_name(name)?;
                match &key {
                    AmazonS3ConfigKey::Client(client) => check_client_option(name, client)?,
                    AmazonS3ConfigKey::ConditionalPut => has_conditional_put = value != "disabled",
                    _ => {}
                }
                builder = builder.with_config(key, value);
            }
            let connector = cloud_connector(options, roots)?;
            let signer = Signer::clone(connector.signer());
            let store = map_build_error(&url, builder.with_http_connector(connector).with_retry(RETRIES).build())?;
            signer.get_or_init(|| Arc::clone(store.credentials()));
            Ok(remote(Arc::new(store), has_conditional_put))
        }
        ObjectStoreScheme::GoogleCloudStorage => {
            let mut builder = GoogleCloudStorageBuilder::new().with_url(url.as_str());
            for (name, value) in options {
                let key: GoogleConfigKey = parse_option_name(name)?;
                if let GoogleConfigKey::Client(client) = &key {
                    check_client_option(name, client)?;
                }
                builder = builder.with_config(key, value);
            }
            let builder = builder.with_http_connector(cloud_connector(options, roots)?).with_retry(RETRIES);
            Ok(remote(Arc::new(map_build_error(&url, builder.build())?), true))
        }
        ObjectStoreScheme::MicrosoftAzure => {
            let mut builder = MicrosoftAzureBuilder::new().with_url(url.as_str());
            for (name, value) in options {
                let key: AzureConfigKey = parse_option_name(name)?;
                if let AzureConfigKey::Client(client) = &key {
                    check_client_option(name, client)?;
                }
                builder = builder.with_config(key, value);
            }
            let builder = builder.with_http_connector(cloud_connector(options, roots)?).with_retry(RETRIES);
            Ok(remote(Arc::new(map_build_error(&url, builder.build())?), true))
        }
        _ => Err(url_error("names a store that this version does not support")),
    }
}

/// Creates the connector for a cloud store.
fn cloud_connector(options: &StoreOptions, roots: TrustRoots<'_>) -> Result<ObjectConnector, ConfigError> {
    // The options that name a file of credentials end like this, and `object_store` reads it without a limit.
    let is_file = |name: &str| ["_file", "_path", "_account", "_credentials"].iter().any(|end| name.ends_with(end));
    if matches!(roots, TrustRoots::Load(_)) {
        for (name, path) in options.iter().filter(|(name, _)| is_file(&name.to_ascii_lowercase())) {
            check_file_len(path, CREDENTIALS_LEN_MAX)
                .map_err(|error| ConfigError::new("options", format!("the file in {name} can't be read: {error}")))?;
        }
    }
    let is_plain = options.iter().any(|(name, value)| name.contains("endpoint") && value.starts_with("http://"));
    // The plain endpoint may be only that of the credentials.
    roots.connector(if is_plain { TlsUsage::IfOffered } else { TlsUsage::Always })
}

fn parse_option_name<K: std::str::FromStr>(name: &str) -> Result<K, ConfigError> {
    let unknown =
        || ConfigError::new("options", format!("{name:?} is not an option of this store: see the crate object_store"));
    name.to_ascii_lowercase().parse().map_err(|_| unknown())
}

/// Rejects HTTP client options, because Larder manages the connections. Accepts `allow_http`, which an `http://`
/// endpoint implies anyway.
fn check_client_option(name: &str, key: &ClientConfigKey) -> Result<(), ConfigError> {
    match key {
        ClientConfigKey::AllowHttp => Ok(()),
        _ => Err(ConfigError::new("options", format!("{name:?} can't be set: Larder manages the connections itself"))),
    }
}

fn map_build_error<S>(url: &Url, result: object_store::Result<S>) -> Result<S, ConfigError> {
    result.map_err(|error| {
        // The root cause names the missing or invalid option without revealing any values, but it may quote the URL.
        // A long URL is cut off in it, so drop everything from the URL's start.
        let cause = root_cause(&error);
        let start = cause.find(&format!("{}://", url.scheme()));
        let cause = start.map_or_else(|| cause.clone(), |start| format!("{}see url", &cause[..start]));
        ConfigError::new("options", format!("are incomplete or invalid: {cause}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_does_not_quote_the_url() {
        for url in ["https://a.b.c.d.amazonaws.com/x?sig=hunter2", "abfs://hunter2@unknown.example/x?sig=hunter2"] {
            let message = check(url, &[]).unwrap_err().to_string();
            assert!(!message.contains("hunter2"), "{message}");
        }
    }
}
