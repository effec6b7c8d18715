//! `env:NAME` and `file:PATH`: values that stand elsewhere, so that no secret need stand in the configuration.

use std::{env, fs::File, io::Read};

use super::{document::Value, encoding, path::expand_home};

/// The longest text taken from a file: keys and tokens are short, and a wrong path must not fill the memory.
const FILE_BYTES_MAX: u64 = 64 * 1024;

/// What `value` stands for: itself, unless it is text that names another place.
///
/// # Errors
///
/// A sentence that says what is missing.
pub(super) fn resolve(value: &Value) -> Result<Option<Value>, String> {
    let (Value::Text(text) | Value::Plain(text)) = value else { return Ok(None) };
    let fetched = if let Some(name) = text.strip_prefix("env:") {
        read_env(name)?
    } else if let Some(path) = text.strip_prefix("file:") {
        read_file(path)?
    } else {
        return Ok(None);
    };
    Ok(Some(Value::Fetched { text: fetched, source: text.clone() }))
}

fn read_env(name: &str) -> Result<String, String> {
    // `env::var` takes any name, but these can't be set.
    if name.is_empty() || name.contains(['=', '\0']) {
        return Err(format!("expected the name of an environment variable after \"env:\", but found {name:?}"));
    }
    match env::var(name) {
        Ok(text) => Ok(text),
        Err(env::VarError::NotPresent) => Err(format!("the environment variable {name} is not set: set it")),
        Err(env::VarError::NotUnicode(_)) => Err(format!("the environment variable {name} does not hold UTF-8 text")),
    }
}

/// The file's text without the line break at its end, which editors and `echo` leave there.
fn read_file(path: &str) -> Result<String, String> {
    let mut bytes = Vec::new();
    let file = expand_home(path.into())?;
    File::open(file)
        .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        .map_err(|error| format!("the file {path:?} can't be read: {error}"))?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(format!("the file {path:?} is too long: {FILE_BYTES_MAX} bytes is the most"));
    }
    // Which byte is wrong is not told: it may be one of a secret.
    let mut text =
        encoding::decode(bytes).map_err(|_| format!("the file {path:?} does not hold UTF-8 text: save it as UTF-8"))?;
    let end = text.strip_suffix('\n').map_or(text.len(), |line| line.strip_suffix('\r').unwrap_or(line).len());
    text.truncate(end);
    Ok(text)
}
