//! [`Plan`]: the cluster, the groups and the faults that a seed stands for.

mod fault;
mod random;
mod scenario;
mod stops;

use std::{fmt, ops::Range, time::Duration};

use fastrand::Rng;
use larder_core::placement::{Slot, SlotTable};

pub(crate) use self::{
    fault::{Fault, PlannedFault},
    scenario::Scenario,
};

pub(crate) const HOT_LEASE: Duration = Duration::from_secs(1);
// These three are shorter than their defaults, so that a short run outlasts them.
pub(crate) const HARD_TIMEOUT: Duration = Duration::from_secs(2);
pub(crate) const LEASE_TTL: Duration = Duration::from_secs(3);
pub(crate) const WRITE_DELAY: Duration = Duration::from_millis(300);

pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// How long saved values wait for a member that no static list has (N4).
pub(crate) const ABSENT_MEMBER_WAIT: Duration = Duration::from_secs(120);

/// How long a node takes to give up on a claim or a request to the registry, and to repeat it.
pub(crate) const RETRY_TIME: Duration = Duration::from_millis(1_500);

/// How long a member is silent before gossip removes it.
pub(crate) const GOSSIP_DETECTION: Duration = Duration::from_secs(3);

/// The size of a large value, which does not fit into a page of a copy.
pub(crate) const LARGE_VALUE_LEN: usize = 65 << 10;

/// The most nodes in a run, joiners included.
pub(crate) const NODES_MAX: usize = 9;

/// The most nodes in a run that starts with three or four. A run's cost grows with the square of their number.
const FEW_NODES_MAX: usize = 5;

/// One in this many runs with random faults starts with five nodes or more.
const MANY_NODES_ONE_IN: u8 = 12;

/// One run in this many has locks, whose quiet period makes it several times as long.
const LOCKS_ONE_IN: u8 = 8;

/// One run in this many also has the group [`FOLLOWED`].
const FOLLOWS_ONE_IN: u8 = 4;

/// For how long after a commit a node may serve the value that it has replaced (T8).
pub(crate) const FOLLOW_LEASE: Duration = Duration::from_secs(5);

/// In one run in this many, the nodes have no data directories.
const NO_DATA_DIRS_ONE_IN: u8 = 8;

/// Room for all values of a run. A larger store has more shards, and takes longer to set up.
const CAPACITY_BYTES: u64 = 7 << 20;

/// Enough that most pairs of an owner and a backup have one.
const RESIDENTS_PER_NODE: usize = 12;

/// 100 Mbit/s.
const LINK_BYTES_PER_SECOND: u32 = 12_500_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Mode {
    /// One fault at a time.
    Single,
    /// Overlapping faults, with `min_members` set to a majority.
    MinMembers,
    /// Overlapping faults, with strong groups, and sometimes one with copies beside them.
    Strong,
    /// Only joins and drains.
    Rollout,
}

impl Mode {
    pub(crate) const ALL: [Self; 4] = [Self::Single, Self::MinMembers, Self::Strong, Self::Rollout];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Single => "single",
            Self::MinMembers => "min-members",
            Self::Strong => "strong",
            Self::Rollout => "rollout",
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Discovery {
    Static,
    Gossip,
    Registry,
}

/// How a group's writes reach its origin.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Backing {
    None,
    Through,
    Behind,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct GroupPlan {
    pub(crate) name: &'static str,
    pub(crate) backing: Backing,
    pub(crate) is_strong: bool,
    pub(crate) has_copies: bool,
    pub(crate) is_unsharded: bool,
}

const PLAIN: GroupPlan =
    GroupPlan { name: "plain", backing: Backing::None, is_strong: false, has_copies: false, is_unsharded: false };

const COPIED: GroupPlan = GroupPlan { name: "copied", has_copies: true, ..PLAIN };

const THROUGH: GroupPlan = GroupPlan { name: "through", backing: Backing::Through, ..PLAIN };

/// It follows its query, and takes no writes.
pub(crate) const FOLLOWED: GroupPlan = GroupPlan { name: "followed", ..THROUGH };

const BEHIND: GroupPlan = GroupPlan { name: "behind", backing: Backing::Behind, ..PLAIN };

const STRONG: GroupPlan = GroupPlan { name: "strong", is_strong: true, ..PLAIN };

const GROUPS: [GroupPlan; 5] = [
    PLAIN,
    THROUGH,
    BEHIND,
    STRONG,
    GroupPlan { name: "strong-through", backing: Backing::Through, is_strong: true, ..PLAIN },
];

impl GroupPlan {
    pub(crate) fn is_followed(self) -> bool {
        self.name == FOLLOWED.name
    }

