//! [`Exceptions`]: what the documentation does not promise, narrowed to the periods of a run in which it applies.
//!
//! Each exception quotes the documented limit that allows it, and nothing else may excuse a failure. A lost or stale
//! value needs a page for users (`losses.rs`, `copies.rs`, `stale.rs`). `tests/quotations.rs` checks all quotations.

mod copies;
mod course;
mod failover;
mod failures;
mod loads;
mod locks;
mod losses;
mod outages;
mod stale;
mod stops;

use std::{collections::BTreeMap, time::Duration};

use larder_core::MemberState;

use crate::{
    check::{Allowances, OpKind, Operation, Outcome, Period},
    plan::{Backing, Discovery, Fault, HARD_TIMEOUT, HOT_LEASE, RETRY_TIME, Scenario},
    workload::{History, KeyHistory, Usage},
    world::{Event, TICK, World},
};

/// How long two sides take to merge once their views agree.
const MERGE_TIME: Duration = Duration::from_secs(1);

/// How long a handoff takes over healthy links.
const HANDOFF_TIME: Duration = Duration::from_millis(300);

/// How long a handoff lasts if the previous owner does not report its end (H1).
const HANDOFF_WINDOW: Duration = Duration::from_secs(30);

/// How long a node with `min_members` serves without its peers.
const QUORUM_TTL: Duration = Duration::from_secs(2);

/// A takeover waits for a write to each disk (Q3). A slow one costs it another round of consents.
const CONSENT_TIME: Duration = Duration::from_millis(500);

/// How long a page may be in transit while links are broken.
const PAGE_TRANSIT_MAX: Duration = Duration::from_secs(2);

/// How long a miss waits for the previous owner before it goes to the origin (H1).
const MISS_WAIT: Duration = Duration::from_millis(50);

/// How long a new owner waits for a write that its predecessor has not reported (C2).
const GUARD_TIME: Duration = HARD_TIMEOUT.saturating_add(Duration::from_secs(1));

/// How long the nodes distrust each other's entries after a partition has healed (H2).
const DISTRUST_TIME: Duration = Duration::from_secs(30);

/// "Once the peer is back, it gets requests again within two seconds."
const RECONNECT_TIME: Duration = Duration::from_secs(2);

pub(super) struct Exceptions<'a> {
    world: &'a World,
    history: &'a History,
    timeline: Vec<(Duration, Event)>,
    faults: Vec<(Fault, Period)>,
    /// When the running nodes did not share a view.
    disagreements: Vec<Period>,
    /// From the removal of a running node until the sides had merged.
    removals: Vec<Period>,
}

impl<'a> Exceptions<'a> {
    pub(super) fn new(world: &'a World, history: &'a History) -> Self {
        let faults: Vec<(Fault, Period)> = world
            .plan
            .faults
            .iter()
            .map(|it| (as_documented(it.fault), it.start..it.felt_until() + 2 * TICK))
            .collect();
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
                    // A node that starts never sees the removal of one whose registration has expired.
                    let is_cut_off = |other: usize| {
                        let has_expired = |(fault, cut): &(Fault, Period)| match *fault {
                            Fault::RegistryCut { node } => node == other && cut.contains(&at),
                            Fault::Split { .. } if world.plan.discovery == Discovery::Registry => {
                                fails_node(*fault, other) && cut.contains(&at)
                            }
                            Fault::RegistryDown => (cut.end..cut.end + RETRY_TIME).contains(&at),
                            _ => false,
                        };
                        let drains = views[&other].iter().any(|it| (it.0, it.1) == (other, MemberState::Draining));
                        faults.iter().any(has_expired) && !drains && members.iter().all(|it| it.0 != other)
                    };
                    let misses_one = before.is_empty() && views.keys().copied().any(is_cut_off);
                    removed_at = removed_at.or((misses_one || before.iter().any(is_removed)).then_some(at));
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
        Self { world, history, timeline: world.timeline(), faults, disagreements, removals }
    }

    pub(super) fn allowances(&self, key: &KeyHistory) -> Allowances {
        let allowances = self.allowances_without_copies(key);
        let has_copies = key.group.has_copies && key.usage != Usage::Lock;
        let allowances = if has_copies { self.with_copies(key, allowances) } else { allowances };
        if self.world.plan.scenario != Scenario::CleanStop || !self.is_saved(key) {
            return allowances;
        }
        // A clean stop is no failure, in whatever order the nodes stop and start.
        let losses = Self::repeated_invalidations(key).collect();
        Allowances { losses, absences: Vec::new(), splits: Vec::new(), ..allowances }
    }

    /// These also apply to the fill tickets of a group with copies, because no holder confirms a ticket.
    pub(super) fn allowances_without_copies(&self, key: &KeyHistory) -> Allowances {
        if key.usage == Usage::Lock {
            return Allowances { splits: self.locks_on_two_sides(), ..Allowances::default() };
        }
        let has_origin = key.group.backing != Backing::None;
        Allowances {
            staleness: if key.group.is_strong { Vec::new() } else { self.stale_gets(key) },
            losses: if has_origin { Vec::new() } else { self.lost_values(key) },
            absences: if has_origin { Vec::new() } else { self.splits_of(key) },
            splits: if key.group.is_strong { Vec::new() } else { self.sides_of(key) },
            has_origin,
            // Times are accurate to a tick.
            ttl: key.ttl.filter(|_| !has_origin).map(|ttl| ttl - TICK..ttl + TICK),
            transits: self.moves(key).into_iter().map(|period| (period.clone(), self.transit_time(&period))).collect(),
        }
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
}

/// The limits for a node that is half alive are "as if it had been cut off".
fn as_documented(fault: Fault) -> Fault {
    fault.half_alive_node().map_or(fault, |node| Fault::Split { minority: 1 << node })
}

fn cuts_registry(fault: Fault) -> bool {
    use Fault::{Pause, RegistryCut, RegistryDown, RegistryLag, Split};
    matches!(fault, RegistryDown | RegistryCut { .. } | RegistryLag { .. } | Split { .. } | Pause { .. })
}

fn breaks_links(fault: Fault) -> bool {
    use Fault::{Cut, Delay, Loss, Pause, Split};
    matches!(fault, Delay { .. } | Loss { .. } | Cut { .. } | Split { .. } | Pause { .. })
}

/// Returns whether a fault leaves messages unanswered, without refusing the connection.
fn silences(fault: Fault) -> bool {
    breaks_links(fault) || matches!(fault, Fault::Crash { moves: true, .. })
}

/// Returns whether a fault stops `node` or breaks one of its links.
fn fails_node(fault: Fault, node: usize) -> bool {
    match fault {
        Fault::Crash { node: failed, .. } | Fault::Pause { node: failed } | Fault::Loss { node: failed } => {
            failed == node
        }
        Fault::Delay { from, to, .. } | Fault::Cut { from, to } => from == node || to == node,
        Fault::Split { minority } => (minority >> node) & 1 == 1,
        _ => false,
    }
}

/// Extends a failure until the records that it concerns are on two disks again.
fn until_recovered(failure: &Period) -> Period {
    failure.start..failure.end + QUORUM_TTL + HOT_LEASE + RETRY_TIME
}
