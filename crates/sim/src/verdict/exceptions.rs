//! [`Exceptions`]: what the documentation does not promise, narrowed to the periods of a run in which it applies.
//!
//! Each method is one exception, and quotes it. Nothing else may excuse a failure.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use larder_core::{MemberState, health::BACK_OFF_MAX, lock::LOCK_TTL_MAX, placement::Slot};

use crate::{
    check::{Allowances, OpKind, Operation, Outcome, Period, overlap},
    plan::{Backing, Discovery, Fault, HARD_TIMEOUT, HOT_LEASE, LEASE_TTL, Mode},
    workload::{KeyHistory, Usage},
    world::{Event, TICK, World},
};

/// How long two sides take to merge once their views agree.
const MERGE_TIME: Duration = Duration::from_secs(1);

/// How long a handoff takes over healthy links.
const HANDOFF_TIME: Duration = Duration::from_millis(300);

/// How long a node takes to give up on a claim or a request to the registry, and to repeat it.
const RETRY_TIME: Duration = Duration::from_millis(1_500);

/// How long a node with `min_members` serves without its peers.
const QUORUM_TTL: Duration = Duration::from_secs(2);

pub(super) struct Exceptions<'a> {
    world: &'a World,
    faults: Vec<(Fault, Period)>,
    /// When the running nodes did not share a view.
    disagreements: Vec<Period>,
    /// From the removal of a running node until the sides had merged.
    removals: Vec<Period>,
}

impl<'a> Exceptions<'a> {
    pub(super) fn new(world: &'a World) -> Self {
        let faults = world.plan.faults.iter().map(|it| (it.fault, it.start..it.felt_until() + 2 * TICK)).collect();
        let (mut disagreements, mut removals) = (Vec::new(), Vec::new());
        let (mut views, mut differ_since, mut removed_at) = (BTreeMap::new(), None, None);
        for (at, event) in world.timeline() {
            match event {
                Event::View { node, members, .. } => {
                    let before = views.insert(node, members.clone()).unwrap_or_default();
                    let is_removed = |member: &(usize, MemberState, u32)| {
                        views.get(&member.0).is_some_and(|own| own.contains(member) || member.0 == node)
                            && member.1 != MemberState::Draining
                            && members.iter().all(|listed| listed.0 != member.0)
                    };
                    removed_at = removed_at.or(before.iter().any(is_removed).then_some(at));
                }
                Event::Stopped { node } => drop(views.remove(&node)),
                _ => continue,
            }
            let is_listed = |node: &usize| views[node].iter().any(|member| member.0 == *node);
            if views.iter().all(|(node, view)| is_listed(node) && Some(view) == views.values().next()) {
                disagreements.extend(differ_since.take().map(|since| since..at));
                removals.extend(removed_at.take().map(|since| since..at + MERGE_TIME));
            } else {
                differ_since.get_or_insert(at);
            }
        }
        Self { world, faults, disagreements, removals }
    }

    pub(super) fn allowances(&self, key: &KeyHistory) -> Allowances {
        if key.usage == Usage::Lock {
            return Allowances { splits: self.locks_on_two_sides(), ..Allowances::default() };
        }
        let has_origin = key.group.backing != Backing::None;
        Allowances {
            staleness: if key.group.is_strong { Vec::new() } else { self.stale_gets(key.usage) },
            losses: if has_origin { Vec::new() } else { self.lost_values(key) },
            splits: if key.group.is_strong { Vec::new() } else { self.two_sides() },
            has_origin,
        }
    }

    /// "A link is down, an owner has just died, or views differ: a get is stale by at most `hot_lease`, plus the time
    /// until the nodes share a view again." With `min_members`, only the lease remains, and "2 s" more after a tag or
    /// group invalidation, which does not wait for a removed node.
    fn stale_gets(&self, usage: Usage) -> Vec<(Period, Duration)> {
        let until_lapse = if usage == Usage::Row { QUORUM_TTL } else { Duration::ZERO };
        let outages = self.periods_of(|fault| match fault {
            Fault::Crash { .. } => true,
            Fault::Drain { .. } => self.world.plan.discovery == Discovery::Static,
            _ => breaks_links(fault),
        });
        // "A peer in backoff counts as unreachable."
        let outages = outages.map(|outage| (outage.start..outage.end + BACK_OFF_MAX, Duration::ZERO));
        let disagreements = self.disagreements.iter().map(|period| {
            (period.clone(), if self.world.plan.min_members > 1 { until_lapse } else { period.end - period.start })
        });
        let with_lease = |(period, age): (Period, _)| (period.start..period.end + HOT_LEASE, age + HOT_LEASE + TICK);
        outages.chain(disagreements).map(with_lease).collect()
    }

