//! All commands of `larder` with all of their options, and the function that each one calls.
//!
//! The public argument structs are frozen for compatibility. Add a new option as a field here, beside the struct that
//! its command flattens.

use std::{path::PathBuf, process::ExitCode, time::Duration};

use clap::{ArgMatches, Args, CommandFactory, FromArgMatches, Parser, Subcommand, parser::ValueSource};
use clap_complete::Shell;
use larder::peer::security::{CertificateFiles, SecuritySettings};

use super::{
    AdminArgs, BenchArgs, DeadLetterArgs, DeadLettersArgs, DemoArgs, EXIT_CODES, InvalidateArgs, JournalCommand,
    KeyArgs, LockArgs, OwnerArgs, ServeArgs, SetArgs, StatusArgs, TakeoverArgs, credentials, duration, group, manuals,
    path_parser, positive_duration,
};
use crate::{
    commands::{
        self, Failure, NodeUrl, cert::CertCommand, check::CheckOptions, control, dead_letters, demo::DemoOptions,
        import::ImportArgs, top::TopArgs,
    },
    config::Override,
};

/// The steps of an upgrade name builds by their commits.
const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (commit ", env!("LARDER_COMMIT"), ")");

/// A distributed read-through cache: one load of a key serves every caller on every node.
#[derive(Parser)]
#[command(name = "larder", version = VERSION, after_help = EXIT_CODES)]
enum Action {
    /// Runs a node until it is stopped.
    Serve {
        #[command(flatten)]
        args: ServeArgs,
        /// The address to listen on for Redis clients (redis.listen).
        #[arg(long, value_name = "ADDR")]
        redis: Option<String>,
        /// The address to listen on as a caching proxy (proxy.listen).
        #[arg(long, value_name = "ADDR")]
        proxy: Option<String>,
        /// The web application behind the proxy (proxy.upstream).
        #[arg(long, value_name = "URL")]
        upstream: Option<String>,
    },
    /// Runs a cluster, an origin and a load generator on this machine.
    Demo {
        #[command(flatten)]
        args: DemoArgs,
        /// Opens the console in a browser. Without --duration, a light load then runs until Ctrl-C, for up to an hour.
        #[arg(long)]
        open: bool,
    },
    /// Validates a configuration and prints every error with its line.
    Check(CheckOptions),
    /// Writes a key's value to stdout.
    Get(KeyArgs),
    /// Sets a key's value.
    Set {
        #[command(flatten)]
        args: SetArgs,
        /// How long the value stays cached, such as 500ms or 10m. Defaults to the group's ttl.
        #[arg(long, value_name = "TIME", value_parser = positive_duration)]
        ttl: Option<Duration>,
    },
    /// Removes a key from the cache, and from the origin if the group writes to it.
    Rm(KeyArgs),
    /// Invalidates cached entries by key, tag, URL or group on every node, without changing the origin.
    #[command(mut_group("what", |what| what.args(["urls", "prefixes"])))]
    #[command(
        override_usage = "larder invalidate [OPTIONS] <GROUP> <KEY...|--tag <TAG>|--url <URL>|--prefix <URL>|--all>"
    )]
    Invalidate {
        #[command(flatten)]
        args: InvalidateArgs,
        /// Purges one of the proxy's pages, such as https://example.com/about. May be repeated.
        #[arg(long = "url", value_name = "URL")]
        urls: Vec<String>,
        /// Purges the proxy's pages below a URL that ends with a slash. Keys can't be selected by prefix. May
        /// be repeated.
        #[arg(long = "prefix", value_name = "URL")]
        prefixes: Vec<String>,
    },
    /// Copies strings, hashes, sets and sorted sets, with their expiries, from a running Redis or Valkey.
    Import(ImportArgs),
    /// Shows which node owns a key.
    Owner(OwnerArgs),
    /// Runs a command while a lock is held.
    Lock(LockArgs),
    /// Shows the cluster, its groups and the locks that are held.
    Status(StatusArgs),
    /// Measures a node's get throughput and latency.
    Bench(BenchOptions),
    /// Inspects the write-behind journal of a stopped node.
    #[command(subcommand)]
    Journal(JournalCommand),
    /// Forces a node to continue without lost members, and names those whose unflushed writes are given up.
    Takeover(TakeoverArgs),
    /// Lists, retries or drops writes that could not be flushed to the origin.
    #[command(subcommand)]
    DeadLetters(DeadLetterAction),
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
        #[arg(long, value_name = "TIME", default_value = "6m", value_parser = duration)]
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

