//! Puts and deletes objects, checking versions if the store supports it.

use futures_util::future::BoxFuture;
use http::StatusCode;
use larder_core::{Change, Store, Update, UpdateError, Version};
use larder_net::{causes::find_source, freshness::is_failure};
use object_store::{
    Attribute, Attributes, Error, GetOptions, ObjectStoreExt, PutMode, PutOptions, UpdateVersion,
    client::{HttpError, HttpErrorKind},
    path::Path,
};
use percent_encoding::{AsciiSet, utf8_percent_encode};

use tokio::task::spawn_blocking;

use super::{
    ObjectOrigin, connector::StatusError, describe_cause, explain, io_kind, is_invalid_path, is_valid_header_value,
    name::SigningError, status_of,
};
use crate::{directory::store::replace_file, http::store::failed_with_pause};

/// The metadata field for an object's version. Azure allows only letters, and S3 only lowercase.
const VERSION: Attribute = Attribute::Metadata(std::borrow::Cow::Borrowed("larderversion"));

/// The maximum number of attempts when an object changes between the version check and the put. Races are rare, since a
/// key normally has one writer.
const PUT_ATTEMPTS_MAX: usize = 4;

/// The version metadata of an existing object.
struct ExistingObject {
    /// The version of the last put, if Larder wrote the object.
    version: Option<Version>,
    precondition: UpdateVersion,
}

impl Store for ObjectOrigin {
    fn update(&self, update: Update) -> BoxFuture<'_, Result<(), UpdateError>> {
        Box::pin(async move {
            let content_type = match &update.change {
                Change::Put(value) => value.content_type(),
                Change::Delete => None,
            };
            let name = match self.object_name(&update.key) {
                Some(name) => name,
                None if update.change == Change::Delete => return Ok(()),
                None => return Err(UpdateError::refused("the key is not a valid object name")),
            };
            if !content_type.is_none_or(is_valid_header_value) {
                return Err(UpdateError::refused("the value's content type is not a valid header value"));
            }
            if update.change == Change::Delete && self.is_webdav() && !self.may_be_file(&name).await? {
                return Ok(());
            }
            if self.replace_local_file(&name, &update).await? {
                return Ok(());
            }
            match self.has_conditional_put {
                true => self.compare_and_write(&name, &update).await,
                false => self.write(&name, &update, PutMode::Overwrite).await.map_err(|error| update_error(&error)),
            }
        })
    }
}

impl ObjectOrigin {
    /// Applies a put to an existing file of a `file` store, and returns `false` for any other update. `object_store`
    /// would give the file the default mode.
    async fn replace_local_file(&self, name: &Path, update: &Update) -> Result<bool, UpdateError> {
        let (Some(files), Change::Put(value)) = (&self.files, &update.change) else { return Ok(false) };
        let path = files.path_to_filesystem(name).map_err(|error| update_error(&error))?;
        let value = value.clone();
        let version = update.version;
        spawn_blocking(move || replace_file(&path, &value, version)).await.map_err(UpdateError::unknown)?
    }

    /// Returns `false` if a WebDAV server has no value to delete under `name`. A folder is not a value.
    async fn may_be_file(&self, name: &Path) -> Result<bool, UpdateError> {
        let Err(error) = self.store.list_with_delimiter(Some(name)).await else { return Ok(true) };
        match find_source::<StatusError>(&error) {
            Some(StatusError { is_folder: true, .. }) => return Ok(false),
            // Plain HTTP servers lack the method.
            Some(&StatusError { status, pause: None, .. })
                if status == StatusCode::NOT_IMPLEMENTED || !is_failure(status) =>
            {
                return Ok(true);
            }
            // `object_store` has a variant for each of the other refusals.
            None if !matches!(error, Error::Generic { .. }) => return Ok(true),
            _ => {}
        }
        // Some servers fail like this for a name that no file can have, such as one that is too long.
        let may_be_invalid_name = matches!(
            find_source::<StatusError>(&error),
            Some(StatusError { status: StatusCode::INTERNAL_SERVER_ERROR, pause: None, .. })
        );
        if may_be_invalid_name && matches!(self.fetch_metadata(name).await, Ok(None)) {
            return Ok(false);
        }
        Err(unsent_error(&error))
    }

    async fn compare_and_write(&self, name: &Path, update: &Update) -> Result<(), UpdateError> {
        for _ in 0..PUT_ATTEMPTS_MAX {
            let existing = self.fetch_metadata(name).await.map_err(|error| unsent_error(&error))?;
            let mode = match existing {
                Some(ExistingObject { version: Some(version), .. }) if version > update.version => {
                    return Err(UpdateError::Conflict);
                }
                Some(existing) => PutMode::Update(existing.precondition),
                None => PutMode::Create,
            };
            match self.write(name, update, mode).await {
                Ok(()) => return Ok(()),
                // Another write won the race and may be newer. Check again.
                Err(Error::Precondition { .. } | Error::AlreadyExists { .. } | Error::NotModified { .. }) => {}
                Err(error) => return Err(update_error(&error)),
            }
        }
        Err(UpdateError::unreached("the object kept changing during the write: check for other writers"))
    }

