//! The options of `larder bench`.

use std::{env, path::PathBuf, time::Duration};

use clap::Args;
use larder::peer::security::{CertificateFiles, Security, SecuritySettings};
use larder_bench::{CALLERS_MAX, Distribution};

use crate::{
    cli::{
        options::{CredentialArgs, NODE_DEFAULT, NODE_ENV},
        parsers::{group, path_parser, positive_duration},
    },
    commands::{Failure, NodeUrl, VALUE_LEN_MAX},
};

/// The maximum target rate in gets per second, beyond what any machine can send.
const RATE_MAX: f64 = 1e8;

#[derive(Args)]
pub(crate) struct BenchArgs {
    /// The client address of the node to benchmark [env: LARDER_NODE=] [default: 127.0.0.1:5273].
    #[arg(long, value_name = "URL", conflicts_with = "peer")]
    node: Option<NodeUrl>,
    /// Benchmarks the gRPC peer protocol at this address (node.peer). Keys owned by other members are requested from
    /// their owners.
    #[arg(long, value_name = "ADDR")]
    pub(super) peer: Option<String>,
    /// The group name.
    #[arg(long, value_name = "G", value_parser = group)]
    pub(super) group: String,
    /// The number of distinct keys: PREFIX0, PREFIX1 and so on.
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) keys: u64,
    /// The prefix of every key.
    #[arg(long, value_name = "PREFIX", default_value = "key:")]
    pub(super) prefix: String,
    /// The key distribution: zipf:0.99 (skewed, with PREFIX0 the most popular) or uniform.
    #[arg(long, value_name = "DIST", default_value = "zipf:0.99")]
    pub(super) dist: Distribution,
    /// Writes all keys first, with values of this size (100, 4KiB). Only for a group without an origin.
    #[arg(long, value_name = "B", value_parser = value_len)]
    pub(super) value_size: Option<usize>,
    /// The maximum number of concurrent gets.
    #[arg(long, value_name = "N", default_value = "64", value_parser = callers)]
    pub(super) concurrency: usize,
    /// Starts this many gets per second and measures latency from each get's scheduled start (open loop). By default,
    /// each caller sends its next get when the previous one completes (closed loop).
    #[arg(long, value_name = "N", value_parser = rate)]
    pub(super) rate: Option<f64>,
    /// How long to run.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = positive_duration)]
    pub(super) duration: Duration,
    /// Prints one JSON object.
    #[arg(long)]
    pub(super) json: bool,
    /// Selects the sequence of keys, to repeat a run. Random by default.
    #[arg(long, value_name = "N")]
    pub(super) seed: Option<u64>,
    /// A node's certificate, which --peer needs if the cluster uses TLS.
    #[arg(long, value_name = "FILE", value_parser = path_parser(), requires_all = ["peer", "key", "ca"])]
    cert: Option<PathBuf>,
    /// The private key of --cert.
    #[arg(long, value_name = "FILE", value_parser = path_parser(), requires = "cert")]
    key: Option<PathBuf>,
    /// One of the cluster's security.node_names. May be repeated.
    #[arg(long = "node-name", value_name = "NAME", requires = "cert")]
    node_names: Vec<String>,
    #[command(flatten)]
    credentials: CredentialArgs,
}

impl BenchArgs {
    /// Returns the node's URL from `--node`, `LARDER_NODE` or the default, in that order.
    pub(super) fn node(&self) -> Result<NodeUrl, Failure> {
        let node = match &self.node {
            Some(node) => Ok(node.clone()),
            // `NodeArgs` is not used because clap would report the variable as conflicting with --peer.
            None => env::var(NODE_ENV).as_deref().unwrap_or(NODE_DEFAULT).parse(),
        };
        let node = node.map_err(|error| Failure::usage(format!("{NODE_ENV}: {error}")))?;
        node.with_credentials(self.credentials.read()?)
    }

    /// With `--peer`, the benchmark acts as a node that shows `--cert` and trusts `--ca`.
    pub(super) fn peer_security(&self) -> Result<Security, Failure> {
        let ca = self.credentials.read()?.ca;
        let mut settings = SecuritySettings::default();
        if let (Some(cert), Some(key)) = (&self.cert, &self.key) {
            let ca =
                ca.ok_or_else(|| Failure::usage("--cert needs the cluster's CA certificate: pass it with --ca"))?;
            settings.files = Some(CertificateFiles::new(cert, key, ca));
        }
        settings.node_names.clone_from(&self.node_names);
        Security::new(settings).map_err(|error| Failure::usage(error.to_string()))
    }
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

fn rate(text: &str) -> Result<f64, String> {
    let rate = text.parse().ok().filter(|rate| *rate > 0.0 && *rate <= RATE_MAX);
    rate.ok_or_else(|| format!("expected gets per second: more than 0, at most {RATE_MAX}"))
}
