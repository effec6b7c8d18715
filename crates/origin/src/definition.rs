//! Builds an origin's [definition](larder_core::Loader::definition), which says what it loads.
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
}
