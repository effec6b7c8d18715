//! A model checker that runs the production write path through every state of small scenarios.
//!
//! Two nodes, one key and a few clients run on one thread with a paused clock. Every message to a peer or the origin
//! waits on the [wire](wire) until the explorer delivers, drops or duplicates it. The explorer also schedules view
//! changes, a crash and the passage of time.
//!
//! The search is depth-first, replays each sequence of choices from the start, and prunes states that it has seen. A
//! state consists of the nodes' data for the key and the pending messages ([`WriteSimCluster::state_key`]). Times are
//! rounded to 100 ms, and versions are replaced by their rank.
//!
//! Every state must satisfy these invariants:
//!
//! - A node has at most one attached load of the key (I1).
//! - While the nodes share a view, none serves a value older than an acknowledged write (I2).
//! - A get sees every write that was acknowledged before it started (I3), unless its link broke and a stand-in served
//!   it.
//! - No hot copy outlives its lease (I4).
//! - Without faults, callers with fill tickets load the key once, and once more for each invalidation (I10).
//!
//! Writes are never duplicated, because links do not resend them.

mod cluster;
mod wire;

use std::{collections::HashSet, io::Write, time::Duration};

use self::{
    cluster::{FILL_TIME, LEASE, WriteSimCluster, WriteSimEvent},
    wire::WireIntercepts,
};
use crate::support::{Rule, without_rule};

const NODES: usize = 2;

/// A safety limit on the length of a sequence. Every event has a budget, so it should never be reached.
const STEPS_MAX: usize = 200;

/// The maximum number of sequences per scenario: about 30 seconds of work if the nodes can be reused.
const SEQUENCES_MAX: usize = 300_000;

/// A client operation and the index of the node that receives it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ClientOp {
    Get(usize),
    /// Gets the key in a batch, whose request to the owner has no flight.
    GetMany(usize),
    Put(usize, &'static str),
    /// Changes the row directly at the origin, then invalidates the key.
    Change(usize, &'static str),
    /// Changes the row directly at the origin, then invalidates the whole group.
    ChangeAll(usize, &'static str),
    /// Gets the key, and reads the row itself if it receives the fill ticket.
    GetWith(usize),
}

impl ClientOp {
    fn node_index(self) -> usize {
        match self {
            Self::Get(index) | Self::GetMany(index) | Self::GetWith(index) => index,
            Self::Put(index, _) | Self::Change(index, _) | Self::ChangeAll(index, _) => index,
        }
    }
}

/// The operations and faults whose interleavings are explored.
#[derive(Clone, Copy, Debug)]
struct WriteScenario {
    name: &'static str,
    ops: &'static [ClientOp],
    /// Whether the first operation is already running in the initial state.
    is_first_op_started: bool,
    /// Whether the owner starts with the value cached.
    is_cached: bool,
    /// Whether the other node starts with a hot copy.
    is_leased: bool,
    /// Whether the nodes start after a run of misses, so that they ask for a ticket without a get.
    expects_misses: bool,
    /// How many times the key changes owner. The nodes learn of each change independently.
    view_changes: usize,
    /// Whether the entry is handed off. Otherwise it stays at the previous owner, like one beyond the limit.
    hands_off: bool,
    /// The nodes that may crash and restart. A sequence has at most one restart.
    restarts: &'static [usize],
    /// How many messages may be dropped.
    losses: usize,
    /// How many messages may be duplicated.
    duplicates: usize,
    /// The steps by which the clock may advance, each with a maximum count.
    time_steps: &'static [(Duration, usize)],
    intercepts: WireIntercepts,
}

impl WriteScenario {
    /// Returns whether the clients load the key themselves, in a group without an origin.
    fn uses_tickets(&self) -> bool {
        self.ops.iter().any(|op| matches!(op, ClientOp::GetWith(_)))
    }

    fn uses_claims(&self) -> bool {
        self.view_changes > 0 || self.uses_tickets()
    }

    fn has_faults(&self) -> bool {
        self.view_changes + self.restarts.len() + self.losses + self.duplicates + self.time_steps.len() > 0
    }
}

const BASELINE: WriteScenario = WriteScenario {
    name: "",
    ops: &[],
    is_first_op_started: false,
    is_cached: true,
    is_leased: false,
    expects_misses: false,
    view_changes: 0,
    hands_off: true,
    restarts: &[],
    losses: 0,
    duplicates: 0,
    time_steps: &[],
    intercepts: WireIntercepts { sends: false, claims: false },
};

/// Long enough for every pending retry to fire.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// Just long enough for a lost claim to be retried. Claiming nodes produce about a hundred events per second.
const CLAIM_RETRY_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Default, Debug)]
struct WriteSearchStats {
    states: usize,
    sequences: usize,
    steps_max: usize,
}

