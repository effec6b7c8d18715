//! Explores every state that three journals can reach for one key while they drop old flush marks (B5).
//!
//! The real [`AgeCheck`] and [`PendingEvidence`] decide which records are flushed and which become dead letters.
//! Journals and messages are modelled, and a recovery is a single step. Only writes are bounded: one to the key, and
//! one more before or after it ([`SecondWrite`]). One node fails at a time. These events can happen any number of
//! times, in any order:
//!
//! - The owner flushes, hands off the slot, restarts, crashes, or is paused and replaced.
//! - A member leaves, returns or fails to respond.
//! - A journal drops a mark.
//! - Replicas and marks go to either member.
//! - A `Forget` message is lost.

use std::{
    collections::{BTreeSet, HashSet, VecDeque},
    io::{Write, stdout},
    sync::Arc,
};

use crate::{
    Key, Version,
    message::{Holder, RecordKey},
    replication::horizon::{AgeCheck, OwnRecords, PendingEvidence},
    support::{Rule, without_rule},
    types::HybridTime,
};

/// The number of writes to the key: an old one, and a newer one that the old one could overwrite.
const WRITES: usize = 2;

/// The owner's index. The other nodes are kept sorted, so states that differ only in node names are visited once.
const OWNER: usize = 0;

/// The target of the second write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SecondWrite {
    SameKey,
    SameGroup,
    OtherGroup,
}