    /// "A group without an origin can lose values."
    fn lost_values(&self, key: &KeyHistory) -> Vec<Period> {
        let gaps = self.proof_gaps().chain(self.held_back_views()).filter(|_| key.group.is_strong);
        self.lost_owners(key).chain(self.slow_handoffs()).chain(gaps).chain(self.starts_during_lapses()).collect()
    }

    /// "The loss of the owner": a crash, a removal, or "any stop of a static node or of the only serving one".
    fn lost_owners(&self, key: &KeyHistory) -> impl Iterator<Item = Period> {
        let is_static = self.world.plan.discovery == Discovery::Static;
        let (slot, first_fault) = (Slot::of(key.group.name, key.key.as_bytes()), self.world.plan.faults[0].start);
        // A node may have the value if it has owned the key in its own view since the cluster formed.
        let (mut has_successor, mut owners) = (BTreeMap::new(), BTreeSet::new());
        let stops = self.world.timeline().into_iter().filter_map(move |(at, event)| match event {
            Event::Began(Fault::Crash { node, .. }) | Event::Stopped { node } if !owners.contains(&node) => None,
            Event::Began(Fault::Crash { .. }) => Some(at..at),
            Event::Stopped { node } if is_static || has_successor.get(&node) == Some(&false) => Some(at..at),
            Event::View { node, members, slots } => {
                has_successor.insert(node, members.iter().any(|it| it.0 != node && it.1 == MemberState::Serving));
                if slots.contains(slot) {
                    owners.insert(node);
                } else if at < first_fault {
                    owners.remove(&node);
                }
                None
            }
            _ => None,
        });
        stops.chain(self.removals.iter().cloned())
    }

    /// A handoff "takes more than two seconds", which needs a broken link while the view changes.
    fn slow_handoffs(&self) -> impl Iterator<Item = Period> {
        self.periods_of(breaks_links).filter_map(|outage| {
            let outage = outage.start.saturating_sub(HANDOFF_TIME)..outage.end + RETRY_TIME;
            Some(self.disagreements.iter().find(|change| overlap(change, &outage))?.start..outage.end)
        })
    }

    /// "The group is strong, and the owner's registration expires", or its proof does while a member leaves.
    fn proof_gaps(&self) -> impl Iterator<Item = Period> {
        let outages = self.periods_of(cuts_registry).map(|outage| outage.start..outage.end + RETRY_TIME);
        outages.filter(|outage| outage.end - outage.start >= LEASE_TTL * 2 / 3)
    }

    /// A proof also expires if "a member's registration expires within `lease_ttl` after" a shorter outage.
    fn held_back_views(&self) -> impl Iterator<Item = Period> {
        let failures = self.periods_of(|fault| cuts_registry(fault) || matches!(fault, Fault::Crash { .. }));
        failures.filter_map(|failure| {
            let mut others = self.periods_of(cuts_registry).filter(|other| *other != failure);
            let expiry = failure.start..failure.start + LEASE_TTL;
            let is_suspect = others.any(|other| overlap(&expiry, &(other.start..other.end + LEASE_TTL)));
            is_suspect.then(|| expiry.start..expiry.end + LEASE_TTL)
        })
    }

    /// With `min_members`, a node also loses its values "if a peer that confirms it has started during the split."
    fn starts_during_lapses(&self) -> Vec<Period> {
        let (mut running, mut losses) = (BTreeMap::new(), Vec::new());
        for (at, event) in self.world.timeline().into_iter().filter(|_| self.world.plan.min_members > 1) {
            match event {
                Event::View { node, .. } if !running.contains_key(&node) => {
                    let outages = self.periods_of(|fault| breaks_links(fault) || cuts_registry(fault));
                    let outages =
                        outages.filter(|it| overlap(&(it.start..it.end + RETRY_TIME), &(at..at + RETRY_TIME)));
                    let lapse_end = (running.len() < self.world.plan.min_members).then_some(at);
                    losses.extend(outages.map(|it| it.end.max(at)).max().or(lapse_end).map(|end| at..end + RETRY_TIME));
                    running.insert(node, at);
                }
                Event::Stopped { node } => drop(running.remove(&node)),
                _ => {}
            }
        }
        losses
    }

    /// After a double failure, a write-behind group fails "for as long as two members are missing, or one that may not be
    /// skipped. `larder takeover` ends the wait." No operator runs that here, so it lasts if a member is gone for good.
    pub(super) fn needs_takeover(&self, key: &KeyHistory) -> bool {
        let mut departures = self.periods_of(|fault| matches!(fault, Fault::Drain { returns: false, .. }));
        let is_waiting = key.operations.iter().any(|it| it.summary.contains("take over without them"));
        is_waiting && self.world.plan.mode == Mode::MinMembers && departures.next().is_some()
    }

