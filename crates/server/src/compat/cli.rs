//! The public command-line types that other programs parse and match on. They are frozen, so they omit some commands
//! and options.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use larder::peer::security::SecuritySettings;

use super::config::{Config, DaemonConfig};
use crate::{
    cli::{
        BenchArgs, DeadLetterArgs, DeadLettersArgs, DemoArgs, EXIT_CODES, InvalidateArgs, JournalCommand, KeyArgs,
        LockArgs, OwnerArgs, ServeArgs, SetArgs, StatusArgs, TakeoverArgs, path_parser,
    },
    commands::{Failure, bench, check, dead_letters, demo, set},
    config::{Override, ValidationErrors},
};

/// A distributed read-through cache: one load of a key serves every caller on every node.
#[derive(Parser, Debug)]
#[command(name = "larder", version, after_help = EXIT_CODES)]
pub struct Cli {
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

/// The subcommands of `larder`.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Runs a node until it is stopped.
    Serve(ServeArgs),
    /// Runs a cluster, an origin and a load generator on this machine.
    Demo(DemoArgs),
    /// Validates a configuration and prints every error with its line.
    Check(CheckArgs),
    /// Writes a key's value to stdout.
    Get(KeyArgs),
    /// Sets a key's value.
    Set(SetArgs),
    /// Removes a key from the cache, and from the origin if the group writes to it.
    Rm(KeyArgs),
    /// Invalidates cached entries by key, tag or group on every node, without changing the origin.
    Invalidate(InvalidateArgs),
    /// Shows which node owns a key.
    Owner(OwnerArgs),
    /// Runs a command while a lock is held.
    Lock(LockArgs),
    /// Shows the cluster, its groups and the locks that are held.
    Status(StatusArgs),
    /// Measures a node's get throughput and latency.
    Bench(BenchArgs),
    /// Inspects the write-behind journal of a stopped node.
    #[command(subcommand)]
    Journal(JournalCommand),
    /// Forces a node to continue without lost members, and names those whose unflushed writes are given up.
    Takeover(TakeoverArgs),
    /// Lists, retries or drops writes that could not be flushed to the origin.
    #[command(subcommand)]
    DeadLetters(DeadLettersCommand),
}

/// Arguments of `larder check`.
#[derive(Args, Debug)]
pub struct CheckArgs {
    /// The configuration file.
    #[arg(long, value_name = "FILE", value_parser = path_parser())]
    pub config: PathBuf,
    /// Sets any configuration key by its dotted path, as `serve` would.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub set: Vec<Override>,
}

/// The subcommands of `larder dead-letters`.
#[derive(Subcommand, Debug)]
pub enum DeadLettersCommand {
    /// Lists the dead letters, oldest first.
    List(DeadLettersArgs),
    /// Prints a dead letter as JSON, with its value in Base64.
    Show(DeadLetterArgs),
    /// Resubmits a dead letter as a new write to its key.
    Retry(DeadLetterArgs),
    /// Deletes a dead letter permanently.
    Drop(DeadLetterArgs),
}

#[doc(hidden)]
impl ServeArgs {
    pub fn load(&self) -> Result<Config, ValidationErrors> {
        Config::without_loss(&self.load_settings()?)
    }

    pub fn load_all(&self) -> Result<DaemonConfig, ValidationErrors> {
        self.load_settings().map(DaemonConfig::new)
    }
}

#[doc(hidden)]
pub fn run_check(args: &CheckArgs) -> Result<(), Failure> {
    let (config, set) = (Some(args.config.clone()), args.set.clone());
    check::run_with(&check::CheckOptions { config, no_config: false, set, print: false, strict: false })
}

#[doc(hidden)]
pub fn run_demo(args: &DemoArgs) -> Result<(), Failure> {
    demo::run_with(args, demo::DemoOptions::default())
}

#[doc(hidden)]
pub fn run_bench(args: &BenchArgs) -> Result<(), Failure> {
    bench::run_with(args, SecuritySettings::default(), None)
}

#[doc(hidden)]
pub fn run_set(args: SetArgs) -> Result<(), Failure> {
    set::run_with_ttl(args, None)
}

#[doc(hidden)]
pub fn retry(args: &DeadLetterArgs) -> Result<(), Failure> {
    dead_letters::settle_one(args, None, true)
}

#[doc(hidden)]
pub fn drop_letter(args: &DeadLetterArgs) -> Result<(), Failure> {
    dead_letters::settle_one(args, None, false)
}
