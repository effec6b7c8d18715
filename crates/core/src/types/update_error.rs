//! [`UpdateError`]: what became of a change at an origin, and how to find that out from a program's own error.

use std::{error::Error as StdError, fmt};

use super::error::{Error, LoadError, sources_of, text_error, write_with_causes};

/// The error of a failed origin write. Its text is shown to the writer, so it must not contain secrets.
/// `{error:#}` adds its causes.
///
/// The writer of a typed group may return any error type. Larder looks for this one among that error's causes, also
/// inside an `anyhow::Error`, and takes every other error for an [unknown outcome](Self::Unknown).
#[derive(Debug)]
pub enum UpdateError {
    /// The origin rejected the change, for example because of a constraint. Nothing changed. Write-behind retries only
    /// if the change was [premature](Self::premature).
    Refused(LoadError),
    /// The origin was unreachable, overloaded or denied access. Nothing changed, and a retry may succeed.
    Unreached(LoadError),
    /// The origin has a newer version of the key. Nothing changed, but the cached value is stale.
    Conflict,
    /// There was no conclusive response. The change may have been applied, or may still be.
    Unknown(LoadError),
}

impl UpdateError {
    /// Creates an error for a permanent rejection. For a driver's error, use [`refused_by`](Self::refused_by).
    pub fn refused(message: impl fmt::Display) -> Self {
        Self::Refused(Error::origin(message).into())
    }

    /// Like [`refused`](Self::refused), but also keeps the texts of the causes of `error`. Some drivers say no more
    /// than "db error", and have the database's message as its cause.
    pub fn refused_by(error: impl Into<LoadError>) -> Self {
        Self::Refused(WriteVerdict::Refused.after_texts_of(&*error.into()))
    }

    /// Creates an error for a temporary failure that changed nothing.
    pub fn unreached(message: impl fmt::Display) -> Self {
        Self::Unreached(Error::origin(message).into())
    }

    /// Like [`unreached`](Self::unreached), but also keeps the texts of the causes of `error`.
    pub fn unreached_by(error: impl Into<LoadError>) -> Self {
        Self::Unreached(WriteVerdict::Unreached.after_texts_of(&*error.into()))
    }

    /// Creates an error for a write whose outcome is unknown.
    pub fn unknown(message: impl fmt::Display) -> Self {
        Self::Unknown(Error::origin(message).into())
    }

    /// Creates a rejection that depends on other data, such as a row that a foreign key refers to. Write-behind retries
    /// the change for five minutes before it becomes a dead letter.
    #[must_use]
    pub fn premature(error: Error) -> Self {
        Self::Refused(error.into_premature().into())
    }

    /// Returns whether this is the rejection of a [premature](Self::premature) change.
    #[must_use]
    pub fn is_premature(&self) -> bool {
        matches!(self, Self::Refused(_)) && self.cause().is_some_and(Error::is_premature)
    }

    /// Returns [the origin's own words](Error::with_reason), for the log.
    #[must_use]
    pub fn reason(&self) -> Option<&str> {
        self.cause()?.reason()
    }

    fn verdict(&self) -> &'static WriteVerdict {
        match self {
            Self::Refused(_) if self.is_premature() => &WriteVerdict::Premature,
            Self::Refused(_) => &WriteVerdict::Refused,
            Self::Unreached(_) => &WriteVerdict::Unreached,
            Self::Conflict => &WriteVerdict::Conflict,
            Self::Unknown(_) => &WriteVerdict::Unknown,
        }
    }

    pub(crate) fn cause(&self) -> Option<&Error> {
        match self {
            Self::Refused(error) | Self::Unreached(error) | Self::Unknown(error) => error.downcast_ref(),
            Self::Conflict => None,
        }
    }
}

impl fmt::Display for UpdateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused(error) | Self::Unreached(error) | Self::Unknown(error)
                if f.alternate() && !error.is::<Error>() =>
            {
                write_with_causes(f, &error.to_string(), real_causes_of(&**error))
            }
            Self::Refused(error) | Self::Unreached(error) | Self::Unknown(error) => error.fmt(f),
            Self::Conflict => f.write_str("the origin has a newer version of the key"),
        }
    }
}

impl StdError for UpdateError {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        match self {
            // One step of a change may have been rejected after another was applied.
            Self::Unknown(error) if has_verdict(&**error) => Some(self.verdict()),
            Self::Unknown(error) => error.source(),
            Self::Refused(error) | Self::Unreached(error) => error.source().or(Some(self.verdict())),
            Self::Conflict => Some(self.verdict()),
        }
    }
}

/// Returns whether a writer that passed `error` on would seem to say what became of its own change.
pub(super) fn has_verdict(error: &(dyn StdError + 'static)) -> bool {
    error.is::<UpdateError>() || verdict_among_causes(error).is_some()
}

/// Converts an error that has a verdict, and keeps only the texts of its chain. The caller may be another group's
/// writer, which has changed its own origin by now. If it passed the verdict on, that would count for its own write.
pub(super) fn texts_of(error: &dyn StdError) -> Error {
    Error::origin(error).with_remote_causes(real_causes_of(error).map(ToString::to_string).collect())
}

fn real_causes_of(error: &dyn StdError) -> impl Iterator<Item = &(dyn StdError + 'static)> {
    sources_of(error).filter(|cause| !cause.is::<WriteVerdict>())
}

/// Returns the verdict of the outermost [`UpdateError`] under `error`.
fn verdict_among_causes(error: &dyn StdError) -> Option<WriteVerdict> {
    let mut causes = sources_of(error);
    causes.find_map(|cause| cause.downcast_ref().map(UpdateError::verdict).or(cause.downcast_ref())).copied()
}

/// Converts the error of a program's writer, which may have wrapped an [`UpdateError`].
pub fn to_update_error(error: LoadError) -> UpdateError {
    let error = match error.downcast::<UpdateError>() {
        Ok(error) => return *error,
        Err(error) => error,
    };
    let described = || texts_of(&*error);
    match verdict_among_causes(&*error) {
        Some(WriteVerdict::Refused) => UpdateError::Refused(described().into()),
        Some(WriteVerdict::Premature) => UpdateError::premature(described()),
        Some(WriteVerdict::Unreached) => UpdateError::Unreached(described().into()),
        Some(WriteVerdict::Conflict) => UpdateError::Conflict,
        Some(WriteVerdict::Unknown) | None => UpdateError::Unknown(error),
    }
}

/// The last cause of an [`UpdateError`]. anyhow and transparent error types hide the error that they wrap, but they
/// pass on its causes.
#[derive(Clone, Copy, Debug)]
enum WriteVerdict {
    Refused,
    Premature,
    Unreached,
    Conflict,
    Unknown,
}

impl WriteVerdict {
    /// Returns a chain that has the texts of `error` and its causes, and ends with this verdict. The causes share one
    /// link, because the search for the verdict follows only a limited number.
    fn after_texts_of(self, error: &dyn StdError) -> LoadError {
        let mut source = LoadError::from(self);
        if let Some(cause) = real_causes_of(error).next() {
            source = text_error(format!("{:#}", texts_of(cause)), Some(source));
        }
        text_error(error.to_string(), Some(source))
    }
}

impl fmt::Display for WriteVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unknown => "the origin may have changed",
            _ => "the origin is unchanged",
        })
    }
}

impl StdError for WriteVerdict {}
