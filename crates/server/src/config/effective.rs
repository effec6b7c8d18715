//! Renders the effective configuration for `larder check --print`.
//!
//! Each [`ValueKind`](super::values::kind::ValueKind) shows its own values, so a key's type decides what is hidden.
//! References stay as they were written.

use super::{
    Settings,
    document::RawValue,
    section::{DefaultColumn, KeyDefinition, Section},
    without_credentials,
};

/// Stands in place of a secret. No token can have this value.
pub(super) const HIDDEN: &str = "…";

impl Settings {
    /// Returns every key that is set or has a default, as TOML without secrets.
    pub(crate) fn effective_toml(&self) -> String {
        self.written.root().map(|root| show_table(Self::KEYS, &root.value).to_string()).unwrap_or_default()
    }
}

/// Shows the `keys` of `table`, with the defaults of those that it lacks.
pub(super) fn show_table(keys: &[KeyDefinition], table: &RawValue) -> toml::Table {
    let show = |key: &KeyDefinition| match (table.as_table()?.get(key.name), key.shown) {
        (Some(entry), _) => Some((key.show)(&entry.value)),
        (None, DefaultColumn::Default(text)) => Some((key.show)(&RawValue::untyped(text))),
        // Writing out a soft default would make it a limit.
        (None, _) => None,
    };
    keys.iter().filter_map(|key| Some((key.name.to_owned(), show(key)?))).collect()
}

/// Keeps a URL's scheme, host and path. Hides all of any other secret, such as PostgreSQL's `host=… password=…`.
pub(super) fn hide_in_url(text: &str) -> String {
    let is_scheme = |scheme: &str| scheme.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'+');
    match text.split_once("://") {
        Some((scheme, _)) if is_scheme(scheme) => without_credentials(text),
        _ => HIDDEN.to_owned(),
    }
}