#[derive(Args)]
struct BenchOptions {
    #[command(flatten)]
    args: BenchArgs,
    /// Selects the sequence of keys, to repeat a run. Random by default.
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// A node's certificate, which --peer needs if the cluster uses TLS.
    #[arg(long, value_name = "FILE", value_parser = path_parser(), requires_all = ["peer", "key", "ca"])]
    cert: Option<PathBuf>,
    /// The private key of --cert.
    #[arg(long, value_name = "FILE", value_parser = path_parser(), requires = "cert")]
    key: Option<PathBuf>,
    /// One of the cluster's security.node_names. May be repeated.
    #[arg(long = "node-name", value_name = "NAME", requires = "cert")]
    node_names: Vec<String>,
}

#[derive(Subcommand)]
enum DeadLetterAction {
    /// Lists the dead letters, oldest first.
    List {
        #[command(flatten)]
        args: DeadLettersArgs,
        /// Lists the dead letters of all members.
        #[arg(long)]
        cluster: bool,
    },
    /// Prints a dead letter as JSON, with its value in Base64.
    Show(DeadLetterArgs),
    /// Resubmits a dead letter as a new write to its key.
    Retry {
        /// The ID shown by `larder dead-letters list`.
        #[arg(value_name = "ID", required_unless_present = "all", conflicts_with_all = ["all", "group", "force"])]
        id: Option<u64>,
        #[command(flatten)]
        admin: AdminArgs,
        /// The member that holds the dead letter, as `list --cluster` shows it.
        #[arg(long, value_name = "NAME", conflicts_with = "all")]
        member: Option<String>,
        /// Retries the dead letters of all members.
        #[arg(long)]
        all: bool,
        /// With --all, also retries those that may undo a later write.
        #[arg(long)]
        force: bool,
        /// With --all, retries only this group's.
        #[arg(long, value_name = "G", value_parser = group)]
        group: Option<String>,
    },
    /// Deletes a dead letter permanently.
    Drop {
        #[command(flatten)]
        args: DeadLetterArgs,
        /// The member that holds the dead letter, as `list --cluster` shows it.
        #[arg(long, value_name = "NAME")]
        member: Option<String>,
    },
}

/// Returns the whole command line.
pub(super) fn command_line() -> clap::Command {
    Action::command().mut_subcommands(credentials::add_options)
}

/// Runs the command that [`command_line`] has matched.
pub(super) fn run(matches: &ArgMatches) -> Result<ExitCode, Failure> {
    let mut action = Action::from_arg_matches(matches).unwrap_or_else(|error| error.format(&mut command_line()).exit());
    if let Some(url) = action.node_url()? {
        url.set_credentials(credentials::read(matches)?).map_err(Failure::usage)?;
    }
    match action {
        Action::Serve { mut args, redis, proxy, upstream } => {
            let flags = [
                ("--redis", "redis.listen", redis),
                ("--proxy", "proxy.listen", proxy),
                ("--upstream", "proxy.upstream", upstream),
            ];
            // The values of `--set` come later, and so override these.
            args.set
                .splice(..0, flags.into_iter().filter_map(|(flag, key, value)| Some(Override::new(flag, key, value?))));
            let served = commands::serve::run(&args);
            return Ok(served.map_or_else(|failure| failure.report_nonblocking(), |()| ExitCode::SUCCESS));
        }
        Action::Demo { args, open } => {
            let duration = matches.subcommand().and_then(|(_, demo)| demo.value_source("duration"));
            let is_steady = open && duration == Some(ValueSource::DefaultValue);
            commands::demo::run_with(&args, DemoOptions { opens_console: open, is_steady })
        }
        Action::Check(options) => commands::check::run_with(&options),
        Action::Get(args) => commands::get::run(&args),
        Action::Set { args, ttl } => commands::set::run_with_ttl(args, ttl),
        Action::Rm(args) => commands::rm::run(&args),
        Action::Invalidate { args, urls, prefixes } => commands::invalidate::run_with_pages(&args, &urls, &prefixes),
        Action::Import(args) => commands::import::run(&args, &credentials::read(matches)?),
        Action::Owner(args) => commands::owner::run(&args),
        Action::Lock(args) => return commands::lock::run(&args).map(ExitCode::from),
        Action::Status(args) => commands::status::run(&args),
        Action::Bench(options) => options.run(credentials::read(matches)?.ca),
        Action::Journal(JournalCommand::List(args)) => commands::journal::list(&args),
        Action::Journal(JournalCommand::Check(args)) => commands::journal::check(&args),
        Action::Takeover(args) => commands::takeover::run(&args),
        Action::DeadLetters(action) => action.run(),
        Action::Top(args) => commands::top::run(&args),
        Action::Ready(admin) => control::ready(admin.url),
        Action::Reload(admin) => control::reload(admin.url),
        Action::Drain { admin, wait } => control::drain(admin.url, wait),
        Action::Cert(command) => commands::cert::run(&command),
        Action::Completions { shell } => manuals::print_completions(shell),
        Action::Man { dir } => manuals::write_man_pages(&dir),
    }
    .map(|()| ExitCode::SUCCESS)
}

