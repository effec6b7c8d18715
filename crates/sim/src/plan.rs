//! [`Plan`]: the cluster, the groups and the faults that a seed stands for.

use std::{ops::Range, time::Duration};

use fastrand::Rng;

pub(crate) const HOT_LEASE: Duration = Duration::from_secs(1);
// These three are shorter than their defaults, so that a short run outlasts them.
pub(crate) const HARD_TIMEOUT: Duration = Duration::from_secs(2);
pub(crate) const LEASE_TTL: Duration = Duration::from_secs(3);
pub(crate) const WRITE_DELAY: Duration = Duration::from_millis(300);

/// How long a member is silent before gossip removes it.
pub(crate) const GOSSIP_DETECTION: Duration = Duration::from_secs(3);

/// The size of a large value, which does not fit into a page of a copy.
pub(crate) const LARGE_VALUE_LEN: usize = 65 << 10;

/// The most nodes in a run, joiners included.
pub(crate) const NODES_MAX: usize = 5;

/// How many faults a plan draws at most. Some do not apply to its cluster.
const DRAWS_MAX: usize = 500;

/// The time between faults that do not overlap. It covers a removal, a readmission and the claims that follow.
const CALM: Duration = Duration::from_secs(7);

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
}

const COPIED: GroupPlan = GroupPlan { name: "copied", backing: Backing::None, is_strong: false, has_copies: true };

const BEHIND: GroupPlan = GroupPlan { name: "behind", backing: Backing::Behind, is_strong: false, has_copies: false };

const GROUPS: [GroupPlan; 5] = [
    GroupPlan { name: "plain", backing: Backing::None, is_strong: false, has_copies: false },
    GroupPlan { name: "through", backing: Backing::Through, is_strong: false, has_copies: false },
    BEHIND,
    GroupPlan { name: "strong", backing: Backing::None, is_strong: true, has_copies: false },
    GroupPlan { name: "strong-through", backing: Backing::Through, is_strong: true, has_copies: false },
];

/// A fault or a change of members. Nodes are given by their numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fault {
    /// Each message takes up to `max` longer.
    Delay { from: usize, to: usize, max: Duration },
    /// The node's datagrams are lost at random, and its connections break with messages in them.
    Loss { node: usize },
    /// Nothing passes in one direction. A connection delivers its backlog afterwards, however old.
    Cut { from: usize, to: usize },
    /// The nodes in this bit set are cut off from the others and from the registry.
    Split { minority: u8 },
    /// The node dies, and restarts when the fault ends. If it `moves`, its host is silent and it gets a new address.
    Crash { node: usize, keeps_disk: bool, moves: bool },
    /// No task or timer of the node runs.
    Pause { node: usize },
    /// The node's wall clock jumps, and jumps back when the fault ends.
    Skew { node: usize, ms: i64 },
    /// The registry's responses, or gossip, reach the node late.
    RegistryLag { node: usize, by: Duration },
    /// The node reaches its peers, but not the registry.
    RegistryCut { node: usize },
    /// No node reaches the registry, whose leases still expire.
    RegistryDown,
    /// The origin refuses connections.
    OriginDown,
    /// Writes to the origin fail with an unknown outcome, and apply within [`HARD_TIMEOUT`] or never.
    OriginLate,
    /// A new node starts, and stays.
    Join { node: usize },
    /// The node shuts down. If it `returns`, it restarts when both the drain and the fault have ended.
    Drain { node: usize, returns: bool },
}

