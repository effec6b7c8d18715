//! Parses the command line and maps each command's result to an exit code.
//!
//! `command_line.rs` lists the commands. Each one declares its options in its own file under `commands/`, from the shared
//! parts in `options.rs` and `parsers.rs`.

use std::{env, process::ExitCode};

use clap::{CommandFactory, Parser};

use self::{
    command_line::CommandLine,
    options::{ADMIN_ENV, NODE_ENV},
};
use crate::{commands, config};

mod command_line;
mod manuals;
pub(crate) mod options;
pub(crate) mod parsers;

/// Removes a URL's password and control characters from an error that quotes a rejected argument.
fn hide_credentials(mut error: clap::Error) -> clap::Error {
    use clap::error::{ContextKind, ContextValue};
    for kind in [ContextKind::InvalidValue, ContextKind::InvalidArg, ContextKind::InvalidSubcommand] {
        if let Some(ContextValue::String(text)) = error.get(kind) {
            let shown = commands::escaped(config::without_credentials(text).as_bytes());
            if shown != *text {
                // A tip would quote the argument again.
                error.remove(ContextKind::Suggested);
                error.insert(kind, ContextValue::String(shown));
            }
        }
    }
    error
}

/// Adds a tip if a command was given the flag for a node's other port.
fn explain_address_flag(mut error: clap::Error) -> clap::Error {
    use clap::error::{ContextKind, ContextValue, ErrorKind};
    let (ErrorKind::UnknownArgument, Some(ContextValue::String(flag))) =
        (error.kind(), error.get(ContextKind::InvalidArg))
    else {
        return error;
    };
    let (variable, tip) = match flag.as_str() {
        "--admin" => (NODE_ENV, "this command asks the client port (node.listen): give that address with '--node'"),
        "--node" => (ADMIN_ENV, "this command asks the admin port (node.admin): give that address with '--admin'"),
        _ => return error,
    };
    let root = CommandLine::command();
    let command = env::args_os().skip(1).fold(&root, |command, word| command.find_subcommand(word).unwrap_or(command));
    if command.get_arguments().any(|argument| argument.get_env().is_some_and(|name| name == variable)) {
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// Parses the process's arguments and runs the command.
pub fn main() -> ExitCode {
    let command = CommandLine::try_parse().unwrap_or_else(|error| hide_credentials(explain_address_flag(error)).exit());
    command.run().unwrap_or_else(|failure| failure.report())
}
