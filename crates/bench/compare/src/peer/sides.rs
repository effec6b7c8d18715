//! The single-threaded main loops of the client and server processes. They speak the line protocol described in
//! [`turn`](super::turn).

use std::{error::Error, fmt::Display, future::Future, io, process, sync::Arc};

use larder_bench::{Distribution, Load, Outcome, Pace, Plan, Report};
use tokio::io::{AsyncBufReadExt, BufReader, stdin};

use super::{
    keys::Dataset,
    turn::{ClientStats, LocalGets, READY, Trial},
};

pub(crate) type ExitResult = Result<(), Box<dyn Error>>;

/// Runs a client or server on the calling thread.
pub(crate) fn on_one_thread(side: impl Future<Output = ExitResult>) -> ExitResult {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(side)
}

/// Prints the server's address and PID, then replies to each input line with the number of gets served.
pub(crate) async fn run_server_control(address: impl Display, served: impl Fn() -> u64) -> ExitResult {
    println!("{address} {}", process::id());
    let mut lines = BufReader::new(stdin()).lines();
    while lines.next_line().await?.is_some() {
        println!("{}", served());
    }
    Ok(())
}

/// Like `run_server_control`, on behalf of an external server process.
pub(crate) fn run_external_server_control<A>(server: u32, address: &str, mut served: A) -> ExitResult
where
    A: FnMut() -> Result<u64, Box<dyn Error>>,
{
    println!("{address} {server}");
    for line in io::stdin().lines() {
        line?;
        println!("{}", served()?);
    }
    Ok(())
}

/// The server that a client calls, and the keys it requests.
#[derive(Clone)]
pub(crate) struct Target {
    pub(crate) address: Arc<str>,
    pub(crate) dataset: Dataset,
    pub(crate) distribution: Distribution,
}

impl Target {
    /// Runs one trial per input line. `get` fetches the key with the given index and returns whether the value is
    /// correct. `unsent` returns the running count of gets served locally.
    pub(crate) async fn run_trials<G, F>(&self, unsent: impl Fn() -> LocalGets, get: G) -> ExitResult
    where
        G: Fn(u64) -> F + Send + Sync + 'static,
        F: Future<Output = bool> + Send,
    {
        self.run_batched_trials(1, unsent, get).await
    }

    /// Runs trials in which `get` fetches `batch_len` keys, given the first. Each get is charged the latency of its
    /// whole batch.
    pub(crate) async fn run_batched_trials<G, F>(
        &self,
        batch_len: u64,
        unsent: impl Fn() -> LocalGets,
        get: G,
    ) -> ExitResult
    where
        G: Fn(u64) -> F + Send + Sync + 'static,
        F: Future<Output = bool> + Send,
    {
        let get = Arc::new(get);
        println!("{READY}");
        let mut lines = BufReader::new(stdin()).lines();
        while let Some(line) = lines.next_line().await? {
            let trial: Trial = line.parse()?;
            let plan = Plan {
                distribution: self.distribution,
                keys: self.dataset.keys,
                pace: Pace::Closed { callers: trial.callers },
                duration: trial.duration,
                seed: trial.seed,
            };
            let (get, before) = (get.clone(), unsent());
            let load = Load::start(&plan, move |index| {
                let get = get.clone();
                // Create the future inside the block. Moving it in would copy it and store it twice.
                async move { if get(index).await { Outcome::Found } else { Outcome::Failed("wrong or missing value") } }
            });
            let Report { gets, found, seconds, latency, .. } = load.finish().await;
            let measured = ClientStats {
                gets: gets * batch_len,
                unsent: unsent().since(before),
                wrong: (gets - found) * batch_len,
                seconds,
                p50_us: latency.p50_us,
                p99_us: latency.p99_us,
                p999_us: latency.p999_us,
            };
            println!("{}", serde_json::to_string(&measured)?);
        }
        Ok(())
    }
}
