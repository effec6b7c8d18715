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
use tracing_subscriber::{EnvFilter, fmt};

use crate::{commands::Failure, output::Output};

/// The format of log lines.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum)]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Human,
    /// One JSON object per line.
    Json,
}

/// Sends this process's logs to stderr. `level` is a level, or `tracing`'s filter directives: `info,larder_peer=debug`.
///
/// # Errors
///
/// Fails if `level` is invalid or logging is already initialized.
pub fn start(level: &str, format: LogFormat) -> Result<(), Failure> {
    let filter = EnvFilter::builder()
        .parse(level)
        .map_err(|error| Failure::usage(format!("--log {level:?} is neither a level nor a filter: {error}")))?;
    let stderr = Arc::new(Output::stderr());
    let logs = fmt().with_env_filter(filter).with_writer(stderr.clone()).with_ansi(io::stderr().is_terminal());
    match format {
        LogFormat::Human => logs.try_init(),
        LogFormat::Json => logs.json().flatten_event(true).try_init(),
    }
    .map_err(|error| Failure::failed(format!("logs can't be written: {error}")))?;
    install_panic_hook(stderr);
    Ok(())
}

/// Reports panics through the non-blocking stderr writer. The default hook would block the thread if stderr is not
/// being read.
fn install_panic_hook(stderr: Arc<Output>) {
    panic::set_hook(Box::new(move |panic| {
        let (thread, trace) = (thread::current(), Backtrace::capture());
        let mut message = format!("thread '{}' {panic}\n", thread.name().unwrap_or("<unnamed>"));
        if trace.status() == BacktraceStatus::Captured {
            message += &format!("{trace}\n");
        }
        stderr.write_lines(message.as_bytes());
    }));
}
