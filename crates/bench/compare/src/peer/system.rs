//! What is compared, and one of these systems at work.

use std::{error::Error, time::Duration};

use larder_bench::Distribution;
use larder_core::stats::Protocol;

use super::{
    go,
    keys::Dataset,
    larder, petroniuss,
    sides::{ExitResult, Target, on_one_thread},
    turn::{ClientStats, LocalGets, READY, Trial},
    unary,
    wire::{self, WireProtocol},
};
use crate::{
    needs,
    process::{Process, cpu_seconds},
};

/// Callers of a system that asks for many keys at once; there may be fewer.
const PIPELINES_MAX: usize = 64;

#[derive(Clone, Copy)]
enum SystemKind {
    /// With default settings.
    Larder(Protocol),
    /// Over gRPC, without copies of hot keys.
    LarderWithoutCopies,
    /// Over gRPC, so many keys at once.
    LarderMany(usize),
    Unary,
    /// golang/groupcache.
    Go,
    Petroniuss,
    Wire(WireProtocol, usize),
}

const SYSTEMS: [(&str, SystemKind); 11] = [
    ("larder grpc", SystemKind::Larder(Protocol::Grpc)),
    ("larder grpc hot_lease 0s", SystemKind::LarderWithoutCopies),
    ("larder grpc get_many 64", SystemKind::LarderMany(64)),
    ("larder http", SystemKind::Larder(Protocol::Http)),
    ("unary grpc", SystemKind::Unary),
    ("golang/groupcache", SystemKind::Go),
    ("groupcache (Petroniuss)", SystemKind::Petroniuss),
    ("redis pipeline 1", SystemKind::Wire(WireProtocol::Redis, 1)),
    ("redis pipeline 16", SystemKind::Wire(WireProtocol::Redis, 16)),
    ("redis pipeline 64", SystemKind::Wire(WireProtocol::Redis, 64)),
    ("memcached", SystemKind::Wire(WireProtocol::Memcached, 1)),
];

pub(crate) const NAMES: [&str; SYSTEMS.len()] = {
    let mut names = [""; SYSTEMS.len()];
    let mut at = 0;
    while at < names.len() {
        names[at] = SYSTEMS[at].0;
        at += 1;
    }
    names
};

impl SystemKind {
    fn from_name(name: &str) -> Result<Self, Box<dyn Error>> {
        let found = SYSTEMS.into_iter().find(|(candidate, _)| *candidate == name);
        found.map(|(_, kind)| kind).ok_or_else(|| format!("there is no system {name}").into())
    }

    /// What has to be installed for it, as [`needs`] calls it.
    fn required_program(self) -> Option<&'static str> {
        match self {
            Self::Larder(_) | Self::LarderWithoutCopies | Self::LarderMany(_) | Self::Unary | Self::Petroniuss => None,
            Self::Go => Some("go"),
            Self::Wire(WireProtocol::Redis, _) => Some("redis"),
            Self::Wire(WireProtocol::Memcached, _) => Some("memcached"),
        }
    }

    fn is_available(self) -> bool {
        self.required_program().is_none_or(needs::is_available)
    }
}

const NOT_IN_RUST: &str = "golang/groupcache is a program of its own";

/// One side of a system, which this program starts itself as.
#[derive(clap::Args)]
pub(crate) struct SideArgs {
    system: String,
    /// Serves unless it is told whom to ask.
    #[arg(long)]
    ask: Option<String>,
    #[command(flatten)]
    stock: Dataset,
    #[arg(long)]
    dist: Distribution,
}

/// The process of one side.
pub(crate) fn run_side(options: &SideArgs) -> ExitResult {
    let &SideArgs { stock, dist: distribution, .. } = options;
    let kind = SystemKind::from_name(&options.system)?;
    let Some(address) = &options.ask else { return serve(kind, stock) };
    let target = Target { address: address.as_str().into(), dataset: stock, distribution };
    match kind {
        SystemKind::Larder(protocol) => on_one_thread(larder::run_client(protocol, &target)),
        SystemKind::LarderWithoutCopies => on_one_thread(larder::run_client(Protocol::Grpc, &target)),
        SystemKind::LarderMany(keys_len) => on_one_thread(larder::run_batch_client(keys_len, &target)),
        SystemKind::Unary => on_one_thread(unary::run_client(&target)),
        SystemKind::Petroniuss => on_one_thread(petroniuss::run_client(&target)),
        SystemKind::Wire(wire, pipeline) => on_one_thread(wire::run_client(wire, pipeline, &target)),
        SystemKind::Go => Err(NOT_IN_RUST.into()),
    }
}

