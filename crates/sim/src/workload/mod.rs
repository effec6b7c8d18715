//! The clients of a run. They use a few keys in short episodes, which gather around the starts and ends of faults.
//!
//! Races need many requests in a few milliseconds, and stale entries need keys that nobody overwrites. So each key has
//! its own pace, and is idle between its episodes.

mod client;
mod followed;
mod quiet;
mod requests;

use std::{ops::Range, sync::Arc, time::Duration};

use fastrand::Rng;
use futures_util::{
    StreamExt,
    future::join_all,
    stream::{FuturesOrdered, FuturesUnordered},
};
use larder_core::{lock::LOCK_TTL_MAX, placement::Slot};
use tokio::{join, time::sleep};

pub(crate) use self::quiet::IDLE_ROW_PREFIX;
use self::{client::KeyClient, requests::Request};
use crate::{
    check::{Operation, Outcome},
    plan::{Backing, Fault, GroupPlan, HOT_LEASE},
    world::World,
};

/// How soon after the last fault every node must serve every key, and the origin have every write. The longest waits
/// are a flush's backoff and an unanswered claim, of 30 s and 35 s. Locks may take a quiet period more.
pub(crate) const RECOVERY_TIME_MAX: Duration = Duration::from_secs(40);

/// How soon after the last fault an invalidation of unknown outcome must have taken effect. It covers a reconnection,
/// a readmission and the pause between two repeats.
pub(crate) const INVALIDATION_TIME_MAX: Duration = Duration::from_secs(15);

/// The pause between attempts while the cluster recovers.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// The writes of a key take turns at the origin, so more of them at once would rarely all meet their short timeouts.
const CONCURRENT_PROBES_MAX: usize = 5;

/// The keys of all groups together.
const KEYS_LEN: usize = 12;

const LOCKS_LEN: usize = 4;

/// The longest TTL that a client asks for.
pub(crate) const LOCK_TTL_IN_USE: Duration = Duration::from_secs(9);

/// The longest pause between the episodes of a busy, an ordinary and a quiet key, in milliseconds.
const PAUSES_MS_MAX: [u64; 3] = [800, 2_500, 8_000];

/// The gets per node in a race. Enough to make a key hot half-way through.
const RACE_GETS: usize = 8;

/// The ttls of keys that expire, in milliseconds. Some end during a handoff, and some long after it.
const TTLS_MS: Range<u64> = 300..4_000;

/// How far from a value's expiry the clients look for it, in milliseconds.
const EXPIRY_DISTANCE_MS_MAX: u64 = 150;

/// The reserved group whose name places a lock in its slot.
const LOCK_GROUP: &str = "!locks";

/// What the clients saw of each key.
pub(crate) type History = Vec<KeyHistory>;

#[derive(Debug)]
pub(crate) struct KeyHistory {
    pub(crate) group: GroupPlan,
    pub(crate) key: String,
    pub(crate) usage: Usage,
    /// The ttl of every put.
    pub(crate) ttl: Option<Duration>,
    /// Sorted by start time.
    pub(crate) operations: Vec<Operation>,
    /// The indices of the operations that failed although their clients had allowed enough time.
    pub(crate) refusals: Vec<usize>,
    /// The indices of the operations that invalidated a tag or the whole group.
    pub(crate) marks: Vec<(usize, MarkScope)>,
    /// The indices of the invalidations that returned `indeterminate`, or never returned. Their nodes repeat them.
    pub(crate) open_invalidations: Vec<usize>,
    /// Whether all nodes served the key within [`RECOVERY_TIME_MAX`].
    pub(crate) has_recovered: bool,
}

impl KeyHistory {
    pub(crate) fn slot(&self) -> Slot {
        if self.usage == Usage::Lock {
            Slot::of(LOCK_GROUP, self.key.as_bytes())
        } else {
            self.group.slot_of(&self.key)
        }
    }
}

/// What an invalidation mark covers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum MarkScope {
    /// The key's own tag.
    Tag,
    Group,
}

/// What the clients use a key for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Usage {
    /// Puts, deletes and conditional puts.
    Register,
    /// A row that changes outside Larder and is then invalidated. Without an origin, the clients fill the key.
    Row,
    /// A row that never changes, so that one load is enough.
    Constant,
    /// A value that is put before the first fault. If all nodes stop, it may be replaced or invalidated once.
    Resident,
    Counter(CounterKind),
    Lock,
}

