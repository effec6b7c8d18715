//! Writes at random to the tables of followed queries, and compares every get after `sync` with the direct query.
//!
//! A seed decides the queries, the planner's settings, the rows and the writes of one trial. It does not decide how the
//! writers interleave, so a replay compares more often. `LARDER_FUZZ_SEED` sets the first seed, `LARDER_FUZZ_ROUNDS` the
//! number of seeds, and `LARDER_COMPARISONS` how often each trial writes and compares.

mod composer;
mod query;
mod schema;
mod shapes;
mod sharing;
mod trial;
mod writer;

use fastrand::Rng;
use larder_testkit::env::env_number;

use self::{
    query::Workload,
    schema::Identity,
    trial::{Counts, Trial},
};

/// The seeds of a long search, which has 2,000 queries.
const MANY_SEEDS: u64 = 2_000 / composer::QUERIES as u64;

const FEW_SEEDS: u64 = 2;

#[tokio::test]
#[ignore = "needs postgres, an idle machine"]
async fn few_queries_stay_right_with_keys_as_identities() {
    search(composer::compose, Identity::Key, FEW_SEEDS).await;
}

#[tokio::test]
#[ignore = "needs postgres, an idle machine, minutes"]
async fn few_queries_stay_right_with_full_identities() {
    search(composer::compose, Identity::Full, FEW_SEEDS).await;
}

#[tokio::test]
#[ignore = "needs postgres, an idle machine"]
async fn special_shapes_stay_right_with_keys_as_identities() {
    search(shapes::list, Identity::Key, 1).await;
}

#[tokio::test]
#[ignore = "needs postgres, an idle machine"]
async fn special_shapes_stay_right_with_full_identities() {
    search(shapes::list, Identity::Full, 1).await;
}

#[tokio::test]
#[ignore = "needs postgres, an idle machine, minutes"]
async fn many_queries_stay_right_with_keys_as_identities() {
    search(composer::compose, Identity::Key, MANY_SEEDS).await;
}

#[tokio::test]
#[ignore = "needs postgres, an idle machine, minutes"]
async fn many_queries_stay_right_with_full_identities() {
    search(composer::compose, Identity::Full, MANY_SEEDS).await;
}

async fn search(workload: fn(&mut Rng) -> Workload, identity: Identity, seeds: u64) {
    let first = env_number("LARDER_FUZZ_SEED").unwrap_or(0);
    let seeds = env_number("LARDER_FUZZ_ROUNDS").unwrap_or(seeds);
    let mut counts = Counts::default();
    for seed in first..first + seeds {
        // The output is shown if the test fails.
        println!("Seed {seed}. To replay it: LARDER_FUZZ_SEED={seed} LARDER_FUZZ_ROUNDS=1 LARDER_COMPARISONS=200");
        let mut rng = Rng::with_seed(seed);
        let mut workload = workload(&mut rng);
        workload.comparisons = env_number("LARDER_COMPARISONS").unwrap_or(workload.comparisons);
        Trial::start(&workload, identity, rng).await.run(&mut counts).await;
    }
    println!("{counts:?}");
    // A cache that kept nothing, or refused every query, would be right too.
    assert!(counts.hits > counts.gets / 3, "too few hits: {counts:?}");
    assert!(counts.narrowed_hits > counts.gets / 100, "too few hits after changes: {counts:?}");
    assert!(counts.refused <= counts.queries / 20, "too many refusals: {counts:?}");
}
