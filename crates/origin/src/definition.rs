//! Builds an origin's [definition](larder_core::Loader::definition), which says what it loads, and its source, which
//! says from where.
//!
//! Nodes of different releases compare these texts. A release that words one differently costs its groups their cached
//! values during the upgrade.

use std::fmt::Display;

pub(crate) struct Definition(Vec<String>);

impl Definition {
    pub(crate) fn of(kind: &str) -> Self {
        Self(vec![kind.to_owned()])
    }

    /// Adds a setting with each of its values. One that has none leaves the text as it is.
    pub(crate) fn with<T: Display>(mut self, name: &str, values: impl IntoIterator<Item = T>) -> Self {
        self.0.extend(values.into_iter().map(|value| format!("{name}={value}")));
        self
    }

    pub(crate) fn into_text(self) -> String {
        self.0.join("\0")
    }

    #[cfg(feature = "http")]
    pub(crate) fn into_source(self) -> Source {
        Source(self.into_text())
    }
}

/// An origin's server and secrets, which leave it only as a salted hash.
#[cfg(feature = "http")]
pub(crate) struct Source(String);

#[cfg(feature = "http")]
impl Source {
    pub(crate) fn id(&self, salt: u64) -> Vec<u8> {
        use aws_lc_rs::hmac;

        let key = hmac::Key::new(hmac::HMAC_SHA256, &salt.to_le_bytes());
        hmac::sign(&key, self.0.as_bytes()).as_ref().to_vec()
    }
}