    async fn fetch_metadata(&self, name: &Path) -> object_store::Result<Option<ExistingObject>> {
        let options = GetOptions { head: true, ..GetOptions::default() };
        match self.store.get_opts(name, options).await {
            Ok(found) => {
                let version = found.attributes.get(&VERSION).and_then(|version| version.parse().ok());
                let precondition = UpdateVersion { e_tag: found.meta.e_tag, version: found.meta.version };
                Ok(Some(ExistingObject { version, precondition }))
            }
            Err(Error::NotFound { .. }) => Ok(None),
            Err(error) if self.has_not_found_status(&error) => Ok(None),
            // The response to a HEAD has no body, so only the write can tell whether the name is at fault.
            Err(error) if status_of(&error) == Some(StatusCode::BAD_REQUEST) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn write(&self, name: &Path, update: &Update, mode: PutMode) -> object_store::Result<()> {
        match &update.change {
            Change::Put(value) => {
                let mut attributes = Attributes::new();
                if self.has_conditional_put {
                    attributes.insert(VERSION, update.version.to_string().into());
                }
                // Local files can't store a content type.
                if let Some(content_type) = value.content_type().filter(|_| self.directory.is_none()) {
                    // object_store sends only ASCII, and refusing the value would lose the write.
                    let escaped = utf8_percent_encode(content_type, &AsciiSet::EMPTY).to_string();
                    attributes.insert(Attribute::ContentType, escaped.into());
                }
                let options = PutOptions { mode, attributes, ..PutOptions::default() };
                self.store.put_opts(name, value.clone().into_bytes().into(), options).await.map(drop)
            }
            Change::Delete => match self.store.delete(name).await {
                Err(Error::NotFound { .. }) => Ok(()),
                Err(error) if io_kind(&error).is_some_and(is_invalid_path) => Ok(()),
                deleted => deleted,
            },
        }
    }
}

/// Classifies the failure of a request that precedes a write. Nothing has been written, so the outcome is known.
fn unsent_error(error: &Error) -> UpdateError {
    match update_error(error) {
        UpdateError::Unknown(cause) => UpdateError::Unreached(cause),
        other => other,
    }
}

/// Classifies a failed write as refused, safe to retry, or of unknown outcome.
fn update_error(error: &Error) -> UpdateError {
    let detail = explain(error);
    let refused = || UpdateError::refused(format_args!("the object store refused the change {detail}"));
    let unreached = || UpdateError::unreached(format_args!("the object store did not accept the change {detail}"));
    let unknown = || {
        UpdateError::unknown(format_args!(
            "the object store did not confirm the write, so its outcome is unknown {detail}"
        ))
    };
    match error {
        // The write itself is not at fault, so it may succeed later.
        Error::PermissionDenied { .. } | Error::Unauthenticated { .. } | Error::NotFound { .. } => unreached(),
        Error::InvalidPath { .. } | Error::NotSupported { .. } | Error::NotImplemented { .. } => refused(),
        _ => match find_source::<StatusError>(error) {
            Some(&StatusError { status, pause: Some(pause), .. }) => {
                let error = larder_core::Error::origin(format_args!("the object store asks for a pause {detail}"));
                failed_with_pause(error, status, pause)
            }
            Some(StatusError { is_permanent: true, .. }) => refused(),
            // Conditional puts are the only optional feature we use, so 501 means that the store lacks them.
            Some(StatusError { status: StatusCode::NOT_IMPLEMENTED, .. }) => UpdateError::unreached(format_args!(
                "the object store did not accept the change ({}): if it does not support If-Match, set aws_conditional_put to disabled in options",
                describe_cause(error)
            )),
            // The server timed out, but it may have received the whole request.
            Some(StatusError { status: StatusCode::REQUEST_TIMEOUT, .. }) => unknown(),
            Some(StatusError { status, .. }) if status.is_client_error() || status.is_redirection() => unreached(),
            Some(_) => unknown(),
            None if find_source::<SigningError>(error).is_some() => refused(),
            None if find_source::<HttpError>(error).is_some_and(|error| error.kind() == HttpErrorKind::Connect) => {
                unreached()
            }
            None if io_kind(error).is_some_and(is_invalid_path) => refused(),
            None => unknown(),
        },
    }
}