    /// "If a cluster splits into two views, both sides accept writes", unless `min_members` is set.
    fn two_sides(&self) -> Vec<Period> {
        if self.world.plan.min_members > 1 { Vec::new() } else { self.removals.clone() }
    }

    /// With gossip, "the owner's side continues, and after 60 s the other side grants the same locks."
    fn locks_on_two_sides(&self) -> Vec<Period> {
        let late_parts = self.two_sides().into_iter().map(|split| split.start + LOCK_TTL_MAX..split.end);
        late_parts.filter(|part| self.world.plan.discovery == Discovery::Gossip && !part.is_empty()).collect()
    }

    pub(super) fn allow_late_writes(&self, key: &KeyHistory, operations: &mut Vec<Operation>) {
        if key.usage == Usage::Register && key.group.backing == Backing::Through {
            operations.iter_mut().for_each(|operation| self.allow_late_origin(operation));
        }
        if let Some(at) = self.unfenced_overwrite(key).into_iter().chain(self.double_failure(key)).min() {
            operations.retain(|it| it.began < at && (it.ended < at || it.op != OpKind::Get));
            operations
                .iter_mut()
                .filter(|it| it.ended >= at)
                .for_each(|it| it.outcome = Outcome::Unknown(Duration::MAX));
        }
    }

    /// The bound on a write does not cover "an origin that applies a request after Larder has given up on it." Nor
    /// is its condition checked again.
    fn allow_late_origin(&self, write: &mut Operation) {
        if let Outcome::Unknown(bound) = write.outcome
            && self.periods_of(|fault| matches!(fault, Fault::OriginLate)).any(|late| overlap(&late, &write.period()))
        {
            write.outcome = Outcome::Unknown(bound + HARD_TIMEOUT);
            write.op = write.op.written_value().flatten().map_or(write.op, OpKind::Put);
        }
    }

    /// "A delayed write can overwrite a newer one, unless the origin fences." Returns when a pause, a split or a late
    /// origin first made that happen to the key, which is checked only until then.
    fn unfenced_overwrite(&self, key: &KeyHistory) -> Option<Duration> {
        let mut log = self.world.origin.log();
        log.retain(|applied| applied.key.as_bytes() == key.key.as_bytes());
        let at = log.windows(2).find(|pair| pair[1].version < pair[0].version)?[1].at;
        let delays = self.periods_of(|fault| matches!(fault, Fault::Pause { .. } | Fault::OriginLate));
        delays.chain(self.two_sides()).any(|delay| (delay.start..delay.end + HARD_TIMEOUT).contains(&at)).then_some(at)
    }

    /// Write-behind writes "survive the failure of one node at a time, and `kill -9` of all nodes". Returns when a disk
    /// was first lost while another node failed too. The key is checked only until then.
    fn double_failure(&self, key: &KeyHistory) -> Option<Duration> {
        if key.usage != Usage::Register || key.group.backing != Backing::Behind {
            return None;
        }
        let until_recovered = |it: Period| it.start..it.end + QUORUM_TTL + HOT_LEASE + RETRY_TIME;
        let lost_disks = self.periods_of(|fault| matches!(fault, Fault::Crash { keeps_disk: false, .. }));
        let second_failures = lost_disks.map(until_recovered).filter_map(|loss| {
            let failures = self.periods_of(|fault| breaks_links(fault) || matches!(fault, Fault::Crash { .. }));
            let other = failures.map(until_recovered).find(|other| *other != loss && overlap(other, &loss))?;
            Some(other.start.max(loss.start))
        });
        second_failures.min()
    }

    fn periods_of(&self, is_wanted: impl Fn(Fault) -> bool) -> impl Iterator<Item = Period> {
        self.faults.iter().filter(move |(fault, _)| is_wanted(*fault)).map(|(_, period)| period.clone())
    }
}

fn cuts_registry(fault: Fault) -> bool {
    use Fault::{Pause, RegistryCut, RegistryDown, RegistryLag, Split};
    matches!(fault, RegistryDown | RegistryCut { .. } | RegistryLag { .. } | Split { .. } | Pause { .. })
}

fn breaks_links(fault: Fault) -> bool {
    use Fault::{Cut, Delay, Loss, Pause, Split};
    matches!(fault, Delay { .. } | Loss { .. } | Cut { .. } | Split { .. } | Pause { .. })
}
