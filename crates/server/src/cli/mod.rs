//! Defines the command line and maps each command's result to an exit code.
//!
//! `command_line.rs` lists all commands with their options. This file has the value parsers and the commands' public
//! argument structs, which are frozen for compatibility. The commands are implemented in [`commands`].

use std::{env, ffi::OsString, path::PathBuf, process::ExitCode, time::Duration};

use clap::{ArgGroup, Args, Subcommand, builder::TypedValueParser};
use larder_bench::{CALLERS_MAX, Distribution};
use larder_core::{
    Key,
    lock::{LOCK_TTL_MIN, LockName, LockRequest},
};

use self::command_line::command_line;
#[doc(hidden)]
pub use crate::compat::cli::{CheckArgs, Cli, Command, DeadLettersCommand};
use crate::{
    commands::{self, NodeUrl, VALUE_LEN_MAX},
    config::{self, DurationError, Override, Settings, ValidationErrors},
    logging::LogFormat,
};

mod command_line;
mod credentials;
mod manuals;

pub(crate) const EXIT_CODES: &str = "Exit codes: 0 success, 1 failure, 2 usage error, 3 key not found, \
    4 node unreachable, 5 lock not acquired. If `larder lock` runs its command, it exits with that command's code.";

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
    let root = command_line();
    let command = env::args_os().skip(1).fold(&root, |command, word| command.find_subcommand(word).unwrap_or(command));
    if command.get_arguments().any(|argument| argument.get_env().is_some_and(|name| name == variable)) {
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// Parses the process's arguments and runs the command.
#[must_use]
pub fn main() -> ExitCode {
    let matches =
        command_line().try_get_matches().unwrap_or_else(|error| hide_credentials(explain_address_flag(error)).exit());
    command_line::run(&matches).unwrap_or_else(|failure| failure.report())
}

/// Logging options.
#[derive(Args, Clone, Debug)]
pub struct LogArgs {
    /// The log level: error, warn, info, debug, trace, or a filter such as info,larder_peer=debug.
    #[arg(long = "log", value_name = "LEVEL", env = "LARDER_LOG", default_value = "info")]
    pub level: String,
    /// The format of log lines.
    #[arg(long = "log-format", value_name = "FORMAT", value_enum, default_value_t)]
    pub format: LogFormat,
}

/// Arguments of `larder serve`.
#[derive(Args, Clone, Debug)]
pub struct ServeArgs {
    /// The configuration file. Without one, the node has a single group named `default`.
    #[arg(long, value_name = "FILE", value_parser = path_parser())]
    pub config: Option<PathBuf>,
    /// Starts without a configuration file although the working directory has a larder.toml.
    #[arg(long, conflicts_with = "config")]
    pub no_config: bool,
    /// The origin of the group `default`: http://HOST/PATH/{key}, http://HOST/{+key} for whole paths,
    /// sqlite:FILE?select=STATEMENT,
    /// postgres://USER@HOST/DATABASE?select=STATEMENT, redis://HOST:PORT/DATABASE or directory:PATH.
    #[arg(long, value_name = "URL", value_parser = Override::origin)]
    pub origin: Option<Override>,
    /// The address to listen on for clients (node.listen).
    #[arg(long, value_name = "ADDR")]
    pub listen: Option<String>,
    /// The address to listen on for other nodes (node.peer).
    #[arg(long, value_name = "ADDR")]
    pub peer: Option<String>,
    /// The address to listen on for health checks and metrics (node.admin).
    #[arg(long, value_name = "ADDR")]
    pub admin: Option<String>,
    /// The gossip address of a node in the cluster to join (cluster.seeds, with discovery "gossip"). May be repeated.
    #[arg(long, value_name = "ADDR")]
    pub join: Vec<String>,
    /// Declares that the cluster is new or was down for at least a minute, so no earlier lock can still be held.
    /// Otherwise, a node that cannot learn the held locks from a peer grants no cluster locks for its first minute,
    /// unless membership is static and every member has a node.data_dir.
    #[arg(long)]
    pub first_start: bool,
    /// Sets any configuration key by its dotted path. May be repeated; the last value wins.
    /// Variables such as LARDER_GROUPS_USERS_TTL set keys too: they override the file, and flags override them.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub set: Vec<Override>,
    /// Logging options.
    #[command(flatten)]
    pub log: LogArgs,
}

impl ServeArgs {
    /// Loads the configuration file, and applies the `LARDER_*` variables and then the flags on top of it.
    pub(crate) fn load_settings(&self) -> Result<Settings, ValidationErrors> {
        let flags = [
            ("--listen", "node.listen", &self.listen),
            ("--peer", "node.peer", &self.peer),
            ("--admin", "node.admin", &self.admin),
        ];
        let flags = flags.into_iter().filter_map(|(flag, key, value)| Some(Override::new(flag, key, value.as_ref()?)));
        let seeds = format!("{:?}", self.join);
        let join = [("cluster.discovery", "gossip"), ("cluster.seeds", &seeds)];
        let join = join.into_iter().filter(|_| !self.join.is_empty());
        let join = join.map(|(key, value)| Override::new("--join", key, value));
        let overrides: Vec<Override> =
            self.origin.iter().cloned().chain(flags).chain(join).chain(self.set.iter().cloned()).collect();
        Settings::load_with_environment(self.config.as_deref(), &overrides)
    }
}

/// Arguments of `larder demo`.
#[derive(Args, Debug)]
pub struct DemoArgs {
    /// The number of nodes.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub nodes: u16,
    /// How long to generate load.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = positive_duration)]
    pub duration: Duration,
    /// The number of distinct keys to request.
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    pub keys: u32,
    /// Logging options.
    #[command(flatten)]
    pub log: LogArgs,
}

/// The environment variable that selects the node to connect to.
const NODE_ENV: &str = "LARDER_NODE";
/// The same for the commands that use the admin port.
const ADMIN_ENV: &str = "LARDER_ADMIN";
const NODE_DEFAULT: &str = "127.0.0.1:5273";

/// Selects the node to connect to.
#[derive(Args, Clone, Debug)]
pub struct NodeArgs {
    /// The client address of the node to connect to.
    #[arg(long = "node", value_name = "URL", env = NODE_ENV, default_value = NODE_DEFAULT)]
    pub url: NodeUrl,
}

/// Arguments that identify a key, as used by `larder get` and `larder rm`.
#[derive(Args, Debug)]
pub struct KeyArgs {
    /// The group name.
    #[arg(value_parser = group)]
    pub group: String,
    /// The key: 1 to 1024 arbitrary bytes.
    #[arg(value_parser = key_parser())]
    pub key: Key,
    /// The node to connect to.
    #[command(flatten)]
    pub node: NodeArgs,
}

/// Arguments of `larder set`.
#[derive(Args, Debug)]
pub struct SetArgs {
    /// The key to set.
    #[command(flatten)]
    pub key: KeyArgs,
    /// The value. Read from stdin if omitted or given as -.
    pub value: Option<OsString>,
}

/// Arguments of `larder invalidate`.
#[derive(Args, Debug)]
#[command(group(ArgGroup::new("what").args(["keys", "tags", "all"]).required(true).multiple(true)))]
// The generated usage line would put the keys before the group.
#[command(override_usage = "larder invalidate [OPTIONS] <GROUP> <KEY...|--tag <TAG>|--all>")]
pub struct InvalidateArgs {
    /// The group name.
    #[arg(value_parser = group)]
    pub group: String,
    /// The keys to invalidate: 1 to 1024 arbitrary bytes each.
    #[arg(value_name = "KEY", value_parser = key_parser())]
    pub keys: Vec<Key>,
    /// Invalidates all entries with this tag. May be repeated.
    #[arg(long = "tag", value_name = "TAG")]
    pub tags: Vec<String>,
    /// Invalidates the whole group.
    #[arg(long)]
    pub all: bool,
    /// The node to connect to.
    #[command(flatten)]
    pub node: NodeArgs,
}

/// Arguments of `larder owner`.
#[derive(Args, Debug)]
pub struct OwnerArgs {
    /// The key to look up.
    #[command(flatten)]
    pub key: KeyArgs,
    /// Prints the node's JSON response.
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `larder lock`.
#[derive(Args, Debug)]
pub struct LockArgs {
    /// The lock's name: 1 to 1024 arbitrary bytes.
    #[arg(value_parser = lock_name_parser())]
    pub name: LockName,
    /// How long the lock lasts if this process dies: 100ms to 60s. It is renewed three times per TTL.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = lock_ttl)]
    pub ttl: Duration,
    /// How long to wait if the lock is held: up to 60s. With 0s, fails immediately.
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = lock_wait)]
    pub wait: Duration,
    /// The node to connect to.
    #[command(flatten)]
    pub node: NodeArgs,
    /// The command to run while the lock is held, with its arguments. It receives the fencing token in LARDER_FENCE.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub command: Vec<OsString>,
}

