//! What a process of this program does as one side of a system, on one thread: the lines that [`turn`](super::turn)
//! tells of.

use std::{error::Error, fmt::Display, future::Future, io, process, sync::Arc};

use larder_bench::{Distribution, Load, Outcome, Pace, Plan, Report};
use tokio::io::{AsyncBufReadExt, BufReader, stdin};

use super::{
    keys::Dataset,
    turn::{ClientStats, LocalGets, READY, Trial},
};

pub(crate) type ExitResult = Result<(), Box<dyn Error>>;

/// Runs one side on the calling thread.
pub(crate) fn on_one_thread(side: impl Future<Output = ExitResult>) -> ExitResult {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(side)
}

/// Says where this server is, and on demand how many gets it has answered.
pub(crate) async fn run_server_control(address: impl Display, served: impl Fn() -> u64) -> ExitResult {
    println!("{address} {}", process::id());
    let mut lines = BufReader::new(stdin()).lines();
    while lines.next_line().await?.is_some() {
        println!("{}", served());
    }
    Ok(())
}

/// The same for a server that is a process of its own and can't speak for itself.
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

/// Whom an asker asks, and for what.
#[derive(Clone)]
pub(crate) struct Target {
    pub(crate) address: Arc<str>,
    pub(crate) dataset: Dataset,
    pub(crate) distribution: Distribution,
}

impl Target {
    /// Takes turns at asking. `get` is called with the index of a key, and says whether the right value came; `unsent` tells of
    /// all gets so far.
    pub(crate) async fn run_trials<G, F>(&self, unsent: impl Fn() -> LocalGets, get: G) -> ExitResult
    where
        G: Fn(u64) -> F + Send + Sync + 'static,
        F: Future<Output = bool> + Send,
    {
        self.run_batched_trials(1, unsent, get).await
    }

    /// Takes turns at asking for so many keys at once, of which `get` is told one. What a batch takes counts as the latency
    /// of each of its gets.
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
                // Made where it is awaited: moved into the block, each get would be copied, and kept, twice.
                async move {
                    if get(index).await { Outcome::Found } else { Outcome::Failed("the right value did not come") }
                }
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
