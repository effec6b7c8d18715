//! The Larder daemon and its commands. The `larder` binary just calls [`cli::main`].
//!
//! This library is not for users, who embed the crate `larder`. An item is public only if the binary, a test or a
//! benchmark needs it.
//!
//! - [`assemble`]: builds a daemon from its components.
//! - `certificates`: follows the expiry of the certificates for the proxy, registries and origins.
//! - [`config`]: parses the configuration and reports each error with its key and line.
//! - [`cli`]: defines the command line.
//! - [`commands`]: implements each command.
//! - `console`: gathers the state of the whole cluster, and serves the page that shows it.
//! - [`http`]: serves the client and admin HTTP APIs.
//! - `lock_expiry`: lets a standalone node know after a restart whether locks may still be held.
//! - `logging`: sets up logging.
//! - `memory`, `output`, `advertised_host`: memory limits, non-blocking output, and checks of the advertised address.
//! - `otlp`: exports traces.
//! - `proxy`: serves the caching proxy.
//! - [`reload`]: applies configuration changes at runtime.

#![doc(hidden)]
#![forbid(unsafe_code)]
// Printing panics on a closed pipe or a full disk, which would kill one of the node's tasks. Log with `tracing`
// instead.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod advertised_host;
pub mod assemble;
mod certificates;
pub mod cli;
pub mod commands;
pub mod config;
mod console;
mod descriptors;
pub mod http;
mod lock_expiry;
mod logging;
mod memory;
mod otlp;
mod output;
mod proxy;
pub mod reload;
mod systemd;
