//! All commands of `larder`, and the function that each one calls.

use std::{path::PathBuf, process::ExitCode};

use clap::Parser;
use clap_complete::Shell;

use super::{
    manuals,
    options::{AdminArgs, KeyArgs},
    parsers::path_parser,
};
use crate::commands::{
    Failure, bench, cert, check, control, dead_letters, demo, explain, get, import, invalidate, journal, lock, owner,
    rm, serve, set, status, takeover, top,
};

/// The steps of an upgrade name builds by their commits.
const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (commit ", env!("LARDER_COMMIT"), ")");

const EXIT_CODES: &str = "Exit codes: 0 success, 1 failure, 2 usage error, 3 key not found, \
    4 node unreachable, 5 lock not acquired. If `larder lock` runs its command, it exits with that command's code.";

/// A distributed read-through cache: one load of a key serves every caller on every node.
#[derive(Parser)]
#[command(name = "larder", version = VERSION, after_help = EXIT_CODES)]
pub(super) enum CommandLine {
    /// Runs a node until it is stopped.
    Serve(serve::ServeArgs),
    /// Runs a cluster, an origin and a load generator on this machine.
    Demo(demo::DemoArgs),
    /// Validates a configuration and prints every error with its line.
    Check(check::CheckArgs),
    /// Says what each change to a database invalidates in the groups that follow it, or prints the SQL that sets it up.
    Explain(explain::ExplainArgs),
    /// Writes a key's value to stdout.
    Get(KeyArgs),
    /// Sets a key's value.
    Set(set::SetArgs),
    /// Removes a key from the cache, and from the origin if the group writes to it.
    Rm(KeyArgs),
    /// Invalidates cached entries by key, tag, URL or group on every node, without changing the origin.
    Invalidate(invalidate::InvalidateArgs),
    /// Copies strings, hashes, sets and sorted sets, with their expiries, from a running Redis or Valkey.
    Import(import::ImportArgs),
    /// Shows which node owns a key.
    Owner(owner::OwnerArgs),
    /// Runs a command while a lock is held.
    Lock(lock::LockArgs),
    /// Shows the cluster, its groups and the locks that are held.
    Status(status::StatusArgs),
    /// Measures a node's get throughput and latency.
    Bench(bench::BenchArgs),
    /// Inspects the write-behind journal of a stopped node.
    #[command(subcommand)]
    Journal(journal::JournalCommand),
    /// Forces a node to continue without lost members, and names those whose unflushed writes are given up.
    Takeover(AdminArgs),
    /// Lists, retries or drops writes that could not be flushed to the origin.
    #[command(subcommand)]
    DeadLetters(dead_letters::DeadLettersCommand),
    /// Shows the members, groups and hot keys of the whole cluster, live.
    Top(top::TopArgs),
    /// Exits with 0 if a node is ready to serve. Needs no token.
    Ready(control::ReadyArgs),
    /// Makes a node read its configuration again, and prints what changed.
    Reload(AdminArgs),
    /// Makes a node hand over its keys and stop, and waits until it has left.
    Drain(control::DrainArgs),
    /// Creates certificates and tokens for a small cluster.
    #[command(subcommand)]
    Cert(cert::CertCommand),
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

impl CommandLine {
    pub(super) fn run(self) -> Result<ExitCode, Failure> {
        match self {
            Self::Serve(args) => {
                let served = serve::run(&args);
                return Ok(served.map_or_else(|failure| failure.report_nonblocking(), |()| ExitCode::SUCCESS));
            }
            Self::Demo(args) => demo::run(&args),
            Self::Check(args) => check::run(&args),
            Self::Explain(args) => explain::run(&args),
            Self::Get(args) => get::run(&args),
            Self::Set(args) => set::run(args),
            Self::Rm(args) => rm::run(&args),
            Self::Invalidate(args) => invalidate::run(&args),
            Self::Import(args) => import::run(&args),
            Self::Owner(args) => owner::run(&args),
            Self::Lock(args) => return lock::run(&args).map(ExitCode::from),
            Self::Status(args) => status::run(&args),
            Self::Bench(args) => bench::run(&args),
            Self::Journal(command) => journal::run(&command),
            Self::Takeover(admin) => takeover::run(&admin),
            Self::DeadLetters(command) => dead_letters::run(command),
            Self::Top(args) => top::run(&args),
            Self::Ready(args) => control::ready(&args),
            Self::Reload(admin) => control::reload(&admin),
            Self::Drain(args) => control::drain(&args),
            Self::Cert(command) => cert::run(&command),
            Self::Completions { shell } => manuals::print_completions(shell),
            Self::Man { dir } => manuals::write_man_pages(&dir),
        }
        .map(|()| ExitCode::SUCCESS)
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::config::OriginConfig;

    #[test]
    fn set_overrides_other_flags_which_override_defaults() {
        let line = "larder serve --listen 127.0.0.1:1 --peer [::1]:2 --admin localhost:3 --origin ./users --set node.listen=127.0.0.1:4";
        let CommandLine::Serve(args) = CommandLine::parse_from(line.split(' ')) else { panic!("not serve") };
        let config = args.load_settings().unwrap();
        let node = &config.node;
        assert_eq!([node.listen, node.peer, node.admin].map(|address| address.port()), [4, 2, 3]);
        assert!(matches!(config.groups["default"].origin, OriginConfig::Directory(_)));
    }

    #[test]
    fn clap_definitions_are_consistent() {
        CommandLine::command().debug_assert();
    }
}
