//! [`Secret`]: a password or a token, which is kept out of logs.

use std::fmt;

use super::kind::{Describe, ScalarKind, ValueError};
use crate::config::document::RawValue;

/// A string that is redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Secret(String);

impl Secret {
    /// Wraps `text` as a secret.
    pub(crate) fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Returns the secret in plain text.
    pub(crate) fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

/// Parses any string, such as a password, into a [`Secret`].
pub(crate) struct SecretText;

impl Describe for SecretText {
    fn expected(&self) -> String {
        "text".to_owned()
    }
}

impl ScalarKind for SecretText {
    type Value = Secret;

    fn parse(&self, value: &RawValue) -> Result<Secret, ValueError> {
        match value {
            RawValue::Text(text) => Ok(Secret::new(text)),
            RawValue::Integer(_) | RawValue::Float(_) => {
                Err(ValueError::Custom("expected text: put it in quotation marks".into()))
            }
            _ => Err(ValueError::Unexpected),
        }
    }
}