impl Fault {
    /// Returns the node that this fault starts or stops.
    pub(crate) fn restarted_node(self) -> Option<usize> {
        match self {
            Self::Crash { node, .. } | Self::Join { node } | Self::Drain { node, .. } => Some(node),
            _ => None,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct PlannedFault {
    pub(crate) start: Duration,
    pub(crate) end: Duration,
    pub(crate) fault: Fault,
}

impl PlannedFault {
    /// Returns when the nodes no longer feel the fault. The last delayed message holds up its connection.
    pub(crate) fn felt_until(&self) -> Duration {
        match self.fault {
            Fault::Delay { max, .. } => self.end + max,
            _ => self.end,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    pub(crate) mode: Mode,
    pub(crate) discovery: Discovery,
    /// The number of nodes at the start. Joiners get the next numbers.
    pub(crate) nodes: usize,
    pub(crate) min_members: usize,
    pub(crate) groups: Vec<GroupPlan>,
    pub(crate) origin_fences: bool,
    /// Whether the nodes are in two zones, so that a slot's copy is often not on its next owner.
    pub(crate) has_zones: bool,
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
        let mut plan = Self {
            seed,
            mode,
            discovery,
            nodes,
            min_members: if mode == Mode::MinMembers { nodes / 2 + 1 } else { 1 },
            groups: groups(rng, mode, discovery),
            origin_fences: rng.bool(),
            has_zones: false,
            replaces_running_owner: false,
            jitter: Duration::from_millis(pick(rng, [0, 15, 40])),
            origin_latency: Duration::from_millis(pick(rng, [10, 50, 200])),
            faults: Vec::new(),
        };
        // A new cluster serves strong groups only after one lease.
        let has_strong_group = plan.groups.iter().any(|group| group.is_strong);
        let start = millis(rng, 3_000..4_000) + if has_strong_group { LEASE_TTL } else { Duration::ZERO };
        let copies_rng = &mut Rng::with_seed(seed).fork().fork();
        plan.add_copies(copies_rng);
        match rng.u8(..20) {
            _ if mode == Mode::Rollout => plan.add_faults(rng, start, true),
            _ if plan.has_copies() && copies_rng.u8(..4) == 0 => plan.add_outdated_copy(copies_rng, start),
            _ if plan.has_copies() && discovery != Discovery::Static && copies_rng.u8(..5) < 2 => {
                plan.add_interrupted_move(copies_rng, start);
            }
            _ if plan.can_split_at_registry() && copies_rng.u8(..4) == 0 => plan.add_start_in_outage(copies_rng, start),
            _ if plan.can_lose_zone() && copies_rng.bool() => plan.add_zone_loss(copies_rng, start),
            0 => plan.add_blackout(rng, start),
            kind => plan.add_faults(rng, start, kind <= 4 && discovery != Discovery::Static),
        }
        plan
    }

    pub(crate) fn faults_end(&self) -> Duration {
        self.faults.iter().map(|planned| planned.end).max().unwrap_or_default()
    }

    pub(crate) fn writes_behind(&self) -> bool {
        self.groups.iter().any(|group| group.backing == Backing::Behind)
    }

    pub(crate) fn has_copies(&self) -> bool {
        self.groups.iter().any(|group| group.has_copies)
    }

    /// Returns whether a run is worth trying without `rule`.
    pub(crate) fn may_need(&self, rule: &str) -> bool {
        match rule {
            "K4" => self.replaces_running_owner,
            _ if rule.starts_with('K') => self.has_copies(),
            _ => !rule.starts_with('B') || self.writes_behind(),
        }
    }

    /// Gives half of the plain groups two copies. Strong runs have none, so a quarter of them get such a group.
    fn add_copies(&mut self, rng: &mut Rng) {
        match self.groups.iter_mut().find(|group| group.backing == Backing::None && !group.is_strong) {
            Some(plain) if rng.bool() => *plain = COPIED,
            None if self.mode == Mode::Strong && rng.u8(..4) == 0 => self.groups.push(COPIED),
            _ => {}
        }
        self.has_zones = self.has_copies() && rng.u8(..3) == 0;
    }

    /// Leaves a node with a copy that its owner has given up, or is about to lose. Random faults rarely do.
    fn add_outdated_copy(&mut self, rng: &mut Rng, start: Duration) {
        self.groups = vec![COPIED];
        let mut nodes: Vec<usize> = (0..self.nodes).collect();
        rng.shuffle(&mut nodes);
        let (owner, next, third) = (nodes[0], nodes[1], nodes[2]);
        let (lost_at, end) = (start + millis(rng, 700..4_000), start + millis(rng, 9_000..12_000));
        let mut add = |start, end, fault| self.faults.push(PlannedFault { start, end, fault });
        if self.discovery == Discovery::Registry && rng.bool() {
            // The owner runs on after it was replaced, and its successor's news reach the backup late (K4).
            add(start, end, Fault::RegistryCut { node: owner });
            add(start, end, Fault::Cut { from: next, to: owner });
            add(start, end, Fault::Delay { from: next, to: third, max: millis(rng, 500..950) });
            self.replaces_running_owner = true;
            return;
        }
        // The owner dies while writes wait for a backup (K1), or after it has moved the copies away without that node's
        // knowledge (K2). Their new backup may die with it (K3).
        add(start, end, Fault::Cut { from: owner, to: next });
        for node in [owner, third].into_iter().take(rng.usize(1..=2)) {
            add(lost_at, lost_at + fault_length(rng), Fault::Crash { node, keeps_disk: true, moves: false });
        }
    }

    /// Kills or pauses any node while one joins or drains, including that node. Random faults rarely hit that moment.
    fn add_interrupted_move(&mut self, rng: &mut Rng, start: Duration) {
        self.groups = vec![COPIED];
        let may_grow = self.nodes + 1 < 2 * self.min_members || self.min_members == 1;
        let (moving, change) = match rng.usize(..self.nodes) {
            _ if may_grow && rng.bool() => (self.nodes, Fault::Join { node: self.nodes }),
            node => (node, Fault::Drain { node, returns: true }),
        };
        let node = if rng.bool() { moving } else { rng.usize(..self.nodes) };
        let delay = pick(rng, [5..80, 80..300, 300..1_000]);
        let failed_at = start + millis(rng, delay);
        let end = failed_at + fault_length(rng);
        let failure = match rng.u8(..4) {
            0 => Fault::Pause { node },
            kind => Fault::Crash { node, keeps_disk: true, moves: kind == 1 },
        };
        self.faults.push(PlannedFault { start, end, fault: change });
        self.faults.push(PlannedFault { start: failed_at, end, fault: failure });
    }

    fn can_split_at_registry(&self) -> bool {
        let merges = |group: &GroupPlan| group.backing == Backing::None && !group.is_strong;
        self.discovery == Discovery::Registry && self.min_members == 1 && self.groups.iter().any(merges)
    }

    /// Starts a node while the registry is down and all registrations expire. It may then be the first to register.
    fn add_start_in_outage(&mut self, rng: &mut Rng, start: Duration) {
        self.groups.retain(|group| group.backing == Backing::None && !group.is_strong);
        let end = start + LEASE_TTL + millis(rng, 1_000..4_000);
        self.faults.push(PlannedFault { start, end, fault: Fault::RegistryDown });
        let start = end - millis(rng, 0..1_000);
        self.faults.push(PlannedFault { start, end, fault: Fault::Join { node: self.nodes } });
    }

    /// Returns whether the copies of one zone's values are all in the other, and two members are left to restore them.
    pub(crate) fn can_lose_zone(&self) -> bool {
        self.has_zones && self.nodes == 4 && self.min_members == 1 && self.discovery != Discovery::Static
    }

    /// Kills both nodes of one zone at once.
    fn add_zone_loss(&mut self, rng: &mut Rng, start: Duration) {
        self.groups = vec![COPIED];
        let (first, moves) = (rng.usize(..2), rng.bool());
        for node in [first, first + 2] {
            let fault = Fault::Crash { node, keeps_disk: true, moves };
            self.faults.push(PlannedFault { start, end: start + fault_length(rng), fault });
        }
    }

    /// Kills all nodes at once, and restarts them one by one. Write-behind has the most to lose then.
    fn add_blackout(&mut self, rng: &mut Rng, start: Duration) {
        if self.mode != Mode::Strong && !self.writes_behind() {
            self.groups[0] = BEHIND;
        }
        for node in 0..self.nodes {
            let fault = Fault::Crash { node, keeps_disk: true, moves: false };
            self.faults.push(PlannedFault { start, end: start + fault_length(rng), fault });
        }
    }

    /// A rollout is a series of joins and drains, in a burst or mostly in turn. Those are no failures, so it counts as one fault.
    fn add_faults(&mut self, rng: &mut Rng, mut start: Duration, is_rollout: bool) {
        let is_single = self.mode == Mode::Single && !is_rollout;
        let count = if is_single { pick(rng, [1, 1, 2]) } else { rng.usize(2..=6) };
        let rollout_gap = pick(rng, [0..150, 150..1_200]);
        let mut members: Vec<usize> = (0..self.nodes).collect();
        for _ in 0..DRAWS_MAX {
            rng.shuffle(&mut members);
            let Some(fault) = self.draw_fault(rng, &members) else { continue };
            let mut active = self.faults.iter().filter(|other| other.end >= start);
            let node = fault.restarted_node();
            match fault {
                _ if node.is_some() && active.any(|other| other.fault.restarted_node() == node) => continue,
                Fault::Join { node } => members.push(node),
                // Two of the first nodes stay, to hold the records.
                _ if is_rollout && !matches!(fault, Fault::Drain { node: 2.., .. }) => continue,
                Fault::Drain { node, returns: false } => members.retain(|member| *member != node),
                _ => {}
            }
            let end = start + if is_rollout { millis(rng, 20..3_000) } else { fault_length(rng) };
            self.faults.push(PlannedFault { start, end, fault });
            if self.faults.len() == count {
                return;
            }
            let gap = if is_rollout { rollout_gap.clone() } else { pick(rng, [0..200, 200..2_000, 2_000..5_000]) };
            start = if is_single { end + CALM } else { start + millis(rng, gap) };
        }
    }

    /// Returns a fault of the first `members`, or `None` if the kind that was drawn does not apply to this cluster.
    fn draw_fault(&self, rng: &mut Rng, members: &[usize]) -> Option<Fault> {
        let (node, other) = (members[0], members[1]);
        let (is_dynamic, has_registry) = (self.discovery != Discovery::Static, self.discovery == Discovery::Registry);
        let has_origin = self.groups.iter().any(|group| group.backing != Backing::None);
        let joiner = self.nodes + self.faults.iter().filter(|it| matches!(it.fault, Fault::Join { .. })).count();
        let nodes_max = if self.min_members > 1 { 2 * self.min_members - 1 } else { NODES_MAX };
        let may_shrink = is_dynamic && members.len() > self.min_members.max(2);
        Some(match rng.u8(..24) {
            0 | 1 => Fault::Delay { from: node, to: other, max: millis(rng, 100..2_500) },
            2 => Fault::Loss { node },
            3 | 4 => Fault::Cut { from: node, to: other },
            5 | 6 => Fault::Split { minority: (1 << node) | (u8::from(members.len() > 3 && rng.bool()) << other) },
            7..=10 => Fault::Crash { node, keeps_disk: rng.u8(..3) > 0, moves: is_dynamic && rng.u8(..3) == 0 },
            11 | 12 => Fault::Pause { node },
            // Two clocks stay within the 10 s that nodes accept (V2).
            13 => Fault::Skew { node, ms: rng.i64(-4_000..=4_000) },
            14 if is_dynamic => Fault::RegistryLag { node, by: millis(rng, 100..1_500) },
            15 if has_registry => Fault::RegistryCut { node },
            16 if has_registry => Fault::RegistryDown,
            17 if has_origin => Fault::OriginDown,
            18 if has_origin => Fault::OriginLate,
            19 | 20 if is_dynamic && joiner < nodes_max => Fault::Join { node: joiner },
            21..=23 => Fault::Drain { node, returns: !may_shrink || rng.bool() },
            _ => return None,
        })
    }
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