/// Visits every state of a scenario. Returns statistics, or the trace that leads to the first violation.
fn explore(scenario: WriteScenario) -> Result<WriteSearchStats, String> {
    let mut search =
        WriteSearch { scenario, stats: WriteSearchStats::default(), seen: HashSet::new(), path: Vec::new() };
    loop {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        if runtime.expect("a runtime").block_on(search.run_sequences())? {
            search.stats.states = search.seen.len();
            return Ok(search.stats);
        }
    }
}

/// The state of the depth-first search through one scenario.
struct WriteSearch {
    scenario: WriteScenario,
    stats: WriteSearchStats,
    /// The fingerprints of all visited states.
    seen: HashSet<u64>,
    /// For each step, the index of the chosen event and the number of alternatives.
    path: Vec<(usize, usize)>,
}

impl WriteSearch {
    /// Runs sequences until the cluster has to be rebuilt. Returns whether the search is complete.
    async fn run_sequences(&mut self) -> Result<bool, String> {
        let mut world = WriteSimCluster::new(self.scenario).await;
        loop {
            self.replay_and_extend(&mut world).await?;
            self.stats.sequences += 1;
            if self.stats.sequences > SEQUENCES_MAX {
                return Err(format!("{}: there are too many sequences", self.scenario.name));
            }
            self.stats.steps_max = self.stats.steps_max.max(self.path.len());
            while let Some((choice, count)) = self.path.pop() {
                if choice + 1 < count {
                    self.path.push((choice + 1, count));
                    break;
                }
            }
            match world.reset().await {
                _ if self.path.is_empty() => return Ok(true),
                Some(reset_world) => world = reset_world,
                None => return Ok(false),
            }
        }
    }

    /// Replays the current path, then extends it with first choices until it reaches a visited or final state.
    async fn replay_and_extend(&mut self, world: &mut WriteSimCluster) -> Result<(), String> {
        let mut trace: Vec<WriteSimEvent> = Vec::new();
        for at in 0..STEPS_MAX {
            let is_new = at >= self.path.len();
            if is_new && !self.seen.insert(fingerprint(&world.state_key())) {
                return Ok(());
            }
            let mut events = world.enabled_events();
            if is_new {
                if events.is_empty() {
                    return Ok(());
                }
                self.path.push((0, events.len()));
            }
            let (choice, count) = self.path[at];
            if events.len() != count {
                return Err(format!("{}: the replay is not deterministic: {trace:#?}", self.scenario.name));
            }
            trace.push(events.swap_remove(choice));
            world.apply(&trace[at]).await;
            world
                .check_invariants()
                .map_err(|violation| format!("{}: {violation}, after {trace:#?}", self.scenario.name))?;
        }
        Err(format!("{}: the sequence does not terminate: {trace:#?}", self.scenario.name))
    }
}

/// Hashes a state. With 64 bits, a collision among a million states is very unlikely.
fn fingerprint(state: &str) -> u64 {
    use std::hash::BuildHasher;
    foldhash::fast::FixedState::with_seed(7).hash_one(state)
}

/// Prints a progress line, bypassing the test harness's output capture.
fn print_progress(line: &str) {
    // Ignore a closed stdout.
    let _ignored = writeln!(std::io::stdout(), "{line}");
}

/// Explores a scenario and prints its statistics.
fn explore_and_report(scenario: WriteScenario) -> Result<WriteSearchStats, String> {
    let start = tokio::time::Instant::now();
    let explored = explore(scenario);
    print_progress(&format!(
        "{}: {:?} in {:?}",
        scenario.name,
        explored.as_ref().map_err(|_| "wrong"),
        start.elapsed()
    ));
    explored
}

