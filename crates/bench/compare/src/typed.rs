//! `typed`: measures an in-process hit that returns a struct of about 1 KiB, beside moka's `get`.
//!
//! moka stores the struct and clones it. Larder stores its bytes, and decodes them unless it keeps decoded values.
//! Both hash with foldhash.

use std::{hint::black_box, sync::Arc};

use foldhash::fast::RandomState;
use larder::{
    GroupOf, Node,
    encoding::{Encoding, Json, Postcard},
};
use larder_bench::Scaled;
use serde::{Deserialize, Serialize};
use tokio::runtime::Runtime;

use crate::{clock::Stopwatch, process::BenchResult, speed::median, trace::Zipf};

const KEYS: Scaled<usize> = Scaled::new(10_000, 100);
const GETS_PER_TURN: Scaled<usize> = Scaled::new(500_000, 100);
const ROUNDS: Scaled<usize> = Scaled::new(9, 1);

/// About 1 KiB as JSON, in eleven allocations.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct Profile {
    id: u64,
    name: String,
    email: String,
    biography: String,
    roles: Vec<String>,
    scores: Vec<u32>,
}

#[derive(Serialize)]
pub(crate) struct TypedRow {
    pub(crate) name: &'static str,
    /// The median time per get, in nanoseconds.
    pub(crate) value: f64,
    /// The median of the rounds' ratios to moka with the same value type.
    pub(crate) to_moka: f64,
}

/// Runs the gets of one turn, and returns how many found their value.
type TypedTurn<'a> = Box<dyn Fn(&[u64]) -> usize + 'a>;

pub(crate) fn run() -> BenchResult<Vec<TypedRow>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    let node = runtime.block_on(Node::builder().start())?;
    let (runtime, node, kept) = (&runtime, &node, 2 * KEYS.get());
    // Each system names the row of moka that it is compared with.
    let systems: [(&str, usize, TypedTurn<'_>); 6] = [
        ("moka", 0, moka_turn::<Profile>()),
        ("larder, JSON", 0, larder_turn::<Profile>(runtime, node, "json", Json, 0)?),
        ("larder, postcard", 0, larder_turn::<Profile>(runtime, node, "postcard", Postcard, 0)?),
        ("larder, kept", 0, larder_turn::<Profile>(runtime, node, "kept", Json, kept)?),
        ("moka, Arc", 4, moka_turn::<Arc<Profile>>()),
        ("larder, kept Arc", 4, larder_turn::<Arc<Profile>>(runtime, node, "shared", Json, kept)?),
    ];
    let (zipf, mut random) = (Zipf::new(KEYS.get(), 0.99), fastrand::Rng::with_seed(1));
    let ids: Vec<u64> = (0..GETS_PER_TURN.get()).map(|_| zipf.draw(&mut random) as u64).collect();
    let mut times = vec![Vec::new(); systems.len()];
    for _ in 0..ROUNDS.get() {
        for ((name, _, turn), times) in systems.iter().zip(&mut times) {
            let watch = Stopwatch::start();
            let found = turn(&ids);
            times.push(watch.elapsed().as_secs_f64() * 1e9 / ids.len() as f64);
            if found != ids.len() {
                return Err(format!("{name}: only {found} of {} gets were hits", ids.len()).into());
            }
        }
    }
    let row = |((name, moka, _), own): (&(&'static str, usize, _), &Vec<f64>)| {
        let ratios = own.iter().zip(&times[*moka]).map(|(own, moka)| own / moka).collect();
        TypedRow { name, value: median(own.clone()), to_moka: median(ratios) }
    };
    Ok(systems.iter().zip(&times).map(row).collect())
}

fn profiles<V: From<Profile>>() -> impl Iterator<Item = (u64, V)> {
    (0..KEYS.get() as u64).map(|id| {
        let profile = Profile {
            id,
            name: format!("User Number {id}"),
            email: format!("user{id}@example.com"),
            biography: "Writes about caches. ".repeat(34),
            roles: (0..6).map(|role| format!("role-of-team-{role}")).collect(),
            scores: (0..20).map(|score| score * 1_000 + 7).collect(),
        };
        (id, profile.into())
    })
}

fn moka_turn<V: From<Profile> + Clone + Send + Sync + 'static>() -> TypedTurn<'static> {
    let cache = moka::sync::CacheBuilder::new(2 * KEYS.get() as u64).build_with_hasher(RandomState::default());
    profiles::<V>().for_each(|(id, profile)| cache.insert(id, profile));
    cache.run_pending_tasks();
    Box::new(move |ids| ids.iter().filter(|id| black_box(cache.get(*id)).is_some()).count())
}

fn larder_turn<'a, V: From<Profile> + Clone + Send + 'static>(
    runtime: &'a Runtime,
    node: &Node,
    name: &str,
    encoding: impl Encoding<V>,
    kept: usize,
) -> BenchResult<TypedTurn<'a>> {
    let group: GroupOf<u64, V> = node.typed_group(name).encoding(encoding).keep_decoded(kept).open()?;
    profiles::<V>().try_for_each(|(id, profile)| runtime.block_on(group.put(id, &profile)))?;
    Ok(Box::new(move |ids| {
        runtime.block_on(async {
            let mut found = 0;
            for id in ids {
                found += usize::from(matches!(black_box(group.get(id).await), Ok(Some(_))));
            }
            found
        })
    }))
}
