//! Starts `groupcache.go`, which implements both the client and the server with Debian's golang/groupcache.

use std::process::Command;

use larder_bench::Distribution;
use larder_testkit::servers::go;

use super::keys::Dataset;
use crate::process::{BenchResult, Process};

pub(crate) fn start(client_args: &[&str], distribution: Distribution, dataset: Dataset) -> BenchResult<Process> {
    let (keys, value_len) = (dataset.keys.to_string(), dataset.value_len.to_string());
    let exponent = match distribution {
        Distribution::Uniform => 0.0,
        Distribution::Zipf { exponent } => exponent,
    };
    let exponent = exponent.to_string();
    let mut command = Command::new(go::build(concat!(env!("CARGO_MANIFEST_DIR"), "/src/peer/groupcache.go").as_ref()));
    Process::start(
        command
            .args(["--keys", &keys, "--value-len", &value_len, "--exponent", &exponent])
            .args(client_args)
            .env("GOMAXPROCS", "1"),
    )
}