/// Arguments of `larder status`.
#[derive(Args, Debug)]
pub struct StatusArgs {
    /// The node to connect to.
    #[command(flatten)]
    pub node: NodeArgs,
    /// Prints the node's responses as JSON: `{"cluster": …, "groups": …, "locks": …}`.
    #[arg(long)]
    pub json: bool,
}

/// The subcommands of `larder journal`.
#[derive(Subcommand, Debug)]
pub enum JournalCommand {
    /// Lists unflushed writes and dead letters.
    List(JournalArgs),
    /// Reads the whole journal and reports any corruption.
    Check(JournalArgs),
}

/// Arguments of the `larder journal` subcommands.
#[derive(Args, Debug)]
pub struct JournalArgs {
    /// The node's data directory (node.data_dir).
    #[arg(long, value_name = "DIR", value_parser = path_parser())]
    pub data_dir: PathBuf,
    /// Prints one JSON object per line.
    #[arg(long)]
    pub json: bool,
}

/// Selects the node whose admin API to connect to.
#[derive(Args, Clone, Debug)]
pub struct AdminArgs {
    /// The admin address of the node to connect to (node.admin).
    #[arg(long = "admin", value_name = "URL", env = ADMIN_ENV, default_value = "127.0.0.1:5276")]
    pub url: NodeUrl,
}

