//! `larder serve`: runs a node until it is stopped.

use std::{io, path::PathBuf, process, sync::Arc, time::Duration};

use clap::Args;
use futures_util::FutureExt;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::watch,
    task::spawn_blocking,
};

use super::{Failure, config_file};
use crate::{
    advertised_host,
    assemble::{Addresses, Daemon, Listeners, build_daemon},
    cli::{options::LogArgs, parsers::path_parser},
    config::{Override, Settings},
    descriptors, logging, memory,
    output::LineOutput,
    reload::Reload,
    systemd::ServiceNotifier,
};

/// How long to wait at exit for blocking calls that cannot be cancelled, such as DNS lookups.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Args, Clone)]
pub(crate) struct ServeArgs {
    /// The configuration file. Without one, the node has a single group named `default`.
    #[arg(long, value_name = "FILE", value_parser = path_parser())]
    config: Option<PathBuf>,
    /// Starts without a configuration file although the working directory has a larder.toml.
    #[arg(long, conflicts_with = "config")]
    no_config: bool,
    /// The origin of the group `default`: http://HOST/PATH/{key}, http://HOST/{+key} for whole paths,
    /// sqlite:FILE?select=STATEMENT,
    /// postgres://USER@HOST/DATABASE?select=STATEMENT, redis://HOST:PORT/DATABASE or directory:PATH.
    #[arg(long, value_name = "URL", value_parser = Override::origin)]
    origin: Option<Override>,
    /// The address to listen on for clients (node.listen).
    #[arg(long, value_name = "ADDR")]
    listen: Option<String>,
    /// The address to listen on for other nodes (node.peer).
    #[arg(long, value_name = "ADDR")]
    peer: Option<String>,
    /// The address to listen on for health checks and metrics (node.admin).
    #[arg(long, value_name = "ADDR")]
    admin: Option<String>,
    /// The address to listen on for Redis clients (redis.listen).
    #[arg(long, value_name = "ADDR")]
    redis: Option<String>,
    /// The address to listen on as a caching proxy (proxy.listen).
    #[arg(long, value_name = "ADDR")]
    proxy: Option<String>,
    /// The web application behind the proxy (proxy.upstream).
    #[arg(long, value_name = "URL")]
    upstream: Option<String>,
    /// The gossip address of a node in the cluster to join (cluster.seeds, with discovery "gossip"). May be repeated.
    #[arg(long, value_name = "ADDR")]
    join: Vec<String>,
    /// How many nodes must be in contact to serve (cluster.min_members): a majority, such as 2 of 3.
    #[arg(long, value_name = "N")]
    min_members: Option<String>,
    /// Declares that the cluster is new or was down for at least a minute, so no earlier lock can still be held.
    /// Otherwise, a node that cannot learn the held locks from a peer grants no cluster locks for its first minute,
    /// unless membership is static and every member has a node.data_dir.
    #[arg(long)]
    first_start: bool,
    /// Drops the values that a single node has saved and can't use now: those of groups that it no longer has, or all of
    /// them if it can't take them into its cluster.
    #[arg(long)]
    drop_unused_values: bool,
    /// Sets any configuration key by its dotted path. May be repeated; the last value wins.
    /// Variables such as LARDER_GROUPS_USERS_TTL set keys too: they override the file, and flags override them.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    set: Vec<Override>,
    #[command(flatten)]
    log: LogArgs,
}

impl ServeArgs {
    /// Loads the configuration file, and applies the `LARDER_*` variables and then the flags on top of it.
    pub(crate) fn load_settings(&self) -> Result<Settings, Failure> {
        let flags = [
            ("--listen", "node.listen", &self.listen),
            ("--peer", "node.peer", &self.peer),
            ("--admin", "node.admin", &self.admin),
            ("--redis", "redis.listen", &self.redis),
            ("--proxy", "proxy.listen", &self.proxy),
            ("--upstream", "proxy.upstream", &self.upstream),
            ("--min-members", "cluster.min_members", &self.min_members),
        ];
        let flags = flags.into_iter().filter_map(|(flag, key, value)| Some(Override::new(flag, key, value.as_ref()?)));
        let seeds = format!("{:?}", self.join);
        let join = [("cluster.discovery", "gossip"), ("cluster.seeds", &seeds)];
        let join = join.into_iter().filter(|_| !self.join.is_empty());
        let join = join.map(|(key, value)| Override::new("--join", key, value));
        let overrides: Vec<Override> =
            self.origin.iter().cloned().chain(flags).chain(join).chain(self.set.iter().cloned()).collect();
        let path = self.config.as_deref();
        let mut settings = Settings::load(path, &overrides).map_err(|errors| Failure::invalid_config(path, &errors))?;
        settings.drops_unused_values = self.drop_unused_values;
        Ok(settings)
    }
}