const LOAD: WriteScenario = WriteScenario {
    name: "two puts around a load",
    ops: &[ClientOp::Put(0, "a"), ClientOp::Put(1, "b"), ClientOp::Get(0), ClientOp::Get(1)],
    is_cached: false,
    ..BASELINE
};

const REMOTE_GETS: WriteScenario = WriteScenario {
    name: "a put and an invalidation around two remote gets",
    ops: &[ClientOp::Put(0, "a"), ClientOp::Change(1, "b"), ClientOp::Get(1), ClientOp::Get(1)],
    is_cached: false,
    intercepts: WireIntercepts { sends: true, claims: false },
    ..BASELINE
};

const LEASED: WriteScenario = WriteScenario {
    name: "two puts and an invalidation of a leased key",
    ops: &[ClientOp::Put(0, "a"), ClientOp::Put(1, "b"), ClientOp::Change(0, "c"), ClientOp::Get(1)],
    is_leased: true,
    ..BASELINE
};

const LOSSY_LINK: WriteScenario = WriteScenario {
    name: "a put and an invalidation of a leased key, with one message lost and one duplicated",
    ops: &[ClientOp::Put(0, "a"), ClientOp::Change(1, "b"), ClientOp::Get(1)],
    is_leased: true,
    losses: 1,
    duplicates: 1,
    time_steps: &[(RETRY_INTERVAL, 1)],
    ..BASELINE
};

const LATE_LEASE: WriteScenario = WriteScenario {
    name: "a lease that expires in transit",
    ops: &[ClientOp::Put(0, "a"), ClientOp::Get(1), ClientOp::Get(1)],
    time_steps: &[(LEASE, 1)],
    intercepts: WireIntercepts { sends: true, claims: false },
    ..BASELINE
};

const LEASED_TO_BATCH: WriteScenario = WriteScenario {
    name: "two puts of a key that is leased to a batch",
    ops: &[ClientOp::Put(0, "a"), ClientOp::Put(1, "b"), ClientOp::GetMany(1), ClientOp::GetMany(1)],
    ..BASELINE
};

const LATE_LEASE_OF_BATCH: WriteScenario = WriteScenario {
    name: "a batch's lease that expires in transit",
    ops: &[ClientOp::Put(0, "a"), ClientOp::GetMany(1), ClientOp::GetMany(1)],
    ..LATE_LEASE
};

const MOVED: WriteScenario = WriteScenario {
    name: "a view change that puts straddle",
    ops: &[ClientOp::Put(0, "a"), ClientOp::Put(1, "b")],
    view_changes: 1,
    time_steps: &[(CLAIM_RETRY_INTERVAL, 1)],
    ..BASELINE
};

const LOST_CLAIM: WriteScenario = WriteScenario {
    name: "a view change that a put straddles, with a message of the claim lost",
    ops: &[ClientOp::Put(0, "a")],
    view_changes: 1,
    losses: 1,
    time_steps: &[(CLAIM_RETRY_INTERVAL, 1)],
    intercepts: WireIntercepts { sends: false, claims: true },
    ..BASELINE
};

const MOVED_BACK: WriteScenario = WriteScenario {
    name: "a key that goes and comes back",
    ops: &[ClientOp::Put(1, "a")],
    view_changes: 2,
    time_steps: &[(CLAIM_RETRY_INTERVAL, 1)],
    ..BASELINE
};

/// Unlike a put, an invalidation leaves no entry that the handoff would bring back in place of the old one.
const INVALIDATED_AWAY: WriteScenario = WriteScenario {
    name: "a key that goes, is invalidated and comes back",
    ops: &[ClientOp::Change(1, "a")],
    hands_off: false,
    ..MOVED_BACK
};

const CRASHED: WriteScenario = WriteScenario {
    name: "an owner or a holder that crashes",
    ops: &[ClientOp::Put(1, "a"), ClientOp::Get(1)],
    is_leased: true,
    restarts: &[0, 1],
    time_steps: &[(LEASE, 1)],
    ..BASELINE
};

const FILLS: WriteScenario = WriteScenario {
    name: "an invalidation around three callers with tickets",
    ops: &[ClientOp::GetWith(0), ClientOp::GetWith(1), ClientOp::GetWith(1), ClientOp::Change(1, "a")],
    is_cached: false,
    ..BASELINE
};