/// How a counter is stored ([`editors`](crate::editors)).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CounterKind {
    Number,
    Script,
    LargeScript,
    Collection,
}

pub(crate) async fn run(world: &Arc<World>) -> History {
    let (mut rng, groups) = (world.rng(), &world.plan.groups);
    let locks_len = if world.plan.has_locks { LOCKS_LEN } else { 0 };
    let clients = (0..KEYS_LEN + locks_len).map(|index| {
        let group = groups[index % groups.len()];
        let usage = match rng.u8(..8) {
            _ if index >= KEYS_LEN => Usage::Lock,
            0 | 1 => Usage::Row,
            2 if group.backing == Backing::None => Usage::Counter(CounterKind::Number),
            3 if world.plan.has_large_values(group) && rng.bool() => Usage::Counter(CounterKind::Collection),
            3 if group.has_copies => Usage::Counter(CounterKind::Script),
            4 if world.plan.has_large_values(group) && group.is_unsharded => Usage::Counter(CounterKind::LargeScript),
            2 => Usage::Constant,
            _ => Usage::Register,
        };
        let ttl = (usage == Usage::Register && rng.u8(..3) == 0).then(|| Duration::from_millis(rng.u64(TTLS_MS)));
        let key = format!("k{index}-{}", rng.u16(..));
        // In a sharded group, the keys of a script need a hash tag.
        let needs_tag = usage == Usage::Counter(CounterKind::Script) && !group.is_unsharded;
        KeyClient::new(world, group, if needs_tag { format!("{{{key}}}") } else { key }, usage, ttl)
    });
    let clients: Vec<_> = clients.collect();
    for client in &clients {
        let others = clients.iter().filter(|it| it.group.name == client.group.name && it.key != client.key);
        client.neighbours.get_or_init(|| others.filter(|it| it.has_plain_gets()).map(Arc::downgrade).collect());
    }
    let keys: FuturesOrdered<_> = clients.iter().map(|client| use_key(client, rng.fork())).collect();
    let (recoveries, rows, idle_rows, residents, followed) = join!(
        keys.collect::<Vec<_>>(),
        quiet::use_rows(world),
        quiet::use_idle_rows(world),
        quiet::use_residents(world),
        followed::use_rows(world)
    );
    let deadline = world.now() + RECOVERY_TIME_MAX;
    while world.unflushed() > 0 && world.now() < deadline {
        sleep(PROBE_INTERVAL).await;
    }
    let busy = clients.iter().zip(recoveries).map(|(client, has_recovered)| client.history(has_recovered));
    residents.into_iter().chain(idle_rows).chain(rows).chain(busy).chain(followed).collect()
}

/// Returns whether the key [`recovers`] in the end.
async fn use_key(client: &Arc<KeyClient>, mut rng: Rng) -> bool {
    let plan = &client.world.plan;
    let (end, pause_ms_max) = (plan.faults_end() + 2 * HOT_LEASE, PAUSES_MS_MAX[rng.usize(..PAUSES_MS_MAX.len())]);
    let pause_ms_max = if plan.replaces_running_owner { PAUSES_MS_MAX[0] } else { pause_ms_max };
    let (mut starts, mut next) = (Vec::new(), HOT_LEASE);
    while next < end {
        starts.push(next);
        next += up_to_ms(&mut rng, pause_ms_max);
    }
    for edge in plan.faults.iter().flat_map(|fault| [fault.start, fault.end]) {
        let start = (edge + up_to_ms(&mut rng, 300)).saturating_sub(up_to_ms(&mut rng, 400));
        starts.extend(rng.bool().then_some(start));
    }
    let episodes: FuturesUnordered<_> = starts.into_iter().map(|start| episode(client, start, rng.fork())).collect();
    // These writes are still at the origin when their owner starts to drain.
    let drains = plan.faults.iter().filter(|it| matches!(it.fault, Fault::Drain { .. }));
    let writes = drains
        .filter(|_| client.group.backing == Backing::Through)
        .map(|drain| after(drain.start - plan.origin_latency.mul_f64(rng.f64()), write_and_read(client)));
    join!(sleep(end), episodes.count(), join_all(writes));
    await_invalidations(client).await;
    recovers(client, rng.bool()).await
}