/// Arguments of `larder takeover`.
#[derive(Args, Debug)]
pub struct TakeoverArgs {
    /// The node to connect to.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// Arguments of `larder dead-letters list`.
#[derive(Args, Debug)]
pub struct DeadLettersArgs {
    /// The node to connect to.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Prints one JSON object per line.
    #[arg(long)]
    pub json: bool,
}

/// Arguments that identify one dead letter.
#[derive(Args, Debug)]
pub struct DeadLetterArgs {
    /// The ID shown by `larder dead-letters list`.
    #[arg(value_name = "ID")]
    pub id: u64,
    /// The node to connect to.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// Arguments of `larder bench`.
#[derive(Args, Debug)]
pub struct BenchArgs {
    /// The client address of the node to benchmark [env: LARDER_NODE=] [default: 127.0.0.1:5273].
    #[arg(long, value_name = "URL", conflicts_with = "peer")]
    pub node: Option<NodeUrl>,
    /// Benchmarks the gRPC peer protocol at this address (node.peer). Keys owned by other members are requested from
    /// their owners.
    #[arg(long, value_name = "ADDR")]
    pub peer: Option<String>,
    /// The group name.
    #[arg(long, value_name = "G", value_parser = group)]
    pub group: String,
    /// The number of distinct keys: PREFIX0, PREFIX1 and so on.
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub keys: u64,
    /// The prefix of every key.
    #[arg(long, value_name = "PREFIX", default_value = "key:")]
    pub prefix: String,
    /// The key distribution: zipf:0.99 (skewed, with PREFIX0 the most popular) or uniform.
    #[arg(long, value_name = "DIST", default_value = "zipf:0.99")]
    pub dist: Distribution,
    /// Writes all keys first, with values of this size (100, 4KiB). Only for a group without an origin.
    #[arg(long, value_name = "B", value_parser = value_len)]
    pub value_size: Option<usize>,
    /// The maximum number of concurrent gets.
    #[arg(long, value_name = "N", default_value = "64", value_parser = callers)]
    pub concurrency: usize,
    /// Starts this many gets per second and measures latency from each get's scheduled start (open loop). By default,
    /// each caller sends its next get when the previous one completes (closed loop).
    #[arg(long, value_name = "N", value_parser = rate)]
    pub rate: Option<f64>,
    /// How long to run.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = positive_duration)]
    pub duration: Duration,
    /// Prints one JSON object.
    #[arg(long)]
    pub json: bool,
}

impl BenchArgs {
    /// Returns the node's URL from `--node`, `LARDER_NODE` or the default, in that order.
    ///
    /// # Errors
    ///
    /// Fails if `--node` is absent and `LARDER_NODE` is not a valid address.
    pub fn node(&self) -> Result<NodeUrl, String> {
        match &self.node {
            Some(node) => Ok(node.clone()),
            // `NodeArgs` is not used because clap would report the variable as conflicting with --peer.
            None => env::var(NODE_ENV).as_deref().unwrap_or(NODE_DEFAULT).parse(),
        }
    }
}

fn group(text: &str) -> Result<String, larder_core::Error> {
    larder_core::check_group_name(text).map(|()| text.to_owned())
}

/// Parses a key from the argument's raw bytes, which need not be UTF-8.
fn key_parser() -> impl TypedValueParser<Value = Key> {
    clap::builder::OsStringValueParser::new().try_map(|text| Key::new(text.into_encoded_bytes()))
}

/// Parses a lock name from the argument's raw bytes.
fn lock_name_parser() -> impl TypedValueParser<Value = LockName> {
    clap::builder::OsStringValueParser::new().try_map(|text| LockName::new(text.into_encoded_bytes()))
}

fn lock_ttl(text: &str) -> Result<Duration, String> {
    lock_time(text, |name, ttl| LockRequest::new(name, ttl, Duration::ZERO))
}

fn lock_wait(text: &str) -> Result<Duration, String> {
    lock_time(text, |name, wait| LockRequest::new(name, LOCK_TTL_MIN, wait))
}

fn lock_time(
    text: &str,
    request: impl FnOnce(LockName, Duration) -> Result<LockRequest, larder_core::Error>,
) -> Result<Duration, String> {
    let time = duration(text)?;
    let checked = LockName::new("any").and_then(|name| request(name, time));
    checked.map(|_| time).map_err(|error| error.message().to_owned())
}

pub(crate) fn positive_duration(text: &str) -> Result<Duration, String> {
    match duration(text)? {
        Duration::ZERO => Err("expected a duration such as 500ms or 10s".to_owned()),
        duration => Ok(duration),
    }
}

fn duration(text: &str) -> Result<Duration, String> {
    config::parse_duration(text).map_err(|error| match error {
        DurationError::Ambiguous(reason) => reason.to_owned(),
        DurationError::Invalid => "expected a duration such as 500ms or 10s".to_owned(),
    })
}

/// Parses a path and expands a leading `~/`, which shells do not expand in `--config=~/larder.toml`.
pub(crate) fn path_parser() -> impl TypedValueParser<Value = PathBuf> {
    clap::builder::PathBufValueParser::new()
        .try_map(|path| config::expand_home(path.into_os_string()).map(PathBuf::from))
}

fn value_len(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(bytesize::ByteSize(len)) if len <= VALUE_LEN_MAX => usize::try_from(len).map_err(|error| error.to_string()),
        _ => Err("expected a size such as 100 or 4KiB, at most 1GiB".to_owned()),
    }
}

fn callers(text: &str) -> Result<usize, String> {
    let callers = text.parse().ok().filter(|callers| (1..=CALLERS_MAX).contains(callers));
    callers.ok_or_else(|| format!("expected a whole number from 1 to {CALLERS_MAX}"))
}

/// The maximum target rate in gets per second, beyond what any machine can send.
const RATE_MAX: f64 = 1e8;

fn rate(text: &str) -> Result<f64, String> {
    let rate = text.parse().ok().filter(|rate| *rate > 0.0 && *rate <= RATE_MAX);
    rate.ok_or_else(|| format!("expected gets per second: more than 0, at most {RATE_MAX}"))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use crate::config::OriginConfig;

    use super::*;

    #[test]
    fn set_overrides_other_flags_which_override_defaults() {
        let line = "larder serve --listen 127.0.0.1:1 --peer [::1]:2 --admin localhost:3 --origin ./users --set node.listen=127.0.0.1:4";
        let Command::Serve(args) = Cli::parse_from(line.split(' ')).command else { panic!("not serve") };
        let config = args.load().unwrap();
        let node = &config.node;
        assert_eq!([node.listen, node.peer, node.admin].map(|address| address.port()), [4, 2, 3]);
        assert!(matches!(config.groups["default"].origin, OriginConfig::Directory(_)));
    }

    #[test]
    fn clap_definitions_are_consistent() {
        command_line().debug_assert();
    }
}
