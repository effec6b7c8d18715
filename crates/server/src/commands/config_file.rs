//! Stops `serve` and `check` from overlooking a configuration file.
//!
//! Only `--config` selects a file, so that a node's settings never depend on its working directory. A user who expects
//! otherwise would get a node without the file's tokens and origins.

use std::{env, path::Path};

use super::Failure;

/// The name that the manual gives the file.
const USUAL_NAME: &str = "larder.toml";

/// Larder does not read this variable, but many programs have one like it.
const USUAL_VARIABLE: &str = "LARDER_CONFIG";

/// Fails if there is a file that the user probably means, and neither `--config` nor `--no-config` decides about it.
pub(super) fn check_none_is_overlooked(config: Option<&Path>, no_config: bool) -> Result<(), Failure> {
    if config.is_some() || no_config {
        return Ok(());
    }
    let (found, argument) = if env::var_os(USUAL_VARIABLE).is_some_and(|path| Path::new(&path).is_file()) {
        (format!("{USUAL_VARIABLE} names a file"), format!("\"${USUAL_VARIABLE}\""))
    } else if Path::new(USUAL_NAME).symlink_metadata().is_ok() {
        (format!("this directory has a {USUAL_NAME}"), USUAL_NAME.to_owned())
    } else {
        return Ok(());
    };
    Err(Failure::usage(format!(
        "{found}, but only --config selects a file: add `--config {argument}` to use it, or `--no-config` to ignore it"
    )))
}