async fn episode(client: &Arc<KeyClient>, start: Duration, mut rng: Rng) {
    sleep(start).await;
    match (client.usage, rng.u8(..8)) {
        (Usage::Counter(_) | Usage::Lock, _) => {
            join!(client.send_to_any(Request::Write), client.send_to_any(Request::Write));
        }
        (_, 0..2) => race(client, rng).await,
        (_, 2..4) => read_everywhere(client).await,
        _ => match client.ttl {
            Some(ttl) => write_and_await_expiry(client, ttl, rng).await,
            None => write_and_read(client).await,
        },
    }
}

/// Reads just before the value expires, and just after.
async fn write_and_await_expiry(client: &Arc<KeyClient>, ttl: Duration, mut rng: Rng) {
    let [early, late] = [(); 2].map(|()| up_to_ms(&mut rng, EXPIRY_DISTANCE_MS_MAX));
    let reads = [ttl - early, ttl + late].map(|delay| after(delay, read_everywhere(client)));
    join!(write_and_read(client), join_all(reads));
}

/// Writes while all nodes read, so that the writes meet loads, shared requests and hot copies.
async fn race(client: &Arc<KeyClient>, mut rng: Rng) {
    let span_ms = rng.u64(50..400);
    let gets = client.world.running().repeat(RACE_GETS).into_iter();
    let gets = join_all(gets.map(|node| after(up_to_ms(&mut rng, span_ms), client.send(node, Request::Read))));
    let writes = join_all((0..rng.u8(..3)).map(|_| after(up_to_ms(&mut rng, span_ms), write_and_read(client))));
    let misses = (0..rng.u8(..2)).map(|_| after(up_to_ms(&mut rng, span_ms), client.send_to_any(Request::Invalidate)));
    join!(gets, writes, join_all(misses));
}

async fn write_and_read(client: &Arc<KeyClient>) {
    client.send_to_any(Request::Write).await;
    read_everywhere(client).await;
}

async fn read_everywhere(client: &Arc<KeyClient>) {
    join_all(client.world.running().into_iter().map(|node| client.send(node, Request::Read))).await;
}

/// Reads a row until no node has a value from before an invalidation of unknown outcome, or once after that is due.
async fn await_invalidations(client: &Arc<KeyClient>) {
    let world = &client.world;
    let due_at = world.now().max(world.plan.transfers_end()) + INVALIDATION_TIME_MAX;
    while let Some(owed) = client.owed_row() {
        let is_due = world.now() > due_at;
        let reads = join_all(world.running().into_iter().map(|node| client.send(node, Request::Read))).await;
        let may_be_old =
            |read: &Outcome| *read == Outcome::Failed || matches!(read, Outcome::Found(id, _) if *id < owed);
        if is_due || !reads.iter().any(may_be_old) {
            return;
        }
        sleep(PROBE_INTERVAL).await;
    }
}

/// Returns whether every node serves the key in time. Not every key is written, since that would hide a lost flush.
async fn recovers(client: &Arc<KeyClient>, writes: bool) -> bool {
    let (requests, quiet_period): (&[Request], _) = match client.usage {
        Usage::Lock => (&[Request::Write], LOCK_TTL_MAX),
        _ if writes => (&[Request::Read, Request::Write, Request::Read], Duration::ZERO),
        _ => (&[Request::Read], Duration::ZERO),
    };
    let world = &client.world;
    for &request in requests {
        let is_served = async |node| !matches!(client.send(node, request).await, Outcome::Failed | Outcome::Unknown(_));
        let mut served = 0;
        loop {
            let running = world.running();
            let next = running.iter().copied().skip(served).take(CONCURRENT_PROBES_MAX);
            if running.is_empty() || join_all(next.map(is_served)).await.contains(&false) {
                if world.now() > world.calm_since() + RECOVERY_TIME_MAX + quiet_period {
                    return false;
                }
                sleep(PROBE_INTERVAL).await;
                continue;
            }
            served += CONCURRENT_PROBES_MAX;
            if served >= running.len() {
                break;
            }
        }
    }
    true
}

async fn after(delay: Duration, work: impl Future) {
    sleep(delay).await;
    work.await;
}

fn up_to_ms(rng: &mut Rng, ms_max: u64) -> Duration {
    Duration::from_millis(rng.u64(..=ms_max))
}
