//! The error type for invalid origin settings.

/// An invalid origin setting, with a message that explains how to fix it. It never includes URLs or header values,
/// which may contain secrets.
///
/// # Examples
///
/// ```
/// use larder_origin::{HttpConfig, HttpOrigin};
///
/// let error = HttpOrigin::new(HttpConfig::new("http://127.0.0.1:9000/users/")).unwrap_err();
/// assert_eq!(error.setting(), "url");
/// assert_eq!(error.to_string(), "url: has no {key}, so every key would get the same value");
/// ```
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{setting}: {message}")]
pub struct ConfigError {
    setting: &'static str,
    message: Box<str>,
}

impl ConfigError {
    #[cfg(any(feature = "directory", feature = "http", feature = "postgres", feature = "redis", feature = "sqlite"))]
    pub(crate) fn new(setting: &'static str, message: impl Into<Box<str>>) -> Self {
        Self { setting, message: message.into() }
    }

    /// Returns the setting's name in the configuration file.
    #[must_use]
    pub const fn setting(&self) -> &'static str {
        self.setting
    }

    /// Returns whether the error is in an SQL statement, which a migration can cause.
    #[doc(hidden)]
    #[must_use]
    pub fn is_about_statement(&self) -> bool {
        ["select", "select_many", "upsert", "upsert_many", "delete"].contains(&self.setting)
    }

    /// Returns a description of the problem and how to fix it.
    #[must_use]
    pub fn message(&self) -> &str {
        &self.message
    }
}