impl Action {
    /// Returns the address of the node that the command talks to over HTTP, if there is one.
    fn node_url(&mut self) -> Result<Option<&mut NodeUrl>, Failure> {
        Ok(Some(match self {
            Self::Serve { .. } | Self::Demo { .. } | Self::Check(_) | Self::Journal(_) => return Ok(None),
            Self::Import(_) | Self::Cert(_) | Self::Completions { .. } | Self::Man { .. } => return Ok(None),
            Self::Bench(options) if options.args.peer.is_some() => return Ok(None),
            Self::Bench(BenchOptions { args, .. }) => {
                let node = args.node().map_err(|error| Failure::usage(format!("LARDER_NODE: {error}")))?;
                args.node.insert(node)
            }
            Self::Get(args) | Self::Rm(args) => &mut args.node.url,
            Self::Set { args, .. } => &mut args.key.node.url,
            Self::Invalidate { args, .. } => &mut args.node.url,
            Self::Owner(args) => &mut args.key.node.url,
            Self::Lock(args) => &mut args.node.url,
            Self::Status(args) => &mut args.node.url,
            Self::Takeover(args) => &mut args.admin.url,
            Self::Top(args) => &mut args.admin.url,
            Self::Ready(admin) | Self::Reload(admin) | Self::Drain { admin, .. } => &mut admin.url,
            Self::DeadLetters(action) => match action {
                DeadLetterAction::List { args, .. } => &mut args.admin.url,
                DeadLetterAction::Show(args) | DeadLetterAction::Drop { args, .. } => &mut args.admin.url,
                DeadLetterAction::Retry { admin, .. } => &mut admin.url,
            },
        }))
    }
}

impl BenchOptions {
    /// With `--peer`, the benchmark acts as a node that trusts the CA in `ca`.
    fn run(self, ca: Option<PathBuf>) -> Result<(), Failure> {
        let (has_cert, mut settings) = (self.cert.is_some(), SecuritySettings::default());
        settings.files = self.cert.zip(self.key).zip(ca).map(|((cert, key), ca)| CertificateFiles::new(cert, key, ca));
        settings.node_names = self.node_names;
        if has_cert && settings.files.is_none() {
            return Err(Failure::usage("--cert needs the cluster's CA certificate: pass it with --ca"));
        }
        commands::bench::run_with(&self.args, settings, self.seed)
    }
}

impl DeadLetterAction {
    fn run(self) -> Result<(), Failure> {
        match self {
            Self::List { args, cluster: false } => dead_letters::list(&args),
            Self::List { args, cluster: true } => dead_letters::list_cluster(&args),
            Self::Show(args) => dead_letters::show(&args),
            Self::Retry { id: Some(id), all: false, admin, member, .. } => {
                dead_letters::settle_one(&DeadLetterArgs { id, admin }, member.as_deref(), true)
            }
            Self::Retry { admin, force, group, .. } => dead_letters::retry_all(&admin.url, group.as_deref(), force),
            Self::Drop { args, member } => dead_letters::settle_one(&args, member.as_deref(), false),
        }
    }
}
