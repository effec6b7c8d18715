//! Resolves `env:NAME` and `file:PATH` references, which keep secrets out of the configuration file.

use std::{env, fs::File, io::Read};

use super::path::expand_home;
use crate::config::{document::RawValue, encoding};

/// The maximum size of a referenced file. Secrets are short, and a wrong path must not exhaust memory.
const FILE_BYTES_MAX: u64 = 64 * 1024;

/// Resolves an `env:` or `file:` reference. Returns `None` if `value` is not a reference.
///
/// # Errors
///
/// Fails with a user-facing message if the variable or file cannot be read.
pub(crate) fn resolve(value: &RawValue) -> Result<Option<RawValue>, String> {
    let (RawValue::Text(text) | RawValue::Plain(text)) = value else { return Ok(None) };
    let fetched = if let Some(name) = text.strip_prefix("env:") {
        read_env(name)?
    } else if let Some(path) = text.strip_prefix("file:") {
        read_file(path)?
    } else {
        return Ok(None);
    };
    Ok(Some(RawValue::Fetched { text: fetched, source: text.clone() }))
}

/// Returns the text of `value` if it is a reference.
pub(crate) fn as_reference(value: &RawValue) -> Option<&str> {
    let (RawValue::Text(text) | RawValue::Plain(text)) = value else { return None };
    (text.starts_with("env:") || text.starts_with("file:")).then_some(text)
}

fn read_env(name: &str) -> Result<String, String> {
    // `env::var` accepts these names, but no variable can have them.
    if name.is_empty() || name.contains(['=', '\0']) {
        return Err(format!("expected the name of an environment variable after \"env:\", but found {name:?}"));
    }
    match env::var(name) {
        Ok(text) => Ok(text),
        Err(env::VarError::NotPresent) => Err(format!("the environment variable {name} is not set: set it")),
        Err(env::VarError::NotUnicode(_)) => Err(format!("the environment variable {name} does not hold UTF-8 text")),
    }
}

/// Reads a file and strips the trailing newline that editors and `echo` add.
fn read_file(path: &str) -> Result<String, String> {
    let mut bytes = Vec::new();
    let file = expand_home(path.into())?;
    File::open(file)
        .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        .map_err(|error| format!("the file {path:?} can't be read: {error}"))?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(format!("the file {path:?} is too long: the limit is {FILE_BYTES_MAX} bytes"));
    }
    // Do not report the invalid byte, since it may be part of a secret.
    let mut text =
        encoding::decode(bytes).map_err(|_| format!("the file {path:?} does not hold UTF-8 text: save it as UTF-8"))?;
    let end = text.strip_suffix('\n').map_or(text.len(), |line| line.strip_suffix('\r').unwrap_or(line).len());
    text.truncate(end);
    Ok(text)
}
