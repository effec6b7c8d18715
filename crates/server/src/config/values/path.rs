//! Parses [`FilePath`] values and expands a leading `~/`. Shells do not expand it in a configuration file or in
//! `--config=~/larder.toml`.

use std::{
    env,
    ffi::{OsStr, OsString},
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

use super::kind::{Describe, ScalarKind, ValueError};
use crate::config::document::RawValue;

/// The path of a file or directory.
pub(crate) struct FilePath {
    pub(crate) expected: &'static str,
}

impl Describe for FilePath {
    fn expected(&self) -> String {
        self.expected.to_owned()
    }

    fn type_and_range(&self) -> String {
        "path".to_owned()
    }
}

impl ScalarKind for FilePath {
    type Value = PathBuf;

    fn parse(&self, value: &RawValue) -> Result<PathBuf, ValueError> {
        let RawValue::Text(text) = value else { return Err(ValueError::Unexpected) };
        if text.is_empty() || text.contains('\0') {
            return Err(ValueError::Unexpected);
        }
        // A later error would quote the "path", and with it a private key. The last form is the first in Base64.
        if ["-----BEGIN", "PRIVATE KEY-----", "LS0tLS1CRUdJTi"].iter().any(|part| text.contains(part)) {
            return Err(ValueError::Custom(format!("expected {}, but found a file's contents", self.expected)));
        }
        expand_home(text.into()).map(PathBuf::from).map_err(ValueError::Custom)
    }
}

/// Replaces a leading `~` with the current user's home directory.
///
/// If the working directory contains a directory literally named `~`, the path is left unchanged, because an existing
/// journal may be stored there.
///
/// # Errors
///
/// Fails with a user-facing message if there is no home directory.
pub(crate) fn expand_home(text: OsString) -> Result<OsString, String> {
    if !text.as_bytes().starts_with(b"~") || Path::new("~").is_dir() {
        return Ok(text);
    }
    expand_to(env::home_dir(), text)
}

fn expand_to(home: Option<PathBuf>, text: OsString) -> Result<OsString, String> {
    let rest = match text.as_bytes() {
        b"~" => OsStr::new(""),
        [b'~', rest @ ..] if rest.starts_with(b"/") => OsStr::from_bytes(rest),
        _ => return Ok(text),
    };
    let home = home.filter(|home| !home.as_os_str().is_empty());
    let mut path =
        home.ok_or("\"~\" is the home directory, and this user has none: write the whole path")?.into_os_string();
    path.push(rest);
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_leading_tilde_component_is_expanded() {
        let expanded = |text: &str| expand_to(Some("/h/me".into()), text.into()).unwrap().into_string().unwrap();
        for (text, path) in [("~/a/b", "/h/me/a/b"), ("~", "/h/me"), ("~/", "/h/me/")] {
            assert_eq!(expanded(text), path);
        }
        for text in ["a/~/b", "./~/a", "~you/a", "/a~", ""] {
            assert_eq!(expanded(text), text);
        }
        let message = expand_to(None, "~/a".into()).unwrap_err();
        assert!(message.ends_with("write the whole path"), "{message}");
    }
}
