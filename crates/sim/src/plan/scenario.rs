//! [`Scenario`]: the combinations of faults that a plan aims at, because random faults would rarely produce them.

use std::time::Duration;

use fastrand::Rng;

use super::{
    BEHIND, Backing, COPIED, Discovery, Fault, GroupPlan, LEASE_TTL, Mode, PLAIN, Plan, PlannedFault, Residents,
    THROUGH, fault_length, millis, pick, slot_table,
};

/// A page of a copy is small beside this capacity, as it is in a real group.
const FULL_CAPACITY_BYTES: u64 = 4 << 20;
const FULL_VALUE_LEN: usize = 12 << 10;

/// These take more than `drain_timeout` to cross a slow link, although each page arrives in time.
const SLOW_RESIDENTS: Residents = Residents { count: 300, value_len: 40 << 10 };
const SLOW_BYTES_PER_SECOND: u32 = 1 << 20;

/// From 32 MiB on, including the slack for copies, the number of shards would depend on the machine.
const AMPLE_CAPACITY_BYTES: u64 = 24 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Scenario {
    Random,
    Rollout,
    Blackout,
    OutdatedCopy,
    InterruptedMove,
    StartInOutage,
    ZoneLoss,
    FullGroup,
    MinoritySplit,
    StalledBackup,
    SlowDrain,
    MissedInvalidation,
    Firewall,
    Reset,
    WrongClock,
    ReadOnlyDisk,
    LoneFault,
    CleanStop,
    DisturbedStop,
}

impl Scenario {
    pub(crate) const ALL: [Self; 19] = [
        Self::Random,
        Self::Rollout,
        Self::Blackout,
        Self::OutdatedCopy,
        Self::InterruptedMove,
        Self::StartInOutage,
        Self::ZoneLoss,
        Self::FullGroup,
        Self::MinoritySplit,
        Self::StalledBackup,
        Self::SlowDrain,
        Self::MissedInvalidation,
        Self::Firewall,
        Self::Reset,
        Self::WrongClock,
        Self::ReadOnlyDisk,
        Self::LoneFault,
        Self::CleanStop,
        Self::DisturbedStop,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Random => "random",
            Self::Rollout => "rollout",
            Self::Blackout => "blackout",
            Self::OutdatedCopy => "outdated-copy",
            Self::InterruptedMove => "interrupted-move",
            Self::StartInOutage => "start-in-outage",
            Self::ZoneLoss => "zone-loss",
            Self::FullGroup => "full-group",
            Self::MinoritySplit => "minority-split",
            Self::StalledBackup => "stalled-backup",
            Self::SlowDrain => "slow-drain",
            Self::MissedInvalidation => "missed-invalidation",
            Self::Firewall => "firewall",
            Self::Reset => "reset",
            Self::WrongClock => "wrong-clock",
            Self::ReadOnlyDisk => "read-only-disk",
            Self::LoneFault => "lone-fault",
            Self::CleanStop => "clean-stop",
            Self::DisturbedStop => "disturbed-stop",
        }
    }
}

