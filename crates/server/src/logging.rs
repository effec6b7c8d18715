//! Structured logging to stderr, as text or JSON. Logging never blocks: a line that cannot be written immediately is
//! dropped.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    io::{self, IsTerminal},
    panic,
    sync::Arc,
    thread,
};

use clap::ValueEnum;
use larder_core::internal::disrupts_line;
use tracing::field::Field;
use tracing_subscriber::{EnvFilter, field::MakeExt, filter::LevelFilter, fmt, fmt::format};

use crate::{commands::Failure, output::LineOutput};

/// The format of log lines.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum)]
pub(crate) enum LogFormat {
    /// Human-readable text.
    #[default]
    Human,
    /// One JSON object per line.
    Json,
}

/// Sends this process's logs to stderr. `level` is a level, or `tracing`'s filter directives: `info,larder_peer=debug`.
///
/// `warning` means `warn`. Any other word that is not a level would select a crate of that name and silence the rest.
/// Unless it names a part of Larder, the level is then `info`, and the first log line says so.
///
/// # Errors
///
/// Fails if `level` is invalid or logging is already initialized.
pub(crate) fn start(level: &str, format: LogFormat) -> Result<(), Failure> {
    let (directives, unknown_word) = normalize_filter(level);
    let filter = EnvFilter::builder()
        .parse(directives)
        .map_err(|error| Failure::usage(format!("--log {level:?} is neither a level nor a filter: {error}")))?;
    let stderr = Arc::new(LineOutput::stderr());
    let logs = fmt().with_env_filter(filter).with_writer(stderr.clone()).with_ansi(io::stderr().is_terminal());
    match format {
        LogFormat::Human => logs.fmt_fields(format::debug_fn(write_field).delimited(" ")).try_init(),
        LogFormat::Json => logs.json().flatten_event(true).try_init(),
    }
    .map_err(|error| Failure::failed(format!("logs can't be written: {error}")))?;
    install_panic_hook(stderr);
    if let Some(word) = unknown_word {
        tracing::warn!(
            "--log {word:?} is not a level, so the level is info: use off, error, warn, info, debug or trace"
        );
    }
    Ok(())
}

/// Writes a field with its control characters escaped, so that text from outside can neither forge a line nor send
/// commands to a terminal.
fn write_field(out: &mut format::Writer<'_>, field: &Field, value: &dyn std::fmt::Debug) -> std::fmt::Result {
    if field.name() != "message" {
        write!(out, "{field}=")?;
    }
    let mut write =
        |ch: char| if disrupts_line(ch) { write!(out, "{}", ch.escape_default()) } else { out.write_char(ch) };
    format!("{value:?}").chars().try_for_each(&mut write)
}

/// Returns the filter directives for a `--log` value, and the word that stands in place of its level, if there is one.
fn normalize_filter(filter: &str) -> (String, Option<&str>) {
    let (mut directives, mut has_level, mut unknown_word) = (Vec::new(), false, None);
    for directive in filter.split(',').map(str::trim).filter(|directive| !directive.is_empty()) {
        let (target, word) = directive.split_at(directive.rfind('=').map_or(0, |at| at + 1));
        let word = if word.eq_ignore_ascii_case("warning") { "warn" } else { word };
        if target.is_empty() {
            let is_path = word.starts_with("larder") || word.contains("::") || word.contains('[');
            if word.parse::<LevelFilter>().is_ok() {
                has_level = true;
            } else if !is_path {
                unknown_word.get_or_insert(word);
            }
        }
        directives.push(format!("{target}{word}"));
    }
    let unknown_word = unknown_word.filter(|_| !has_level);
    if unknown_word.is_some() || directives.is_empty() {
        directives.push("info".to_owned());
    }
    (directives.join(","), unknown_word)
}

/// Reports panics through the non-blocking stderr writer. The default hook would block the thread if stderr is not
/// being read.
fn install_panic_hook(stderr: Arc<LineOutput>) {
    panic::set_hook(Box::new(move |panic| {
        let (thread, trace) = (thread::current(), Backtrace::capture());
        let mut message = format!("thread '{}' {panic}\n", thread.name().unwrap_or("<unnamed>"));
        if trace.status() == BacktraceStatus::Captured {
            message += &format!("{trace}\n");
        }
        stderr.write_lines(message.as_bytes());
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_text_cannot_forge_a_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let logs = fmt().with_writer(Arc::new(file.reopen().unwrap())).with_ansi(false);
        let logs = logs.fmt_fields(format::debug_fn(write_field).delimited(" ")).finish();
        tracing::subscriber::with_default(logs, || tracing::warn!(key = %"a\nERROR b", "c{}", '\x1b'));
        let text = std::fs::read_to_string(file.path()).unwrap();
        assert!(text.ends_with("c\\u{1b} key=a\\nERROR b\n"), "{text}");
    }

    #[test]
    fn only_an_explicit_filter_silences_the_log() {
        let cases = [
            ("warning", "warn", None),
            ("WARNING, larder_peer=Warning", "warn,larder_peer=warn", None),
            ("verbose", "verbose,info", Some("verbose")),
            ("eror,larder_peer=debug", "eror,larder_peer=debug,info", Some("eror")),
            ("", "info", None),
        ];
        for (filter, directives, unknown_word) in cases {
            assert_eq!(normalize_filter(filter), (directives.to_owned(), unknown_word));
        }
        for filter in ["off", "3", "error,hyper", "larder_peer", "h2::codec", "hyper=debug", "[get{key=1}]=trace"] {
            assert_eq!(normalize_filter(filter), (filter.to_owned(), None));
        }
    }
}
