//! Typed groups in a [`TestCluster`], with paused time.

mod batches;
mod calls;
mod deploys;
mod edits;
mod encodings;
mod failures;
mod refusals;
mod releases;
mod shapes;
mod spans;
mod statistics;

use std::sync::Mutex;

use larder::{Error, ErrorKind, GroupOf, TestCluster};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

async fn start<const N: usize>() -> [Node; N] {
    TestCluster::new().start_nodes().await.unwrap()
}

/// Returns a key of `group` that `node` owns.
fn key_of(node: &Node, group: &str) -> u32 {
    let owner = |key: &u32| node.core().place(group, key.to_string().as_bytes()).owner;
    (0..).find(|key| owner(key).as_ref() == Some(node.core().name())).unwrap()
}

/// Counts calls, and how many have run at once.
#[derive(Clone, Default)]
struct Calls(Arc<Mutex<CallCounts>>);

#[derive(Default)]
struct CallCounts {
    total: usize,
    running: usize,
    running_max: usize,
}

impl Calls {
    /// Makes a call that takes `time`.
    async fn make(&self, time: Duration) {
        {
            let mut counts = self.0.lock().unwrap();
            (counts.total, counts.running) = (counts.total + 1, counts.running + 1);
            counts.running_max = counts.running_max.max(counts.running);
        }
        sleep(time).await;
        self.0.lock().unwrap().running -= 1;
    }

    fn total(&self) -> usize {
        self.0.lock().unwrap().total
    }

    fn at_once(&self) -> usize {
        self.0.lock().unwrap().running_max
    }
}