/// The scenarios that take the cluster as it is.
impl Plan {
    /// Leaves a node with a copy that its owner has given up, or is about to lose. Random faults rarely do.
    pub(super) fn add_outdated_copy(&mut self, rng: &mut Rng, start: Duration) {
        self.scenario = Scenario::OutdatedCopy;
        self.groups.retain(|group| group.has_copies);
        let nodes = self.victims(rng);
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
    pub(super) fn add_interrupted_move(&mut self, rng: &mut Rng, start: Duration) {
        self.scenario = Scenario::InterruptedMove;
        self.groups.retain(|group| group.has_copies);
        let may_grow = self.nodes < self.nodes_max();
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

    pub(super) fn can_split_at_registry(&self) -> bool {
        let merges = |group: &GroupPlan| group.backing == Backing::None && !group.is_strong;
        self.discovery == Discovery::Registry && self.min_members == 1 && self.groups.iter().any(merges)
    }

    /// Starts a node while the registry is down and all registrations expire. It may then be the first to register.
    pub(super) fn add_start_in_outage(&mut self, rng: &mut Rng, start: Duration) {
        self.scenario = Scenario::StartInOutage;
        self.groups.retain(|group| group.backing == Backing::None && !group.is_strong);
        let end = start + LEASE_TTL + millis(rng, 1_000..4_000);
        self.faults.push(PlannedFault { start, end, fault: Fault::RegistryDown });
        let start = end - millis(rng, 0..1_000);
        self.faults.push(PlannedFault { start, end, fault: Fault::Join { node: self.nodes } });
    }

    /// Kills all nodes at once, and restarts them one by one. Write-behind has the most to lose then.
    pub(super) fn add_blackout(&mut self, rng: &mut Rng, start: Duration) {
        self.scenario = Scenario::Blackout;
        if self.mode != Mode::Strong && !self.writes_behind() {
            self.groups[0] = BEHIND;
        }
        for node in 0..self.nodes {
            let fault = Fault::Crash { node, keeps_disk: true, moves: false };
            self.faults.push(PlannedFault { start, end: start + fault_length(rng), fault });
        }
    }
}

/// The scenarios that choose their own cluster.
impl Plan {
    /// Kills all nodes of a zone at once: at rest, or just after any node has begun to join or drain.
    pub(super) fn add_zone_loss(&mut self, rng: &mut Rng, start: Duration) {
        self.scenario = Scenario::ZoneLoss;
        self.groups = vec![COPIED];
        let has_two_zones = self.min_members == 1 && rng.bool();
        self.zones = if has_two_zones { 2 } else { 3 };
        self.resize(if has_two_zones { 4 } else { pick(rng, [6, 6, 7, 9]) });
        let zone = rng.usize(..self.zones);
        let doomed: Vec<_> = (zone..self.nodes).step_by(self.zones).collect();
        let can_spare_another = self.nodes - doomed.len() > self.min_members.max(2);
        let delay = pick(rng, [20..150, 150..500, 500..1_000]);
        let failed_at = start + millis(rng, delay);
        let end = failed_at + fault_length(rng);
        match rng.u8(..4) {
            0 => {}
            1 => {
                let node = if can_spare_another { rng.usize(..self.nodes) } else { zone };
                self.add(start, end, Fault::Drain { node, returns: true });
            }
            _ => {
                self.nodes -= 1;
                self.add(start, end, Fault::Join { node: self.nodes });
            }
        }
        let moves = rng.bool();
        for node in doomed {
            self.add(failed_at, end + millis(rng, 0..1_000), Fault::Crash { node, keeps_disk: true, moves });
        }
    }

    /// Writes half as much again as a group can hold, and then restarts an owner.
    pub(super) fn add_full_group(&mut self, rng: &mut Rng, start: Duration) {
        self.scenario = Scenario::FullGroup;
        self.zones = 1;
        self.resize(3);
        let group = if rng.u8(..3) == 0 { COPIED } else { GroupPlan::unsharded(rng) };
        self.groups = vec![group];
        self.capacity_bytes = FULL_CAPACITY_BYTES;
        let per_node = FULL_CAPACITY_BYTES as usize / FULL_VALUE_LEN;
        let room = if group.is_unsharded { per_node } else { per_node * self.nodes / 2 };
        self.residents = Residents { count: room * 3 / 2, value_len: FULL_VALUE_LEN };
        let node = self.victims(rng)[0];
        let drain = Fault::Drain { node, returns: true };
        let fault = pick(rng, [drain, drain, Fault::Crash { node, keeps_disk: true, moves: false }]);
        self.add(start, start + fault_length(rng), fault);
    }

    /// Cuts off several nodes, so that some slots lose both their owner and their backup. A few of these splits last
    /// longer than the majority waits for them.
    pub(super) fn add_minority_split(&mut self, rng: &mut Rng, start: Duration) {
        self.scenario = Scenario::MinoritySplit;
        self.groups = vec![GroupPlan::with_copies(rng)];
        self.zones = pick(rng, [1, 1, 3]);
        self.resize(pick(rng, [5, 5, 5, 7]));
        let minority = self.victims(rng)[..self.nodes / 2].iter().map(|node| 1 << node).sum();
        let length = if rng.u8(..8) == 0 { 20_000..45_000 } else { 2_000..9_000 };
        self.add(start, start + millis(rng, length), Fault::Split { minority });
    }

    /// Kills an owner at about the time that a node with its copies stands still.
    pub(super) fn add_stalled_backup(&mut self, rng: &mut Rng, start: Duration) {
        self.scenario = Scenario::StalledBackup;
        self.groups = vec![GroupPlan::with_copies(rng)];
        self.zones = 1;
        self.resize(pick(rng, [3, 3, 5]));
        let nodes = self.victims(rng);
        let crashed_at = start + millis(rng, 0..500);
        let moves = rng.bool() && self.discovery != Discovery::Static;
        let crash = Fault::Crash { node: nodes[0], keeps_disk: true, moves };
        self.add(crashed_at, crashed_at + fault_length(rng), crash);
        let paused_at = start + millis(rng, 0..500);
        self.add(paused_at, paused_at + millis(rng, 2_000..6_000), Fault::Pause { node: nodes[1] });
    }

    /// Drains an owner whose values take longer than `drain_timeout` to copy, and kills the next owner meanwhile.
    pub(super) fn add_slow_drain(&mut self, rng: &mut Rng, start: Duration) {
        self.scenario = Scenario::SlowDrain;
        self.groups = vec![GroupPlan::unsharded(rng)];
        self.zones = 1;
        self.resize(pick(rng, [3, 4]));
        self.capacity_bytes = AMPLE_CAPACITY_BYTES;
        self.residents = SLOW_RESIDENTS;
        self.link_bytes_per_second = Some(SLOW_BYTES_PER_SECOND);
        let nodes = self.victims(rng);
        let crashed_at = start + millis(rng, 500..11_000);
        let end = crashed_at + millis(rng, 1_000..4_000);
        self.add(start, end, Fault::Drain { node: nodes[0], returns: true });
        self.add(crashed_at, end, Fault::Crash { node: nodes[1], keeps_disk: true, moves: false });
    }

    /// Pauses a node or cuts it off, while the clients invalidate many rows.
    pub(super) fn add_missed_invalidation(&mut self, rng: &mut Rng, start: Duration) {
        self.scenario = Scenario::MissedInvalidation;
        let node = rng.usize(..self.nodes);
        let (fault, length) = match rng.u8(..5) {
            0 | 1 => (Fault::Pause { node }, 1_600..3_500),
            2 => (Fault::Cut { from: node, to: (node + 1) % self.nodes }, 1_600..6_000),
            _ => (Fault::Split { minority: 1 << node }, 6_000..11_000),
        };
        self.add(start, start + millis(rng, length), fault);
    }

    /// Cuts a node off from its peers while it stays listed, mostly for long enough to be excluded (Q4).
    pub(super) fn add_firewall(&mut self, rng: &mut Rng, start: Duration) {
        self.scenario = Scenario::Firewall;
        let fault = Fault::Firewall { node: self.victims(rng)[0], hears_gossip: rng.bool() };
        self.add(start, start + sickness_length(rng), fault);
    }

    pub(super) fn add_reset(&mut self, rng: &mut Rng, start: Duration) {
        self.scenario = Scenario::Reset;
        let node = self.victims(rng)[0];
        self.add(start, start + sickness_length(rng), Fault::Reset { node });
    }

    /// Gives one node a wrong clock until it is corrected, or sets all clocks back.
    pub(super) fn add_wrong_clock(&mut self, rng: &mut Rng, start: Duration) {
        self.scenario = Scenario::WrongClock;
        let fault = if rng.u8(..4) == 0 {
            Fault::ClocksSetBack { seconds: pick(rng, [30, 120, 3_600]) }
        } else {
            Fault::WrongClock { node: self.victims(rng)[0], seconds: pick(rng, [-600, 30, 600, 600, 3_600]) }
        };
        self.add(start, start + sickness_length(rng), fault);
    }

    /// Takes an owner away while the quorum needs the vote of a node that can't save it. That vote must replace a dead
    /// process. It must not replace one that is cut off, because the voter may restart before that one returns (Q3).
    pub(super) fn add_read_only_disk(&mut self, rng: &mut Rng, start: Duration) {
        self.scenario = Scenario::ReadOnlyDisk;
        // Its journal would stop too (B7).
        self.groups.retain(|group| group.backing != Backing::Behind);
        if self.groups.is_empty() {
            self.groups.push(COPIED);
        }
        self.resize(3);
        let nodes = self.victims(rng);
        let (owner, voter) = (nodes[0], nodes[1]);
        let end = start + millis(rng, 12_000..18_000);
        self.add(start, end, Fault::ReadOnlyDisk { node: voter });
        if rng.bool() {
            self.add(start, end, Fault::Crash { node: owner, keeps_disk: true, moves: false });
        } else {
            self.add(start, end, Fault::Split { minority: 1 << owner });
            self.add(end - millis(rng, 500..2_000), end, Fault::Crash { node: voter, keeps_disk: true, moves: false });
        }
    }

    /// Gives one of five nodes a fault while they cache many rows, so that its cost for the origin can be counted.
    pub(super) fn add_lone_fault(&mut self, rng: &mut Rng) {
        self.scenario = Scenario::LoneFault;
        // The values of the second group have to be merged after a cut, which keeps its slots busy for longer.
        self.groups = vec![pick(rng, [THROUGH, THROUGH, BEHIND]), PLAIN];
        self.has_feed = rng.bool();
        self.resize(5);
        let node = rng.usize(..self.nodes);
        let cut = Fault::Split { minority: 1 << node };
        let fault = pick(rng, [cut, cut, Fault::Pause { node }, Fault::Crash { node, keeps_disk: true, moves: false }]);
        let start = millis(rng, 10_000..11_000);
        self.add(start, start + millis(rng, 1_000..12_000), fault);
    }

    pub(super) fn add(&mut self, start: Duration, end: Duration, fault: Fault) {
        let index = self.faults.partition_point(|other| other.start <= start);
        self.faults.insert(index, PlannedFault { start, end, fault });
    }

    /// Returns the nodes in a random order, except that the owner of an unsharded group and its next owner come first.
    pub(super) fn victims(&self, rng: &mut Rng) -> Vec<usize> {
        let mut nodes: Vec<usize> = (0..self.nodes).collect();
        rng.shuffle(&mut nodes);
        if let Some(group) = self.groups.iter().find(|group| group.is_unsharded) {
            let table = slot_table(0..self.nodes);
            let slot = group.slot_of("");
            nodes.sort_by_key(|node| (table.owner(slot) != Some(*node), table.stand_in(slot) != Some(*node)));
        }
        nodes
    }
}

/// Returns a time that is too short for an exclusion, that ends during one, or that outlasts the failover.
fn sickness_length(rng: &mut Rng) -> Duration {
    let range = pick(rng, [1_000..4_000, 4_000..10_000, 12_000..18_000]);
    millis(rng, range)
}
