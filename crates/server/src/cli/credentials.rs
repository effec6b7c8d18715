//! `--token` and `--ca`, which every command that talks to a node has.

use std::{ffi::OsString, path::PathBuf};

use clap::{Arg, ArgMatches, Command, builder::OsStringValueParser};

use crate::{
    commands::{Credentials, Failure},
    config::{Secret, expand_home},
};

/// Adds the options to `command` if it talks to a node, and otherwise to those of its subcommands that do.
pub(super) fn add_options(command: Command) -> Command {
    let names_a_node = |argument: &Arg| argument.get_value_names().is_some_and(|names| names[0] == "URL");
    if command.get_name() == "serve" || !command.get_arguments().any(names_a_node) {
        return command.mut_subcommands(add_options);
    }
    let token = Arg::new("token").long("token").value_name("TOKEN").env("LARDER_TOKEN").hide_env_values(true);
    let token = token.help("The token to send. Prefer the variable, since other users can see arguments");
    let ca = Arg::new("ca").long("ca").value_name("FILE").env("LARDER_CA").value_parser(OsStringValueParser::new());
    let ca = ca.help("The CA certificate to verify the node with. An address without a scheme then uses TLS");
    let token = (command.get_name() != "ready").then(|| token.allow_hyphen_values(true));
    command.args(token).arg(ca)
}

/// Reads the options of the innermost subcommand. An empty variable counts as unset, as it does for most programs.
pub(super) fn read(matches: &ArgMatches) -> Result<Credentials, Failure> {
    if let Some((_, inner)) = matches.subcommand() {
        return read(inner);
    }
    // `larder ready` has no token.
    let token = matches.try_get_one::<String>("token").ok().flatten().filter(|token| !token.is_empty());
    let ca = matches.get_one::<OsString>("ca").filter(|path| !path.is_empty());
    let ca = ca.cloned().map(expand_home).transpose().map_err(Failure::usage)?;
    Ok(Credentials { token: token.map(Secret::new), ca: ca.map(PathBuf::from) })
}
