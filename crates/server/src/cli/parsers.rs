//! Parses the kinds of value that several commands take.

use std::{path::PathBuf, time::Duration};

use clap::builder::TypedValueParser;
use larder_core::Key;

use crate::config::{self, DurationError};

pub(crate) fn group(text: &str) -> Result<String, larder_core::Error> {
    larder_core::check_group_name(text).map(|()| text.to_owned())
}

/// Parses a key from the argument's raw bytes, which need not be UTF-8.
pub(crate) fn key_parser() -> impl TypedValueParser<Value = Key> {
    clap::builder::OsStringValueParser::new().try_map(|text| Key::new(text.into_encoded_bytes()))
}

pub(crate) fn positive_duration(text: &str) -> Result<Duration, String> {
    match duration(text)? {
        Duration::ZERO => Err("expected a duration such as 500ms or 10s".to_owned()),
        duration => Ok(duration),
    }
}

pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    config::parse_duration(text).map_err(|error| match error {
        DurationError::Ambiguous(reason) => reason.to_owned(),
        DurationError::Invalid => "expected a duration such as 500ms or 10s".to_owned(),
    })
}

/// Parses a path and expands a leading `~/`, which shells do not expand in `--config=~/larder.toml`.
pub(crate) fn path_parser() -> impl TypedValueParser<Value = PathBuf> {
    clap::builder::PathBufValueParser::new()
        .try_map(|path| config::expand_home(path.into_os_string()).map(PathBuf::from))
}
