//! Every state that small scopes of writes can reach, in the code that runs everywhere.
//!
//! Two nodes, one key, and a handful of clients that put, invalidate and get run on one thread and on a clock that stands still.
//! Whatever goes between the nodes and to the origin waits on a [wire](wire) until the explorer lets it go on, loses it or has it
//! come twice; so do views, a crash and time that passes. A sequence of such choices is run from the start, and all sequences are,
//! depth first; where two lead to the same state, one is followed. What tells states apart is all that the nodes know of the key
//! and all that waits ([`WriteSimCluster::state_key`]); times count by the tenth of a second, versions by their order.
//!
//! In each state nobody has or gets anything older than what was acknowledged before it asked while all share a view, and
//! invariants I1, I2 and I4 hold. A get whose link breaks may be answered by a stand-in and is let off. What a write that comes twice to its owner would do is not tried: links don't repeat writes.

mod cluster;
mod wire;

use std::{collections::HashSet, io::Write, time::Duration};

use cluster::{LEASE, WriteSimCluster, WriteSimEvent};
use wire::WireIntercepts;

use crate::rules::{Rule, without_rule};

const NODES: usize = 2;

/// The longest sequence. None is as long, as everything happens a limited number of times.
const STEPS_MAX: usize = 200;

/// The most sequences of a scope: some half a minute of those in which nothing starts anew.
const SEQUENCES_MAX: usize = 300_000;

/// What a client does, and at which node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ClientOp {
    Get(usize),
    Put(usize, &'static str),
    /// Changes the row behind everybody's back, and invalidates the key.
    Change(usize, &'static str),
}

impl ClientOp {
    fn node_index(self) -> usize {
        match self {
            Self::Get(index) | Self::Put(index, _) | Self::Change(index, _) => index,
        }
    }
}

/// What may happen.
#[derive(Clone, Copy, Debug)]
struct WriteScenario {
    name: &'static str,
    ops: &'static [ClientOp],
    /// The owner has the value.
    is_cached: bool,
    /// And the other node a copy.
    is_leased: bool,
    /// How often the key passes to the other node; each hears of it when it likes.
    view_changes: usize,
    /// Which nodes may crash and start again; one does, once.
    restarts: &'static [usize],
    /// How many messages get lost.
    losses: usize,
    /// How many come twice.
    duplicates: usize,
    /// Times that may pass, and how often.
    time_steps: &'static [(Duration, usize)],
    intercepts: WireIntercepts,
}

const BASELINE: WriteScenario = WriteScenario {
    name: "",
    ops: &[],
    is_cached: true,
    is_leased: false,
    view_changes: 0,
    restarts: &[],
    losses: 0,
    duplicates: 0,
    time_steps: &[],
    intercepts: WireIntercepts { sends: false, claims: false },
};

/// Long enough for whatever is tried again to be so.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// Long enough for a claim that was lost to be made again. Two nodes that claim have a hundred things to do a second.
const CLAIM_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// How far a scope was gone through.
#[derive(Clone, Copy, Default, Debug)]
struct WriteSearchStats {
    states: usize,
    sequences: usize,
    steps_max: usize,
}

/// Goes through all states of a scope; says how many there are, or how the first that is wrong comes about.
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

/// How far a scope has been gone through.
struct WriteSearch {
    scenario: WriteScenario,
    stats: WriteSearchStats,
    /// The fingerprints of all states.
    seen: HashSet<u64>,
    /// Which of how many choices is taken at each step.
    path: Vec<(usize, usize)>,
}

impl WriteSearch {
    /// Runs sequences for as long as the world is of use. Whether there are no more.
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

    /// Takes the choices of the path, and goes on with the first ones until nothing new comes.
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
                return Err(format!("{}: a sequence does not come out the same: {trace:#?}", self.scenario.name));
            }
            trace.push(events.swap_remove(choice));
            world.apply(&trace[at]).await;
            world
                .check_invariants()
                .map_err(|violation| format!("{}: {violation}, after {trace:#?}", self.scenario.name))?;
        }
        Err(format!("{}: it does not end: {trace:#?}", self.scenario.name))
    }
}

/// Two of a million with one fingerprint of 64 bits would be a marvel.
fn fingerprint(state: &str) -> u64 {
    use std::hash::BuildHasher;
    foldhash::fast::FixedState::with_seed(7).hash_one(state)
}

/// Tells whoever runs this how far it has come.
fn print_progress(line: &str) {
    // Where nobody reads, nobody is told.
    let _ignored = writeln!(std::io::stdout(), "{line}");
}

/// Explores a scope and tells of it.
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
    name: "a put and an invalidation around two questions",
    ops: &[ClientOp::Put(0, "a"), ClientOp::Change(1, "b"), ClientOp::Get(1), ClientOp::Get(1)],
    is_cached: false,
    intercepts: WireIntercepts { sends: true, claims: false },
    ..BASELINE
};

const LEASED: WriteScenario = WriteScenario {
    name: "two puts and an invalidation of what is lent",
    ops: &[ClientOp::Put(0, "a"), ClientOp::Put(1, "b"), ClientOp::Change(0, "c"), ClientOp::Get(1)],
    is_leased: true,
    ..BASELINE
};

const LOSSY_LINK: WriteScenario = WriteScenario {
    name: "a put and an invalidation of what is lent, with a message lost and one doubled",
    ops: &[ClientOp::Put(0, "a"), ClientOp::Change(1, "b"), ClientOp::Get(1)],
    is_leased: true,
    losses: 1,
    duplicates: 1,
    time_steps: &[(RETRY_INTERVAL, 1)],
    ..BASELINE
};

const LATE_LEASE: WriteScenario = WriteScenario {
    name: "a lease that runs out on its way",
    ops: &[ClientOp::Put(0, "a"), ClientOp::Get(1), ClientOp::Get(1)],
    time_steps: &[(LEASE, 1)],
    intercepts: WireIntercepts { sends: true, claims: false },
    ..BASELINE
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

const CRASHED: WriteScenario = WriteScenario {
    name: "an owner or a holder that crashes",
    ops: &[ClientOp::Put(1, "a"), ClientOp::Get(1)],
    is_leased: true,
    restarts: &[0, 1],
    time_steps: &[(LEASE, 1)],
    ..BASELINE
};

/// Those that take seconds where everything is optimized. [`LOAD`] takes no longer elsewhere.
const SCENARIOS: [WriteScenario; 8] =
    [REMOTE_GETS, LEASED, LOSSY_LINK, LATE_LEASE, MOVED, LOST_CLAIM, MOVED_BACK, CRASHED];

/// Rules without which something goes wrong in these scopes.
const REQUIRED_RULES: [(Rule, WriteScenario); 10] = [
    (Rule::G2, REMOTE_GETS),
    (Rule::G6, LOAD),
    (Rule::P2, LOAD),
    (Rule::P4, LEASED),
    (Rule::P5, LEASED),
    (Rule::L1, LATE_LEASE),
    (Rule::W3, MOVED),
    (Rule::W4, MOVED_BACK),
    (Rule::C2, MOVED_BACK),
    (Rule::C4, CRASHED),
];

#[test]
fn two_puts_racing_with_a_load_cause_no_stale_read() {
    explore_and_report(LOAD).unwrap_or_else(|violation| panic!("{violation}"));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "it takes minutes where nothing is optimized: `cargo xtask explore`")]
fn no_node_serves_a_value_older_than_an_acknowledged_write() {
    for scenario in SCENARIOS {
        explore_and_report(scenario).unwrap_or_else(|violation| panic!("{violation}"));
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "it takes minutes where nothing is optimized: `cargo xtask explore`")]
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
