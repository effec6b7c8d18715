//! Measures requests that a node serves without contacting a peer.

use std::{hint::black_box, time::Duration};

use larder_core::{GroupConfig, Outcome, peer::Condition};
use tokio::task::yield_now;

use crate::{
    REQUESTS, count_instructions,
    node::{ENTRY_COST, NodeFixture, TIMEOUT, config_for, keys, sample_evenly, value},
};

const TTL: Duration = Duration::from_secs(60);

/// The number of keys per `get_many`.
const BATCH_LEN: usize = 64;

pub(crate) fn hit(keys: usize) -> usize {
    hits(GroupConfig { never_expires: true, ..config_for(keys) }, keys)
}

pub(crate) fn hit_with_ttl(keys: usize) -> usize {
    hits(GroupConfig { ttl: Some(TTL), ..config_for(keys) }, keys)
}

fn hits(config: GroupConfig, count: usize) -> usize {
    let setup = NodeFixture::standalone(config);
    let keys = keys(0, count);
    setup.fill(&keys);
    let requested = sample_evenly(&keys, REQUESTS);
    count_instructions(&mut || {
        setup.runtime.block_on(async {
            for key in &requested {
                let answer = setup.group.get(key, TIMEOUT).await.expect("a hit");
                assert!(matches!(black_box(answer).outcome, Outcome::Hit(_)));
            }
        });
    });
    requested.len()
}

/// Measures a stale hit and the background refresh that it triggers.
pub(crate) fn stale_hit(count: usize) -> usize {
    let config = GroupConfig { ttl: Some(TTL), stale_while_revalidate: 10 * TTL, ..config_for(count) };
    let setup = NodeFixture::standalone(config);
    let keys = keys(0, count);
    setup.fill(&keys);
    setup.clock.advance(2 * TTL);
    // Refreshes gather for some time, so with a running clock their batches would depend on the speed of the machine.
    setup.runtime.block_on(async { tokio::time::pause() });
    let requested = sample_evenly(&keys, REQUESTS);
    count_instructions(&mut || {
        setup.runtime.block_on(async {
            for key in &requested {
                let answer = setup.group.get(key, TIMEOUT).await.expect("a stale hit");
                assert!(matches!(answer.outcome, Outcome::Stale { .. }));
                // Let the refresh start.
                yield_now().await;
            }
            // A paused clock advances only once all refreshes are done.
            tokio::time::sleep(TTL).await;
        });
    });
    requested.len()
}

/// Measures a miss with an instant origin and a full store, so that each load evicts an entry.
pub(crate) fn miss(count: usize) -> usize {
    let config = GroupConfig { capacity_bytes: count as u64 * ENTRY_COST, compress: false, ..GroupConfig::default() };
    let setup = NodeFixture::standalone(config);
    let cached = keys(0, count * 2);
    setup.fill(&cached);
    let requested = keys(cached.len(), REQUESTS);
    count_instructions(&mut || {
        setup.runtime.block_on(async {
            for key in &requested {
                let answer = setup.group.get(key, TIMEOUT).await.expect("the origin has it");
                assert!(matches!(black_box(answer).outcome, Outcome::Miss { .. }));
            }
        });
    });
    assert!(setup.group.store_stats().main.evictions.capacity > 0);
    requested.len()
}

/// Measures overwriting a cached key in a group without an origin.
pub(crate) fn overwrite(count: usize) -> usize {
    let setup = NodeFixture::standalone(GroupConfig::default());
    let group = setup.group.node().open_group("plain", config_for(count), None).expect("the settings are valid");
    let keys = keys(0, count);
    let put = async |keys: &[&String]| {
        for key in keys {
            group.put(key, value(), None, Condition::Always, TIMEOUT).await.expect("an unconditional put succeeds");
        }
    };
    setup.runtime.block_on(put(&keys.iter().collect::<Vec<_>>()));
    let written = sample_evenly(&keys, REQUESTS);
    count_instructions(&mut || setup.runtime.block_on(put(&written)));
    written.len()
}

/// Measures the cost per key of a `get_many` in which every key hits.
pub(crate) fn get_many(count: usize) -> usize {
    let setup = NodeFixture::standalone(config_for(count));
    let keys = keys(0, count);
    setup.fill(&keys);
    let requested = sample_evenly(&keys, REQUESTS / BATCH_LEN * BATCH_LEN);
    count_instructions(&mut || {
        setup.runtime.block_on(async {
            for keys in requested.chunks(BATCH_LEN) {
                let answers = setup.group.get_many(keys, TIMEOUT).await.expect("the batch is within the limit");
                assert!(black_box(answers).iter().flatten().all(|answer| matches!(answer.outcome, Outcome::Hit(_))));
            }
        });
    });
    requested.len()
}
