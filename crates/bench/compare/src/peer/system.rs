//! The systems under comparison, and the processes that run each.

use std::{error::Error, time::Duration};

use ::larder::peer::security::Security;
use larder_bench::Distribution;
use larder_core::stats::Protocol;
use larder_testkit::needs;

use super::{
    go,
    keys::Dataset,
    larder, petroniuss,
    sides::{ExitResult, Target, on_one_thread},
    tls,
    turn::{ClientStats, LocalGets, READY, Trial},
    unary,
    wire::{self, WireProtocol},
};
use crate::process::{Process, cpu_seconds};

/// The maximum number of callers for a system that batches or pipelines its gets.
const PIPELINES_MAX: usize = 64;

#[derive(Clone, Copy)]
enum SystemKind {
    /// With default settings.
    Larder(Protocol),
    /// Over gRPC, without copies of hot keys.
    LarderWithoutCopies,
    /// Over gRPC with mutual TLS, and otherwise with default settings.
    LarderTls,
    /// Over gRPC, with this many keys per request.
    LarderMany(usize),
    Unary,
    /// golang/groupcache.
    Go,
    Petroniuss,
    Wire(WireProtocol, usize),
}

const SYSTEMS: [(&str, SystemKind); 12] = [
    ("larder grpc", SystemKind::Larder(Protocol::Grpc)),
    ("larder grpc hot_lease 0s", SystemKind::LarderWithoutCopies),
    ("larder grpc tls", SystemKind::LarderTls),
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

    /// Returns the external program that the system requires, by its name in [`needs`].
    fn required_program(self) -> Option<&'static str> {
        match self {
            Self::Larder(_) | Self::LarderWithoutCopies | Self::LarderTls | Self::LarderMany(_) => None,
            Self::Unary | Self::Petroniuss => None,
            Self::Go => Some("go"),
            Self::Wire(WireProtocol::Redis, _) => Some("redis"),
            Self::Wire(WireProtocol::Memcached, _) => Some("memcached"),
        }
    }

    fn is_available(self) -> bool {
        self.required_program().is_none_or(needs::is_available)
    }
}

const NOT_IN_RUST: &str = "golang/groupcache is a separate program";

/// The arguments for running this program as a system's client or server.
#[derive(clap::Args)]
pub(crate) struct SideArgs {
    system: String,
    /// Run as a client of this address. Without it, run as the server.
    #[arg(long)]
    ask: Option<String>,
    #[command(flatten)]
    stock: Dataset,
    #[arg(long)]
    dist: Distribution,
}

/// The entry point of a client or server process.
pub(crate) fn run_side(options: &SideArgs) -> ExitResult {
    let &SideArgs { stock, dist: distribution, .. } = options;
    let kind = SystemKind::from_name(&options.system)?;
    let Some(address) = &options.ask else { return serve(kind, stock) };
    let target = Target { address: address.as_str().into(), dataset: stock, distribution };
    match kind {
        SystemKind::Larder(protocol) => on_one_thread(larder::run_client(protocol, Security::default(), &target)),
        SystemKind::LarderTls => on_one_thread(larder::run_client(Protocol::Grpc, tls::take(address)?, &target)),
        SystemKind::LarderWithoutCopies => {
            on_one_thread(larder::run_client(Protocol::Grpc, Security::default(), &target))
        }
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
        SystemKind::Larder(protocol) => on_one_thread(larder::serve(protocol, false, lease, stock)),
        SystemKind::LarderTls => on_one_thread(larder::serve(Protocol::Grpc, true, lease, stock)),
        SystemKind::LarderWithoutCopies => on_one_thread(larder::serve(Protocol::Grpc, false, Duration::ZERO, stock)),
        SystemKind::LarderMany(_) => on_one_thread(larder::serve(Protocol::Grpc, false, lease, stock)),
        SystemKind::Unary => on_one_thread(unary::serve(stock)),
        SystemKind::Petroniuss => on_one_thread(petroniuss::serve(stock)),
        SystemKind::Wire(wire, _) => wire::serve(wire, stock),
        SystemKind::Go => Err(NOT_IN_RUST.into()),
    }
}

/// A running system: a client process and a server process.
pub(crate) struct RunningSystem {
    name: &'static str,
    kind: SystemKind,
    // Declared first, so that the client is dropped before the server.
    client: Process,
    server: Process,
    /// The PID of the actual server, for which `server` may be only a wrapper.
    server_pid: u32,
}

/// The measurements and CPU time of one trial.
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
    /// Starts the named system. Returns `None` if its external program is skipped.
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
        let (address, server_pid) = line.split_once(' ').ok_or("expected the server's address and PID")?;
        let mut client = start(&["--ask", address])?;
        if client.read_line()? != READY {
            return Err(format!("{name}: the client did not report that it is ready").into());
        }
        Ok(Some(Self { name, kind, client, server, server_pid: server_pid.parse()? }))
    }

    pub(crate) fn name(&self) -> &'static str {
        self.name
    }

    /// Runs one trial. Verifies that every get returned the correct value, and that server requests and locally served
    /// gets add up to the total.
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
            return Err(format!("{}: {wrong} of {gets} gets did not return the right value", self.name).into());
        }
        if answered + copied + shared != gets {
            let parts = format!(
                "the server answered {answered}, the client's hot copies {copied}, and {shared} shared an answer"
            );
            return Err(format!("{}: the counts of {gets} gets don't agree: {parts}", self.name).into());
        }
        Ok(TrialResult { measured, client_cpu_seconds: after.0 - before.0, server_cpu_seconds: after.1 - before.1 })
    }
}
