//! The commands and options that the structs of [`Cli`] cannot hold. Programs construct and match those, so a new field
//! or variant would break them.

use std::{path::PathBuf, time::Duration};

use clap::{Arg, ArgAction, ArgMatches, CommandFactory, Subcommand, parser::ValueSource};
use clap_complete::Shell;
use larder::peer::security::{CertificateFiles, SecuritySettings};

use super::{
    AdminArgs, Cli, Command, DeadLetterArgs, DeadLettersArgs, DeadLettersCommand, ServeArgs, duration, from_matches,
    manuals, path_parser, positive_duration,
};
use crate::{
    commands::{
        self, Credentials, Failure, NodeUrl, cert::CertCommand, check::CheckOptions, control, demo::DemoOptions,
        top::TopArgs,
    },
    config::{Override, Secret},
};

// A doc comment here would replace the description of `larder` itself.
#[derive(Subcommand)]
enum AddedCommand {
    /// Shows the members, groups and hot keys of the whole cluster, live.
    Top(TopArgs),
    /// Exits with 0 if a node is ready to serve. Needs no token.
    Ready(AdminArgs),
    /// Makes a node read its configuration again, and prints what changed.
    Reload(AdminArgs),
    /// Makes a node hand over its keys and stop, and waits until it has left.
    Drain {
        #[command(flatten)]
        admin: AdminArgs,
        /// How long to wait. With 0s, only starts the drain.
        #[arg(long, value_name = "TIME", default_value = "5m", value_parser = duration)]
        wait: Duration,
    },
    /// Creates certificates and tokens for a small cluster.
    #[command(subcommand)]
    Cert(CertCommand),
    /// Prints the script that completes commands and options in a shell.
    Completions {
        /// The shell that will load the script.
        shell: Shell,
    },
    /// Writes a man page for each command.
    Man {
        /// The directory for the pages, which is created if it is missing.
        #[arg(value_parser = path_parser())]
        dir: PathBuf,
    },
}

/// Runs the command, unless [`Cli`] can hold it.
pub(super) fn run(matches: &ArgMatches) -> Option<Result<(), Failure>> {
    let added = AddedOptions::of(matches);
    match matches.subcommand_name()? {
        "check" => Some(commands::check::run_with(&added.check_options())),
        "dead-letters" if added.has("cluster") => {
            let mut args: DeadLettersArgs = from_matches(added.0);
            Some(added.attach_to(&mut args.admin.url).and_then(|()| commands::dead_letters::list_cluster(&args)))
        }
        "dead-letters" if added.has("all") => {
            let (url, group) = (added.url_of(from_matches(added.0)), added.get::<String>("group"));
            Some(url.and_then(|url| commands::dead_letters::retry_all(&url, group.as_deref(), added.has("force"))))
        }
        "dead-letters" => {
            let member = added.get::<String>("member")?;
            let is_retry = matches.subcommand()?.1.subcommand_name() == Some("retry");
            let mut args: DeadLetterArgs = from_matches(added.0);
            let attached = added.attach_to(&mut args.admin.url);
            Some(attached.and_then(|()| commands::dead_letters::settle_one(&args, Some(&member), is_retry)))
        }
        name => AddedCommand::has_subcommand(name).then(|| from_matches::<AddedCommand>(matches).run(&added)),
    }
}

impl AddedCommand {
    fn run(self, added: &AddedOptions<'_>) -> Result<(), Failure> {
        match self {
            Self::Top(mut args) => added.attach_to(&mut args.admin.url).and_then(|()| commands::top::run(&args)),
            Self::Ready(admin) => control::ready(added.url_of(admin)?),
            Self::Reload(admin) => control::reload(added.url_of(admin)?),
            Self::Drain { admin, wait } => control::drain(added.url_of(admin)?, wait),
            Self::Cert(command) => commands::cert::run(&command),
            Self::Completions { shell } => manuals::print_completions(shell),
            Self::Man { dir } => manuals::write_man_pages(&dir),
        }
    }
}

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
    let seed = option("seed", "N", "Selects the sequence of keys, to repeat a run. Random by default")
        .value_parser(clap::value_parser!(u64));
    let checks = [
        switch("print", "Prints the effective configuration as TOML, with secrets hidden"),
        switch("strict", "Fails if there is a warning"),
    ];
    let optional_file = |config: Arg| config.required(false).required_unless_present_any(["print", "strict"]);
    let open = switch(
        "open",
        "Opens the console in a browser. Without --duration, a light load then runs until Ctrl-C, for up to an hour",
    );
    let redis = option("redis", "ADDR", "The address to listen on for Redis clients (redis.listen)");
    let command =
        AddedCommand::augment_subcommands(Cli::command()).mut_subcommands(|command| match command.get_name() {
            "serve" => command.arg(&redis),
            "set" => command.arg(&ttl),
            "dead-letters" => command.mut_subcommands(with_dead_letter_options),
            "demo" => command.arg(&open),
            "bench" => command.arg(&seed).args(&as_node),
            "check" => command.mut_arg("config", optional_file).args(&checks),
            _ => command,
        });
    command.mut_subcommands(with_credential_options)
}

fn option(name: &'static str, value_name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).value_name(value_name).help(help)
}

fn switch(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).action(ArgAction::SetTrue).help(help)
}

fn with_dead_letter_options(command: clap::Command) -> clap::Command {
    let member = option("member", "NAME", "The member that holds the dead letter, as `list --cluster` shows it");
    match command.get_name() {
        "drop" => command.arg(member),
        "list" => command.arg(switch("cluster", "Lists the dead letters of all members")),
        "retry" => command
            .mut_arg("id", |id| {
                id.required(false).required_unless_present("all").conflicts_with_all(["all", "group", "force"])
            })
            .arg(member.conflicts_with("all"))
            .arg(switch("all", "Retries the dead letters of all members"))
            .arg(switch("force", "With --all, also retries those that may undo a later write"))
            .arg(option("group", "G", "With --all, retries only this group's").value_parser(super::group)),
        _ => command,
    }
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
    let token = token.env("LARDER_TOKEN").hide_env_values(true).allow_hyphen_values(true);
    let token = (command.get_name() != "ready").then_some(token);
    command.args(token).arg(ca.env("LARDER_CA").value_parser(clap::builder::OsStringValueParser::new()))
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

    fn has(&self, switch: &str) -> bool {
        self.get(switch) == Some(true)
    }

    fn check_options(&self) -> CheckOptions {
        let set = self.0.get_many("set").into_iter().flatten().cloned().collect();
        CheckOptions { config: self.get("config"), set, prints: self.has("print"), is_strict: self.has("strict") }
    }

    /// Puts `--redis` before the values of `--set`, which override it.
    pub(super) fn extend_serve(&self, args: ServeArgs) -> ServeArgs {
        let redis = self.get::<String>("redis").map(|address| Override::new("--redis", "redis.listen", address));
        ServeArgs { set: redis.into_iter().chain(args.set).collect(), ..args }
    }

    pub(super) fn seed(&self) -> Option<u64> {
        self.get("seed")
    }

    pub(super) fn ttl(&self) -> Option<Duration> {
        self.get("ttl")
    }

    pub(super) fn demo_options(&self) -> DemoOptions {
        let opens_console = self.has("open");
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

    fn url_of(&self, mut admin: AdminArgs) -> Result<NodeUrl, Failure> {
        self.attach_to(&mut admin.url).map(|()| admin.url)
    }

    fn attach_to(&self, url: &mut NodeUrl) -> Result<(), Failure> {
        url.set_credentials(self.credentials()?).map_err(Failure::usage)
    }
}
