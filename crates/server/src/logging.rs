//! Logs: structured, on stderr, for people unless JSON is asked for. A line that nobody takes is lost, and holds nobody up.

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

/// How log lines look.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum)]
pub enum LogFormat {
    /// For people.
    #[default]
    Human,
    /// A JSON object a line.
    Json,
}

/// Sends this process's logs to stderr. `level` is a level, or `tracing`'s filter directives: `info,larder_peer=debug`.
///
/// # Errors
///
/// If `level` is neither, or logs are already sent somewhere.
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

/// Has panics told there, too. The standard library's own hook waits until stderr takes what it says, and the thread with it.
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
