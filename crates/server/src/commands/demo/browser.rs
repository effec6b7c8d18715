//! Opens a page in the user's browser.

use std::{env, io, process::Stdio};

use tokio::process::Command;

/// The program that opens a URL with the desktop's default browser.
const OPENER: &str = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };

/// Starts the program in `BROWSER`, or the desktop's opener, and does not wait for it.
pub(super) fn open(url: &str) -> io::Result<()> {
    let program = env::var_os("BROWSER").filter(|program| !program.is_empty()).unwrap_or_else(|| OPENER.into());
    let mut command = Command::new(program);
    // In its own process group, the browser survives the Ctrl-C that ends the demo.
    command.arg(url).process_group(0).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().map(drop)
}