    pub(crate) fn slot_of(self, key: &str) -> Slot {
        // The name of an unsharded group is the hash tag of all its keys (P12).
        let name = if self.is_unsharded { &format!("{{{}}}", self.name) } else { self.name };
        Slot::of(name, key.as_bytes())
    }

    fn with_copies(rng: &mut Rng) -> Self {
        if rng.u8(..3) == 0 { Self::unsharded(rng) } else { COPIED }
    }

    /// The name decides which node owns the group.
    fn unsharded(rng: &mut Rng) -> Self {
        let name = pick(rng, ["db0", "db1", "db2", "db3", "db4", "db5", "db6", "db7"]);
        Self { name, is_unsharded: true, ..COPIED }
    }
}

/// The values that a group without an origin gets before the first fault, and that change at most once afterwards.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Residents {
    pub(crate) count: usize,
    pub(crate) value_len: usize,
}

#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    pub(crate) mode: Mode,
    pub(crate) scenario: Scenario,
    pub(crate) discovery: Discovery,
    /// The number of nodes at the start. Joiners get the next numbers.
    pub(crate) nodes: usize,
    pub(crate) min_members: usize,
    pub(crate) groups: Vec<GroupPlan>,
    pub(crate) has_locks: bool,
    /// Whether the nodes have the group [`FOLLOWED`] beside those.
    pub(crate) follows: bool,
    /// Whether a node that stops cleanly saves its values.
    pub(crate) has_data_dirs: bool,
    pub(crate) origin_fences: bool,
    /// Whether the groups follow a change feed. It never fails, and reports no changes.
    pub(crate) has_feed: bool,
    /// The nodes are dealt to this many zones. With several, a slot's copy is often not on its next owner.
    pub(crate) zones: usize,
    /// The capacity of a group with copies.
    pub(crate) capacity_bytes: u64,
    pub(crate) residents: Residents,
    /// The speed from each node to each other. It applies from the first fault on, so that a group fills quickly.
    pub(crate) link_bytes_per_second: Option<u32>,
    /// Whether an owner of copies goes on writing after a takeover. That race is short, so all keys are busy.
    pub(crate) replaces_running_owner: bool,
    /// The most that a healthy network adds to some messages.
    pub(crate) jitter: Duration,
    /// The most that a request takes to reach the origin, and its response to return.
    pub(crate) origin_latency: Duration,
    /// In the order of their starts.
    pub(crate) faults: Vec<PlannedFault>,
}

