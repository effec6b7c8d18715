//! The output of commands. Keys, values and nodes' messages come from other users, so their control characters must not
//! reach a terminal.

use std::io::{self, IsTerminal, Write};

use larder_core::internal::disrupts_line;

use super::Failure;

/// Writes to stdout: [`escaped`] for a terminal, and the exact bytes otherwise. Ignores a closed pipe, since a reader
/// such as `head` may exit early.
pub(crate) fn print(bytes: &[u8]) -> Result<(), Failure> {
    let mut stdout = io::stdout().lock();
    let escaped = stdout.is_terminal().then(|| escaped(bytes));
    match stdout.write_all(escaped.as_ref().map_or(bytes, String::as_bytes)).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(Failure::failed(format!("stdout can't be written: {error}")))
        }
        _ => Ok(()),
    }
}

/// Writes a message to stderr.
pub(super) fn print_error(message: &str) {
    // If stderr is closed, the exit code still signals a failure.
    let _ = io::stderr().write_all(error_lines(message).as_bytes());
}

/// Formats a message for stderr. It is always escaped, because a log is read at a terminal later.
pub(super) fn error_lines(message: &str) -> String {
    escaped(message.as_bytes()).lines().flat_map(|line| ["larder: ", line, "\n"]).collect()
}

/// Escapes invalid UTF-8, the characters that reorder text, and all control characters but line feeds and tabs.
pub(crate) fn escaped(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for ch in chunk.valid().chars() {
            if disrupts_line(ch) && !matches!(ch, '\n' | '\t') {
                text.extend(ch.escape_default());
            } else {
                text.push(ch);
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}