/// Runs a node.
///
/// # Errors
///
/// Fails if the configuration is invalid or the node cannot start.
pub(crate) fn run(args: &ServeArgs) -> Result<(), Failure> {
    config_file::check_none_is_overlooked(args.config.as_deref(), args.no_config)?;
    let config = &args.load_settings()?;
    logging::start(&args.log.level, args.log.format)?;
    descriptors::make_room();
    advertised_host::check(config)?;
    let warnings = memory::capacity_warning(config).into_iter().chain(memory::takeover_hint(config));
    let warnings = warnings.chain(config.security_warnings()).chain(config.warnings());
    for warning in warnings.chain(config.variable_hints.iter().cloned()) {
        tracing::warn!("{warning}");
    }
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    if config.node.workers > 0 {
        runtime.worker_threads(config.node.workers);
    }
    let runtime = runtime.enable_all().build();
    let runtime = runtime.map_err(|error| Failure::failed(format!("threads can't be started: {error}")))?;
    let served = runtime.block_on(serve(config, args.clone()));
    runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
    served
}

async fn serve(config: &Settings, args: ServeArgs) -> Result<(), Failure> {
    let signal_error = |error: io::Error| Failure::failed(format!("can't install signal handlers: {error}"));
    let signals = ShutdownSignals::listen().map_err(signal_error)?;
    let hangup = signal(SignalKind::hangup()).map_err(signal_error)?;
    let (stop, stopped) = watch::channel(false);
    // Handle signals before startup, which blocks for as long as the registry is unreachable.
    tokio::spawn(signals.handle(stop));
    let wait_for_stop = |mut stopped: watch::Receiver<bool>| async move {
        // The sender is only dropped with the runtime.
        drop(stopped.wait_for(|stopped| *stopped).await);
    };
    let listeners = Listeners::open(config).await?;
    let assembled =
        build_daemon(config, listeners, args.first_start, |loader| loader, wait_for_stop(stopped.clone())).await?;
    let Some(daemon) = assembled.map(|daemon| daemon.reloading_from(move || args.load_settings())) else {
        tracing::info!("stopped before it served");
        return Ok(());
    };
    let snapshots = daemon.node().snapshots();
    for group in snapshots.unopened_groups() {
        if config.drops_unused_values {
            snapshots.forget(&group);
        } else {
            tracing::warn!(group, "keeping the saved values of a group that the node does not have");
        }
    }
    print_addresses(&daemon);
    if daemon.node().snapshots().keeps_groups() {
        // The process ends with the node, and freeing millions of entries one by one would delay its next start.
        std::mem::forget(daemon.node().core().clone());
    }
    let (notifier, (api, stopping)) = (Arc::new(ServiceNotifier::default()), daemon.readiness());
    tokio::spawn(reload_on_hangup(hangup, daemon.reload(), notifier.clone()));
    let drain_time = config.drain_time();
    let stop_time = config.node.shutdown_delay + drain_time.timeout + drain_time.copy_overtime;
    let notify = notifier.follow(daemon.node().core().clone(), api, stopping, stop_time);
    // The demo passes the same type, so that `run` and its servers are compiled once.
    let (cut_off, ()) = tokio::join!(Box::pin(daemon.run(wait_for_stop(stopped).boxed())), notify);
    if cut_off > 0 {
        tracing::warn!(cut_off, "drain_timeout passed with requests in flight; their connections were closed");
    }
    tracing::info!("stopped");
    Ok(())
}

/// Prints the listening addresses to stdout, one per line, so that scripts can discover ports chosen by the system.
fn print_addresses(daemon: &Daemon) {
    let name: &str = daemon.node().core().name();
    let Addresses { clients, peers, gossip, admin } = daemon.addresses();
    let (scheme, redis_scheme) = if daemon.has_tls() { ("https", "rediss") } else { ("http", "redis") };
    let mut text = format!("larder: node {name} is serving\n  clients  {scheme}://{clients}\n");
    if let Some(redis) = daemon.redis_address() {
        text += &format!("  redis    {redis_scheme}://{redis}\n");
    }
    if let Some(cluster) = daemon.redis_cluster_address() {
        text += &format!("  cluster  {redis_scheme}://{cluster}\n");
    }
    if let Some(proxy) = daemon.proxy_url() {
        text += &format!("  proxy    {proxy}\n");
    }
    if let Some(peers) = peers {
        text += &format!("  peers    {peers}\n");
    }
    if let Some(gossip) = gossip {
        text += &format!("  gossip   {gossip}\n");
    }
    text += &format!("  admin    {scheme}://{admin}\n");
    // Do not block if stdout is not being read.
    LineOutput::stdout().write_lines(text.as_bytes());
    tracing::info!(node = name, %clients, %admin, "serving");
}

/// Reloads the configuration on each SIGHUP.
async fn reload_on_hangup(mut hangup: Signal, reload: Reload, notifier: Arc<ServiceNotifier>) {
    while hangup.recv().await.is_some() {
        let (reload, notifier) = (reload.clone(), notifier.clone());
        // A reload logs its own outcome.
        if let Err(error) = spawn_blocking(move || notifier.reloading(|| reload.reload())).await {
            tracing::error!(%error, "the configuration can't be reloaded");
        }
    }
}

/// Listens for SIGTERM and SIGINT.
struct ShutdownSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl ShutdownSignals {
    fn listen() -> io::Result<Self> {
        Ok(Self { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    /// Starts a graceful shutdown on the first signal and exits immediately on the second.
    async fn handle(mut self, stop: watch::Sender<bool>) {
        self.next().await;
        tracing::info!("stopping; send a second signal to exit immediately");
        stop.send_replace(true);
        self.next().await;
        process::exit(1);
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}
