//! The command implementations, one per file, and their shared error type.

use std::{
    fmt,
    path::Path,
    process::ExitCode,
    time::{Duration, SystemTime},
};

use futures_util::FutureExt;

use crate::{
    config::{Location, ValidationError, ValidationErrors},
    output::LineOutput,
};

mod attempt;
pub(crate) mod bench;
pub(crate) mod cert;
pub(crate) mod check;
mod client;
mod config_file;
pub(crate) mod control;
mod credentials;
pub(crate) mod dead_letters;
pub(crate) mod demo;
pub(crate) mod explain;
pub(crate) mod get;
pub(crate) mod import;
pub(crate) mod invalidate;
pub(crate) mod journal;
pub(crate) mod lock;
pub(crate) mod owner;
pub(crate) mod rm;
pub(crate) mod serve;
pub(crate) mod set;
pub(crate) mod status;
pub(crate) mod takeover;
mod terminal;
pub(crate) mod top;

pub(crate) use client::NodeUrl;
pub(crate) use credentials::Credentials;
use terminal::{error_lines, print_error};
pub(crate) use terminal::{escaped, print};

/// The largest value that a command reads or makes. No group accepts a larger one.
pub(crate) const VALUE_LEN_MAX: u64 = 1 << 30;

/// The exit code of a failed command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Exit {
    /// A general failure.
    Failed = 1,
    /// Invalid arguments, including an unknown group.
    Usage = 2,
    /// There is no such key.
    NotFound = 3,
    /// No node could be reached.
    Unreachable = 4,
    /// The lock could not be acquired.
    NotAcquired = 5,
}

/// A command's error, with a message and an exit code.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    exit: Exit,
    message: String,
    /// The status and the problem's `type`, if a node refused the request.
    refusal: Option<(http::StatusCode, String)>,
}

impl Failure {
    /// Creates a failure. `message` should be one sentence that tells the user what to do.
    pub(crate) fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self { exit, message: message.into(), refusal: None }
    }

    /// Creates a general failure (exit code 1).
    pub(crate) fn failed(message: impl Into<String>) -> Self {
        Self::new(Exit::Failed, message)
    }

    /// Creates a usage error (exit code 2).
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, message)
    }

    /// Creates a failure that lists configuration errors. It is a usage error if all of them come from flags.
    #[must_use]
    pub fn invalid_config(config: Option<&Path>, errors: &ValidationErrors) -> Self {
        let describe = |error: &ValidationError| match (config, error.place) {
            (Some(path), Location::Line(_)) => format!("{}, {error}", path.display()),
            (Some(path), Location::Unwritten) => format!("{}: {error}", path.display()),
            _ => error.to_string(),
        };
        let lines: Vec<String> = errors.iter().map(describe).collect();
        Self::new(if errors.are_all_in_flags() { Exit::Usage } else { Exit::Failed }, lines.join("\n"))
    }

    /// The exit code.
    pub(crate) const fn exit(&self) -> Exit {
        self.exit
    }

    /// Prints the message to stderr and returns the exit code.
    pub(crate) fn report(&self) -> ExitCode {
        print_error(&self.message);
        ExitCode::from(self.exit as u8)
    }

    /// Like [`report`](Self::report), but never blocks, so that a daemon exits even if its stderr is not being read.
    pub(crate) fn report_nonblocking(&self) -> ExitCode {
        LineOutput::stderr().write_lines(error_lines(&self.message).as_bytes());
        ExitCode::from(self.exit as u8)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Failure {}

/// Runs an I/O-bound command on a single-threaded runtime.
fn run_single_threaded<T>(future: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::failed(format!("can't start the async runtime: {error}")))?
        .block_on(future.boxed_local())
}

/// Runs a command on a runtime with one thread per core.
fn run_multi_threaded<T>(future: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::failed(format!("threads can't be started: {error}")))?
        .block_on(future.boxed_local())
}

/// Formats a Unix timestamp in milliseconds as RFC 3339.
fn format_timestamp(ms: u64) -> String {
    let time = SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(ms));
    time.map_or_else(|| ms.to_string(), |time| humantime::format_rfc3339_millis(time).to_string())
}