impl Plan {
    pub(crate) fn new(seed: u64, mode: Mode) -> Self {
        let rng = &mut Rng::with_seed(seed).fork();
        let discovery = match (mode, rng.u8(..5)) {
            (Mode::Strong, _) | (_, 0 | 1) => Discovery::Registry,
            (Mode::Rollout, _) | (_, 2 | 3) => Discovery::Gossip,
            _ => Discovery::Static,
        };
        let nodes = pick(rng, [3, 3, 4]);
        let stop_rng = &mut Rng::with_seed(seed).fork().fork().fork();
        let mut plan = Self {
            seed,
            mode,
            scenario: Scenario::Random,
            discovery,
            nodes,
            min_members: if mode == Mode::MinMembers { nodes / 2 + 1 } else { 1 },
            groups: groups(rng, mode, discovery),
            has_locks: Rng::with_seed(!seed).fork().u8(..LOCKS_ONE_IN) == 0,
            follows: Rng::with_seed(!seed).fork().fork().u8(..FOLLOWS_ONE_IN) == 0,
            has_data_dirs: stop_rng.u8(..NO_DATA_DIRS_ONE_IN) > 0,
            origin_fences: rng.bool(),
            has_feed: false,
            zones: 1,
            capacity_bytes: CAPACITY_BYTES,
            residents: Residents { count: RESIDENTS_PER_NODE * nodes, value_len: 0 },
            link_bytes_per_second: None,
            replaces_running_owner: false,
            jitter: Duration::from_millis(pick(rng, [0, 15, 40])),
            origin_latency: Duration::from_millis(pick(rng, [10, 50, 200])),
            faults: Vec::new(),
        };
        // A new cluster serves strong groups only after one lease.
        let has_strong_group = plan.groups.iter().any(|group| group.is_strong);
        let start = millis(rng, 3_000..4_000) + if has_strong_group { LEASE_TTL } else { Duration::ZERO };
        let setup_rng = &mut Rng::with_seed(seed).fork().fork();
        plan.add_copies(setup_rng);
        let has_quorum = mode == Mode::MinMembers;
        // A cluster with a quorum takes longer to form, and has to store the residents before the first fault.
        let late_start = start.max(millis(setup_rng, if has_quorum { 6_500..7_000 } else { 4_000..4_500 }));
        let may_aim = matches!(mode, Mode::Single | Mode::MinMembers) && discovery != Discovery::Static;
        let stops_all = stop_rng.u8(..if has_quorum { 3 } else { 7 }) == 0;
        match setup_rng.u8(..if has_quorum { 48 } else { 88 }) {
            _ if stops_all => plan.add_full_stop(rng, late_start, mode == Mode::Rollout || stop_rng.u8(..3) == 0),
            0..4 if may_aim => plan.add_zone_loss(rng, late_start),
            4..6 if may_aim => plan.add_full_group(rng, late_start),
            6 if may_aim => plan.add_slow_drain(rng, late_start),
            7..10 if may_aim && has_quorum => plan.add_minority_split(rng, late_start),
            10..13 if has_quorum => plan.add_stalled_backup(rng, late_start),
            13..17 if mode != Mode::Rollout => plan.add_missed_invalidation(rng, late_start),
            17..20 if may_aim && has_quorum => plan.add_firewall(rng, late_start),
            20..22 if mode != Mode::Rollout => plan.add_reset(rng, late_start),
            22..26 if mode != Mode::Rollout => plan.add_wrong_clock(rng, late_start),
            26..28 if may_aim && has_quorum => plan.add_read_only_disk(rng, late_start),
            28..32 if matches!(mode, Mode::Single | Mode::MinMembers) => plan.add_lone_fault(rng),
            _ => {
                if setup_rng.u8(..MANY_NODES_ONE_IN) == 0 {
                    // Eight nodes with copies and a second group can take a minute.
                    let nodes_max = if plan.has_copies() { 6 } else { 8 };
                    plan.resize(pick(setup_rng, [5, 5, 5, 6, nodes_max]));
                }
                plan.add_any_faults(rng, if plan.has_copies() && setup_rng.bool() { late_start } else { start });
            }
        }
        plan
    }

    pub(crate) fn faults_end(&self) -> Duration {
        self.faults.iter().map(|planned| planned.end).max().unwrap_or_default()
    }

    /// Returns how long all residents take to cross a link. A fifth is added for the round trips between the pages.
    pub(crate) fn transfer_time(&self) -> Duration {
        let bytes = (self.residents.count * self.residents.value_len) as u64;
        self.link_bytes_per_second.map_or(Duration::ZERO, |speed| Duration::from_secs(bytes) / speed * 6 / 5)
    }

    /// Returns when the last fault has ended, and the values have had time to return to the two nodes that it restarts.
    pub(crate) fn transfers_end(&self) -> Duration {
        self.faults_end() + 2 * self.transfer_time()
    }

    pub(crate) fn writes_behind(&self) -> bool {
        self.groups.iter().any(|group| group.backing == Backing::Behind)
    }

    pub(crate) fn has_copies(&self) -> bool {
        self.groups.iter().any(|group| group.has_copies)
    }

    pub(crate) fn stops_all_nodes(&self) -> bool {
        matches!(self.scenario, Scenario::CleanStop | Scenario::DisturbedStop)
    }

    /// Returns the group that gets the residents, if any does.
    pub(crate) fn group_with_residents(&self) -> Option<GroupPlan> {
        self.groups.iter().copied().find(|group| group.has_copies || self.stops_all_nodes())
    }

    /// Returns whether a run is worth trying without `rule`.
    pub(crate) fn may_need(&self, rule: &str) -> bool {
        match rule {
            "K4" => self.replaces_running_owner,
            "M2" | "T3Alone" => self.scenario == Scenario::LoneFault,
            _ if rule.starts_with("T8") || rule.starts_with("T9") => self.follows,
            _ if rule.starts_with("N4") => self.stops_all_nodes(),
            _ if rule.starts_with('K') => self.has_copies(),
            _ => !rule.starts_with('B') || self.writes_behind(),
        }
    }