/// A rule to disable, to show that it is needed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum DisabledHorizonRule {
    Nothing,
    /// A rule of the real code.
    Code(Rule),
    /// In the model: a journal has a horizon for each group.
    HorizonPerGroup,
    /// In the model: members report their horizon to a recovering node.
    HorizonWithRecords,
    /// In the model: an owner sends its horizon when it restores replicas.
    HorizonWithReplicas,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum HorizonViolation {
    /// The owner would serve and flush a record that is older than the origin's value.
    Stale,
    /// The last write is neither at the origin, nor with the owner, nor a dead letter.
    Lost,
    /// A pending write became a dead letter during a planned change, or although its group has dropped no mark.
    NeedlessDeadLetter,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum HeldAs {
    Owner,
    Replica,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
enum Presence {
    #[default]
    Member,
    Left,
    /// The node crashed or was paused at the given time, while it was the owner.
    Replaced(u8),
}

/// A node's journal. A version is the time of its write, starting at 1; 0 means none.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
struct ModelJournal {
    presence: Presence,
    records: [Option<HeldAs>; WRITES],
    mark: u8,
    other_mark: u8,
    horizon: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct JournalCluster {
    disks: [ModelJournal; 3],
    now: u8,
    versions: [u8; WRITES],
    origin: u8,
    /// The newest dead letter.
    dead_letter: u8,
    has_other_write: bool,
    /// Whether any journal has dropped a mark of the key's group.
    has_forgotten: bool,
}

/// The circumstances under which a node recovers the slot.
#[derive(Clone, Copy)]
struct RecoveryCase {
    node: usize,
    own: OwnRecords,
    released_by: Option<usize>,
    is_split: bool,
    is_planned: bool,
}

impl RecoveryCase {
    fn for_node(by: usize) -> Self {
        Self { node: by, own: OwnRecords::InDoubt, released_by: None, is_split: false, is_planned: false }
    }
}

fn version(time: u8) -> Version {
    Version::new(HybridTime::from_bits(time.into()), 0)
}

impl JournalCluster {
    fn peers_of(&self, node: usize) -> Vec<usize> {
        (0..3).filter(|peer| *peer != node && self.disks[*peer].presence == Presence::Member).collect()
    }

    /// Returns the nodes that may receive the owner's replica, or the owner itself if it is alone.
    fn replica_targets(&self) -> Vec<usize> {
        let peers = self.peers_of(OWNER);
        if peers.is_empty() { vec![OWNER] } else { peers }
    }

    fn with_presence(mut self, node: usize, presence: Presence) -> Self {
        self.disks[node].presence = presence;
        self
    }

    fn records(&self, node: usize) -> impl Iterator<Item = (usize, HeldAs)> + use<> {
        self.disks[node].records.into_iter().enumerate().filter_map(|(write, held)| Some((write, held?)))
    }

    fn newest(&self, node: usize) -> Option<u8> {
        self.records(node).last().map(|(write, _)| self.versions[write])
    }

    fn append(&mut self, node: usize, write: usize, held: HeldAs) {
        if self.versions[write] > self.disks[node].mark {
            self.disks[node].records[write] = Some(held);
        }
    }

    fn settle(&mut self, node: usize, mark: u8) {
        let disk = &mut self.disks[node];
        disk.mark = disk.mark.max(mark);
        for (record, version) in disk.records.iter_mut().zip(self.versions) {
            record.take_if(|_| version <= mark);
        }
    }

    fn raise_horizon(&mut self, node: usize, horizon: u8) {
        self.disks[node].horizon = self.disks[node].horizon.max(horizon);
    }
}

struct HorizonExplorer {
    disabled: DisabledHorizonRule,
    scope: SecondWrite,
    key: RecordKey,
    replica_holder: Holder,
    seen: HashSet<JournalCluster>,
    queue: VecDeque<JournalCluster>,
    recoveries: usize,
    violations: BTreeSet<HorizonViolation>,
}

impl HorizonExplorer {
    /// Visits every reachable state, stopping at the first violation.
    fn run(disabled: DisabledHorizonRule, scope: SecondWrite) -> Self {
        let mut explorer = Self {
            disabled,
            scope,
            key: RecordKey::new("g", Key::new("k").unwrap()),
            replica_holder: Holder::CopyFor(Arc::from("peer")),
            seen: HashSet::new(),
            queue: VecDeque::new(),
            recoveries: 0,
            violations: BTreeSet::new(),
        };
        explorer.visit(JournalCluster::default());
        let rule = if let DisabledHorizonRule::Code(rule) = disabled { Some(rule) } else { None };
        without_rule(rule, || {
            while let Some(world) = explorer.queue.pop_front().filter(|_| explorer.violations.is_empty()) {
                explorer.write_and_flush(world);
                explorer.forget_marks(world);
                explorer.restart(world);
                (1..3).for_each(|node| explorer.change_members(world, node));
            }
        });
        explorer
    }

    fn visit(&mut self, mut world: JournalCluster) {
        world.disks[1..].sort_unstable();
        if !self.seen.insert(world) {
            return;
        }
        let served = world.newest(OWNER).unwrap_or(world.origin);
        if served < world.origin {
            self.violations.insert(HorizonViolation::Stale);
        } else if world.versions.iter().any(|written| *written > served.max(world.dead_letter)) {
            self.violations.insert(HorizonViolation::Lost);
        }
        self.queue.push_back(world);
    }

    fn write_and_flush(&mut self, world: JournalCluster) {
        let now = world.now + 1;
        let writes = if self.scope == SecondWrite::SameKey { WRITES } else { 1 };
        for target in world.replica_targets() {
            if let Some(write) = world.versions[..writes].iter().position(|version| *version == 0) {
                let mut next = JournalCluster { now, ..world };
                next.versions[write] = now;
                next.append(target, write, HeldAs::Replica);
                next.append(OWNER, write, HeldAs::Owner);
                self.visit(next);
            }
            if let Some(origin) = world.newest(OWNER) {
                let mut next = JournalCluster { origin, ..world };
                next.settle(target, origin);
                next.settle(OWNER, origin);
                self.visit(next);
            }
            if self.scope != SecondWrite::SameKey && !world.has_other_write {
                let mut next = JournalCluster { now, has_other_write: true, ..world };
                (next.disks[target].other_mark, next.disks[OWNER].other_mark) = (now, now);
                self.visit(next);
            }
        }
    }

    fn forget_marks(&mut self, world: JournalCluster) {
        for (node, disk) in world.disks.iter().enumerate().filter(|(_, disk)| disk.presence == Presence::Member) {
            if disk.mark > 0 {
                let mut next = JournalCluster { has_forgotten: true, ..world };
                next.disks[node].mark = 0;
                next.raise_horizon(node, disk.mark);
                self.visit(next);
            }
            if disk.other_mark > 0 {
                let mut next = world;
                next.disks[node].other_mark = 0;
                next.has_forgotten |= self.scope == SecondWrite::SameGroup;
                if self.scope == SecondWrite::SameGroup || self.disabled == DisabledHorizonRule::HorizonPerGroup {
                    next.raise_horizon(node, disk.other_mark);
                }
                self.visit(next);
            }
        }
    }

    /// Restarts the owner. With static membership it may skip any peer; otherwise all must respond (B6).
    fn restart(&mut self, world: JournalCluster) {
        let own = OwnRecords::PendingAt(version(world.now).reading());
        self.recover(world, RecoveryCase { own, is_planned: true, ..RecoveryCase::for_node(OWNER) }, 2);
        if !world.peers_of(OWNER).is_empty() {
            self.recover(world, RecoveryCase::for_node(OWNER), 0);
        }
    }

    fn change_members(&mut self, world: JournalCluster, node: usize) {
        let joined = world.with_presence(node, Presence::Member);
        match world.disks[node].presence {
            Presence::Member => {
                self.restore_replicas(world.with_presence(node, Presence::Left));
                self.recover(
                    world,
                    RecoveryCase { released_by: Some(OWNER), is_planned: true, ..RecoveryCase::for_node(node) },
                    1,
                );
                self.recover(
                    world.with_presence(OWNER, Presence::Replaced(world.now)),
                    RecoveryCase::for_node(node),
                    0,
                );
            }
            Presence::Left => self.restore_replicas(joined),
            Presence::Replaced(stopped) => {
                self.restore_replicas(joined);
                // The node restarts with its old member list, in which it is the owner.
                let own = OwnRecords::PendingAt(version(stopped).reading());
                for released_by in [None, Some(OWNER)] {
                    self.recover(joined, RecoveryCase { own, released_by, ..RecoveryCase::for_node(node) }, 0);
                }
                // The node resumes, and either of the two owners claims the slot from the other.
                for (by, from) in [(node, OWNER), (OWNER, node)] {
                    self.recover(
                        joined,
                        RecoveryCase { released_by: Some(from), is_split: true, ..RecoveryCase::for_node(by) },
                        1,
                    );
                }
            }
        }
    }

    /// Runs a recovery for every order of peer responses. Up to `missing_max` peers may fail to respond, but not the
    /// one that released the slot.
    fn recover(&mut self, world: JournalCluster, case: RecoveryCase, missing_max: usize) {
        let peers = world.peers_of(case.node);
        let orders: &[&[usize]] = match peers[..] {
            [one, other] => &[&[one, other], &[other, one], &[one], &[other], &[]],
            [one] => &[&[one], &[]],
            _ => &[&[]],
        };
        for responders in orders {
            if peers.len() - responders.len() > missing_max
                || case.released_by.is_some_and(|from| !responders.contains(&from))
            {
                continue;
            }
            self.recoveries += 1;
            let (mut next, mut check) = (world, AgeCheck::new(case.own));
            responders.iter().for_each(|from| self.receive_records(&mut next, &mut check, case, *from));
            self.take_over(&mut next, &check, case);
            let mut forgotten = next;
            responders.iter().for_each(|from| forgotten.disks[*from].records = [None; WRITES]);
            for mut next in [next, forgotten] {
                next.disks.swap(OWNER, case.node);
                self.restore_replicas(next);
            }
        }
    }

    fn receive_records(&self, world: &mut JournalCluster, check: &mut AgeCheck, case: RecoveryCase, from: usize) {
        let evidence = PendingEvidence { has_released: case.released_by == Some(from), is_split: case.is_split };
        for (write, _) in world.records(from) {
            if evidence.confirms_pending() {
                check.add_unflushed_keys([self.key.clone()]);
                world.append(case.node, write, HeldAs::Owner);
            } else if !(check.prefers_own() && world.disks[case.node].records[write] == Some(HeldAs::Owner)) {
                world.append(case.node, write, HeldAs::Replica);
            }
        }
        let ModelJournal { mark, horizon, .. } = world.disks[from];
        world.settle(case.node, mark);
        if self.disabled != DisabledHorizonRule::HorizonWithRecords {
            check.add_horizon(&self.key.group, version(horizon));
            world.raise_horizon(case.node, horizon);
        }
    }

    fn take_over(&mut self, world: &mut JournalCluster, check: &AgeCheck, case: RecoveryCase) {
        let (newest, horizon) = (world.newest(case.node).unwrap_or(0), world.disks[case.node].horizon);
        for (write, held) in world.records(case.node) {
            let written = world.versions[write];
            let holder = if held == HeldAs::Owner { &Holder::Owner } else { &self.replica_holder };
            if !check.is_too_old(&self.key.clone().at(version(written)), holder, version(newest), version(horizon)) {
                world.append(case.node, write, HeldAs::Owner);
                continue;
            }
            if written > world.origin.max(world.dead_letter) && (case.is_planned || !world.has_forgotten) {
                self.violations.insert(HorizonViolation::NeedlessDeadLetter);
            }
            world.dead_letter = world.dead_letter.max(written);
            world.settle(case.node, written);
        }
    }

    /// Sends the owner's records, mark and horizon to each possible replica target (B1).
    fn restore_replicas(&mut self, world: JournalCluster) {
        for target in world.replica_targets() {
            let mut next = world;
            if target != OWNER {
                world.records(OWNER).for_each(|(write, _)| next.append(target, write, HeldAs::Replica));
                next.settle(target, world.disks[OWNER].mark);
                if self.disabled != DisabledHorizonRule::HorizonWithReplicas {
                    next.raise_horizon(target, world.disks[OWNER].horizon);
                }
            }
            self.visit(next);
        }
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "run by `cargo xtask explore`, in an optimized build")]
fn dropped_marks_undo_no_write_and_planned_changes_lose_none() {
    for scope in [SecondWrite::SameKey, SecondWrite::SameGroup, SecondWrite::OtherGroup] {
        let HorizonExplorer { seen, recoveries, violations, .. } =
            HorizonExplorer::run(DisabledHorizonRule::Nothing, scope);
        writeln!(stdout(), "horizons, {scope:?}: {} states, {recoveries} gatherings", seen.len()).unwrap();
        assert_eq!(violations, BTreeSet::new());
        assert!(seen.iter().any(|world| world.dead_letter > 0), "the scope reaches no dead letter");
    }
}

#[test]
fn each_horizon_rule_is_needed() {
    for (disabled, scope, expected) in [
        (DisabledHorizonRule::Code(Rule::B5Bury), SecondWrite::SameKey, HorizonViolation::Stale),
        (DisabledHorizonRule::Code(Rule::B5Doubt), SecondWrite::SameKey, HorizonViolation::Stale),
        (DisabledHorizonRule::Code(Rule::B5Split), SecondWrite::SameKey, HorizonViolation::Stale),
        (DisabledHorizonRule::Code(Rule::B5Vouch), SecondWrite::SameGroup, HorizonViolation::NeedlessDeadLetter),
        (DisabledHorizonRule::Code(Rule::B5Own), SecondWrite::SameGroup, HorizonViolation::NeedlessDeadLetter),
        (DisabledHorizonRule::Code(Rule::B5Floor), SecondWrite::SameGroup, HorizonViolation::NeedlessDeadLetter),
        (DisabledHorizonRule::HorizonPerGroup, SecondWrite::OtherGroup, HorizonViolation::NeedlessDeadLetter),
        (DisabledHorizonRule::HorizonWithRecords, SecondWrite::SameKey, HorizonViolation::Stale),
        (DisabledHorizonRule::HorizonWithReplicas, SecondWrite::SameKey, HorizonViolation::Stale),
    ] {
        let HorizonExplorer { seen, violations, .. } = HorizonExplorer::run(disabled, scope);
        writeln!(stdout(), "without {disabled:?}: {violations:?} after {} states", seen.len()).unwrap();
        assert!(violations.contains(&expected), "without {disabled:?}: {violations:?}");
    }
}