fn serve(kind: SystemKind, stock: Dataset) -> ExitResult {
    let lease = larder::default_lease();
    match kind {
        SystemKind::Larder(protocol) => on_one_thread(larder::serve(protocol, lease, stock)),
        SystemKind::LarderWithoutCopies => on_one_thread(larder::serve(Protocol::Grpc, Duration::ZERO, stock)),
        SystemKind::LarderMany(_) => on_one_thread(larder::serve(Protocol::Grpc, lease, stock)),
        SystemKind::Unary => on_one_thread(unary::serve(stock)),
        SystemKind::Petroniuss => on_one_thread(petroniuss::serve(stock)),
        SystemKind::Wire(wire, _) => wire::serve(wire, stock),
        SystemKind::Go => Err(NOT_IN_RUST.into()),
    }
}

/// A system at work: two processes, and what they are up to.
pub(crate) struct RunningSystem {
    name: &'static str,
    kind: SystemKind,
    // Ends before the one that it asks.
    client: Process,
    server: Process,
    /// The process that serves, which `server` may only speak for.
    server_pid: u32,
}

/// What a turn came to.
pub(crate) struct TrialResult {
    pub(crate) measured: ClientStats,
    pub(crate) client_cpu_seconds: f64,
    pub(crate) server_cpu_seconds: f64,
}

impl TrialResult {
    pub(crate) fn gets_per_second(&self) -> f64 {
        self.measured.gets as f64 / self.measured.seconds
    }
}

impl RunningSystem {
    /// `None` if there is to do without.
    pub(crate) fn start(
        name: &'static str,
        distribution: Distribution,
        stock: Dataset,
    ) -> Result<Option<Self>, Box<dyn Error>> {
        let kind = SystemKind::from_name(name)?;
        if !kind.is_available() {
            return Ok(None);
        }
        let (keys, value_len, dist) = (stock.keys.to_string(), stock.value_len.to_string(), distribution.to_string());
        let side = ["peer-side", name, "--keys", &keys, "--value-len", &value_len, "--dist", &dist];
        let start = |ask: &[&str]| match kind {
            SystemKind::Go => go::start(ask, distribution, stock),
            _ => Process::start_self(&[&side, ask].concat()),
        };
        let mut server = start(&[])?;
        let line = server.read_line()?;
        let (address, server_pid) = line.split_once(' ').ok_or("a server tells its address and its process")?;
        let mut client = start(&["--ask", address])?;
        if client.read_line()? != READY {
            return Err(format!("{name}: an asker does not say that it is ready").into());
        }
        Ok(Some(Self { name, kind, client, server, server_pid: server_pid.parse()? }))
    }

    pub(crate) fn name(&self) -> &'static str {
        self.name
    }

    /// Has the asker ask for a while, and sees to it that every get brought the right value, and that the server's count of requests
    /// and the asker's of gets without one account for all of them.
    pub(crate) fn run_trial(&mut self, mut trial: Trial) -> Result<TrialResult, Box<dyn Error>> {
        if let SystemKind::Wire(_, 2..) | SystemKind::LarderMany(_) = self.kind {
            trial.callers = trial.callers.min(PIPELINES_MAX);
        }
        let answered: u64 = self.server.request("")?.parse()?;
        let (client_pid, server_pid) = (self.client.id(), self.server_pid);
        let cpu_seconds = || Ok::<_, Box<dyn Error>>((cpu_seconds(client_pid)?, cpu_seconds(server_pid)?));
        let before = cpu_seconds()?;
        let measured = self.client.request(trial)?;
        let after = cpu_seconds()?;
        let measured: ClientStats = serde_json::from_str(&measured)?;
        let ClientStats { gets, wrong, unsent: LocalGets { copied, shared }, .. } = measured;
        let answered = self.server.request("")?.parse::<u64>()? - answered;
        if gets == 0 || wrong > 0 {
            return Err(format!("{}: of {gets} gets {wrong} did not bring the right value", self.name).into());
        }
        if answered + copied + shared != gets {
            let parts =
                format!("the server answered {answered}, copies at the asker {copied}, and {shared} shared an answer");
            return Err(format!("{}: the counts of {gets} gets don't agree: {parts}", self.name).into());
        }
        Ok(TrialResult { measured, client_cpu_seconds: after.0 - before.0, server_cpu_seconds: after.1 - before.1 })
    }
}
