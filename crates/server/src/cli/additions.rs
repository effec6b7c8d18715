//! The commands and options that the structs of [`Cli`] cannot hold. Programs construct and match those, so a new field
//! or variant would break them.

use std::{path::PathBuf, time::Duration};

use clap::{Arg, ArgAction, ArgMatches, Args, CommandFactory, Subcommand, parser::ValueSource};
use larder::peer::security::{CertificateFiles, SecuritySettings};

use super::{Cli, Command, DeadLettersCommand, path_parser, positive_duration};
use crate::{
    commands::{Credentials, Failure, NodeUrl, cert::CertCommand, demo::DemoOptions, top::TopArgs},
    config::Secret,
};

pub(super) const CERT: &str = "cert";
pub(super) const TOP: &str = "top";

/// Returns the whole command line.
pub(super) fn command_line() -> clap::Command {
    let ttl =
        option("ttl", "TIME", "How long the value stays cached, such as 500ms or 10m. Defaults to the group's ttl")
            .value_parser(positive_duration);
    let as_node = [
        option("cert", "FILE", "A node's certificate, which --peer needs if the cluster uses TLS")
            .value_parser(path_parser())
            .requires_all(["peer", "key", "ca"]),
        option("key", "FILE", "The private key of --cert").value_parser(path_parser()).requires("cert"),
        option("node-name", "NAME", "One of the cluster's security.node_names. May be repeated")
            .action(ArgAction::Append)
            .requires("cert"),
    ];
    let cert = CertCommand::augment_subcommands(clap::Command::new(CERT))
        .about("Creates certificates and tokens for a small cluster")
        .subcommand_required(true)
        .arg_required_else_help(true);
    let top = TopArgs::augment_args(clap::Command::new(TOP))
        .about("Shows the members, groups and hot keys of the whole cluster, live");
    let open = Arg::new("open").long("open").action(ArgAction::SetTrue).help(
        "Opens the console in a browser. Without --duration, a light load then runs until Ctrl-C, for up to an hour",
    );
    let command = Cli::command().subcommand(top).mut_subcommands(|command| match command.get_name() {
        "set" => command.arg(&ttl),
        "demo" => command.arg(&open),
        "bench" => command.args(&as_node),
        _ => command,
    });
    command.mut_subcommands(with_credential_options).subcommand(cert)
}

fn option(name: &'static str, value_name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).value_name(value_name).help(help)
}

/// Adds `--token` and `--ca` to each command that talks to a node.
fn with_credential_options(command: clap::Command) -> clap::Command {
    let names_a_node = |argument: &Arg| argument.get_value_names().is_some_and(|names| names[0] == "URL");
    if command.get_name() == "serve" || !command.get_arguments().any(names_a_node) {
        return command.mut_subcommands(with_credential_options);
    }
    let token = option("token", "TOKEN", "The token to send. Prefer the variable, since other users can see arguments");
    let ca =
        option("ca", "FILE", "The authority of the node's certificate. An address without a scheme then uses https");
    command
        .arg(token.env("LARDER_TOKEN").hide_env_values(true).allow_hyphen_values(true))
        .arg(ca.env("LARDER_CA").value_parser(clap::builder::OsStringValueParser::new()))
}

/// The values of the added options.
pub(super) struct AddedOptions<'a>(&'a ArgMatches);

impl<'a> AddedOptions<'a> {
    pub(super) fn of(matches: &'a ArgMatches) -> Self {
        matches.subcommand().map_or(Self(matches), |(_, inner)| Self::of(inner))
    }

    /// Returns `None` also if the command has no such option.
    fn get<T: Clone + Send + Sync + 'static>(&self, name: &str) -> Option<T> {
        self.0.try_get_one(name).ok().flatten().cloned()
    }

    pub(super) fn ttl(&self) -> Option<Duration> {
        self.get("ttl")
    }

    pub(super) fn demo_options(&self) -> DemoOptions {
        let opens_console = self.get("open") == Some(true);
        let is_steady = opens_console && self.0.value_source("duration") == Some(ValueSource::DefaultValue);
        DemoOptions { opens_console, is_steady }
    }

    /// An empty variable counts as unset, as it does for most programs.
    fn credentials(&self) -> Result<Credentials, Failure> {
        let token = self.get::<String>("token").filter(|token| !token.is_empty()).map(Secret::new);
        let ca = self.get::<std::ffi::OsString>("ca").filter(|path| !path.is_empty());
        let ca = ca.map(crate::config::expand_home).transpose().map_err(Failure::usage)?;
        Ok(Credentials { token, ca: ca.map(PathBuf::from) })
    }

    /// Returns the settings with which `larder bench --peer` acts as a node.
    pub(super) fn node_security(&self) -> Result<SecuritySettings, Failure> {
        let mut settings = SecuritySettings::default();
        let files = self.get::<PathBuf>("cert").zip(self.get::<PathBuf>("key")).zip(self.credentials()?.ca);
        settings.files = files.map(|((cert, key), ca)| CertificateFiles::new(cert, key, ca));
        settings.node_names = self.0.get_many::<String>("node-name").into_iter().flatten().cloned().collect();
        if settings.files.is_none() && self.get::<PathBuf>("cert").is_some() {
            return Err(Failure::usage("--cert needs the nodes' authority: name it with --ca"));
        }
        Ok(settings)
    }

    /// Attaches the token and the authority to the address of the node that `command` talks to.
    pub(super) fn add_credentials(&self, command: &mut Command) -> Result<(), Failure> {
        let url = match command {
            Command::Serve(_) | Command::Demo(_) | Command::Check(_) | Command::Journal(_) => return Ok(()),
            Command::Bench(args) if args.peer.is_some() => return Ok(()),
            Command::Bench(args) => {
                let node = args.node().map_err(|error| Failure::usage(format!("LARDER_NODE: {error}")))?;
                args.node.insert(node)
            }
            Command::Get(args) | Command::Rm(args) => &mut args.node.url,
            Command::Set(args) => &mut args.key.node.url,
            Command::Invalidate(args) => &mut args.node.url,
            Command::Owner(args) => &mut args.key.node.url,
            Command::Lock(args) => &mut args.node.url,
            Command::Status(args) => &mut args.node.url,
            Command::Takeover(args) => &mut args.admin.url,
            Command::DeadLetters(DeadLettersCommand::List(args)) => &mut args.admin.url,
            Command::DeadLetters(
                DeadLettersCommand::Show(args) | DeadLettersCommand::Retry(args) | DeadLettersCommand::Drop(args),
            ) => &mut args.admin.url,
        };
        self.attach_to(url)
    }

    pub(super) fn attach_to(&self, url: &mut NodeUrl) -> Result<(), Failure> {
        url.set_credentials(self.credentials()?).map_err(Failure::usage)
    }
}