    /// Returns whether the group has room, and its links have time, for large values beside the residents.
    pub(crate) fn has_large_values(&self, group: GroupPlan) -> bool {
        group.has_copies && !matches!(self.scenario, Scenario::FullGroup | Scenario::SlowDrain)
    }

    pub(crate) fn zone_of(&self, node: usize) -> usize {
        node % self.zones
    }

    /// Returns how far joins may grow the cluster. A quorum has to remain a majority.
    fn nodes_max(&self) -> usize {
        let wanted = if self.min_members > 1 { 2 * self.min_members - 1 } else { FEW_NODES_MAX.max(self.nodes + 1) };
        wanted.min(NODES_MAX)
    }

    fn resize(&mut self, nodes: usize) {
        self.nodes = nodes;
        self.residents.count = RESIDENTS_PER_NODE * nodes;
        if self.min_members > 1 {
            self.min_members = nodes / 2 + 1;
        }
    }

    /// Adds faults that suit the cluster and its groups.
    fn add_any_faults(&mut self, rng: &mut Rng, start: Duration) {
        let is_dynamic = self.discovery != Discovery::Static;
        match rng.u8(..20) {
            _ if self.mode == Mode::Rollout => self.add_faults(rng, start, true),
            _ if self.has_copies() && rng.u8(..4) == 0 => self.add_outdated_copy(rng, start),
            _ if self.has_copies() && is_dynamic && rng.u8(..5) < 2 => self.add_interrupted_move(rng, start),
            _ if self.can_split_at_registry() && rng.u8(..4) == 0 => self.add_start_in_outage(rng, start),
            0 => self.add_blackout(rng, start),
            kind => self.add_faults(rng, start, kind <= 4 && is_dynamic),
        }
    }

    /// Gives half of the plain groups two copies. Strong runs have none, so a quarter of them get such a group.
    fn add_copies(&mut self, rng: &mut Rng) {
        match self.groups.iter_mut().find(|group| group.backing == Backing::None && !group.is_strong) {
            Some(plain) if rng.bool() => *plain = GroupPlan::with_copies(rng),
            None if self.mode == Mode::Strong && rng.u8(..4) == 0 => self.groups.push(GroupPlan::with_copies(rng)),
            _ => {}
        }
        if self.has_copies() {
            self.zones = pick(rng, [1, 1, 1, 2, 3]);
            self.link_bytes_per_second = rng.bool().then_some(LINK_BYTES_PER_SECOND);
        }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { scenario, discovery, nodes, zones, min_members, origin_fences, has_feed, .. } = self;
        let groups: Vec<_> = self.groups.iter().chain(self.follows.then_some(&FOLLOWED)).map(|it| it.name).collect();
        write!(f, "{}, {discovery:?}, nodes: {nodes}, zones: {zones}, min_members: {min_members}", scenario.name())?;
        write!(f, ", groups: {groups:?}, fencing origin: {origin_fences}, feed: {has_feed}")?;
        write!(f, ", data directories: {}", self.has_data_dirs)?;
        self.link_bytes_per_second.map_or(Ok(()), |speed| write!(f, ", links: {speed} B/s"))
    }
}

/// Returns the placement on these nodes. The table numbers them in the order given.
pub(crate) fn slot_table(nodes: impl IntoIterator<Item = usize>) -> SlotTable {
    let names: Vec<_> = nodes.into_iter().map(|node| format!("n{node}")).collect();
    let members: Vec<_> = names.iter().map(|name| (name.as_str(), 1)).collect();
    SlotTable::new(&members)
}

fn groups(rng: &mut Rng, mode: Mode, discovery: Discovery) -> Vec<GroupPlan> {
    let mut groups = GROUPS.to_vec();
    groups.retain(|group| if group.is_strong { discovery == Discovery::Registry } else { mode != Mode::Strong });
    rng.shuffle(&mut groups);
    groups.truncate(rng.usize(1..=2));
    groups
}

/// Returns a time that is shorter than a lease, too short for a removal, or long enough for a takeover.
fn fault_length(rng: &mut Rng) -> Duration {
    let range = pick(rng, [20..600, 600..3_500, 3_500..9_000]);
    millis(rng, range)
}

fn pick<T, const N: usize>(rng: &mut Rng, choices: [T; N]) -> T {
    Vec::from(choices).swap_remove(rng.usize(..N))
}

fn millis(rng: &mut Rng, range: Range<u64>) -> Duration {
    Duration::from_millis(rng.u64(range))
}