const FILL_AND_MARK: WriteScenario = WriteScenario {
    name: "an invalidation of the group around two callers with tickets",
    ops: &[ClientOp::GetWith(0), ClientOp::GetWith(1), ClientOp::ChangeAll(1, "a")],
    is_cached: false,
    ..BASELINE
};

const LATE_FILL: WriteScenario = WriteScenario {
    name: "a ticket that expires while its holder loads",
    ops: &[ClientOp::GetWith(1), ClientOp::GetWith(0), ClientOp::Change(0, "a")],
    is_cached: false,
    time_steps: &[(FILL_TIME, 1)],
    ..BASELINE
};

const LOSSY_FILL: WriteScenario = WriteScenario {
    name: "a fill and an invalidation, with one message lost and one duplicated",
    ops: &[ClientOp::GetWith(1), ClientOp::Change(0, "a")],
    is_cached: false,
    losses: 1,
    duplicates: 1,
    ..BASELINE
};

const MOVED_FILL: WriteScenario = WriteScenario {
    name: "a key that goes and comes back while its ticket is held",
    ops: &[ClientOp::GetWith(0), ClientOp::Change(1, "a")],
    is_first_op_started: true,
    is_cached: false,
    view_changes: 2,
    ..BASELINE
};

/// The scenarios that need a release build. [`LOAD`] is fast enough for a debug build.
const SCENARIOS: [WriteScenario; 11] = [
    REMOTE_GETS,
    LEASED,
    LOSSY_LINK,
    LATE_LEASE,
    LEASED_TO_BATCH,
    LATE_LEASE_OF_BATCH,
    MOVED,
    LOST_CLAIM,
    MOVED_BACK,
    INVALIDATED_AWAY,
    CRASHED,
];

/// Pairs each rule with a scenario that must fail when the rule is disabled.
const REQUIRED_RULES: [(Rule, WriteScenario); 14] = [
    (Rule::G2, REMOTE_GETS),
    (Rule::G6, LOAD),
    (Rule::P2, LOAD),
    (Rule::P4, LEASED),
    (Rule::P4Transit, LEASED),
    (Rule::P4Transit, LEASED_TO_BATCH),
    (Rule::L1, LATE_LEASE),
    (Rule::L1, LATE_LEASE_OF_BATCH),
    (Rule::W3, MOVED),
    (Rule::W4, INVALIDATED_AWAY),
    (Rule::C2, MOVED_BACK),
    (Rule::C4, CRASHED),
    (Rule::F2, FILLS),
    (Rule::F2Moved, MOVED_FILL),
];

#[test]
fn two_puts_racing_with_a_load_cause_no_stale_read() {
    explore_and_report(LOAD).unwrap_or_else(|violation| panic!("{violation}"));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "run by `cargo xtask explore`, in an optimized build")]
fn no_node_serves_a_value_older_than_an_acknowledged_write() {
    for scenario in SCENARIOS {
        explore_and_report(scenario).unwrap_or_else(|violation| panic!("{violation}"));
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "run by `cargo xtask explore`, in an optimized build")]
fn no_fill_stores_a_value_older_than_an_acknowledged_write() {
    for scenario in [FILLS, FILL_AND_MARK, LATE_FILL, LOSSY_FILL, MOVED_FILL] {
        for expects_misses in [false, true] {
            let explored = explore_and_report(WriteScenario { expects_misses, ..scenario });
            explored.unwrap_or_else(|violation| panic!("expects_misses = {expects_misses}: {violation}"));
        }
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "run by `cargo xtask explore`, in an optimized build")]
fn each_rule_is_needed() {
    for (rule, scenario) in REQUIRED_RULES {
        let violation = without_rule(Some(rule), || explore_and_report(scenario)).err();
        let violation = violation.unwrap_or_else(|| panic!("nothing goes wrong without {rule:?}"));
        assert!(
            violation.contains("I1")
                || violation.contains("I2")
                || violation.contains("I4")
                || violation.contains("I3"),
            "{violation}"
        );
        print_progress(&format!("without {rule:?}: {}", violation.split(", after").next().unwrap_or_default()));
    }
}
