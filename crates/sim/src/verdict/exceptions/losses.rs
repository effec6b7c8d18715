//! The periods in which a key of a group without an origin may lose its value. Each function quotes a page for users.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use larder_core::MemberState;

use super::{
    Exceptions, QUORUM_TTL, RETRY_TIME, breaks_links, cuts_registry, fails_node,
    failures::{comes_between, outlasts_lease},
    until_recovered,
};
use crate::{
    check::{OpKind, Operation, Outcome, Period, overlap},
    plan::{Discovery, Fault, LEASE_TTL, NODES_MAX},
    workload::{KeyHistory, Usage},
    world::Event,
};

/// How long one side of a handoff waits for the other while it is silent (H1).
const HANDOFF_SILENCE_MAX: Duration = Duration::from_secs(10);

/// A drain that lasts this long has begun to give up (H3).
const DRAIN_WAIT: Duration = Duration::from_millis(8_500);

/// How long after a consent the peers hear its position in the log, if the disk is slow (Q3).
const POSITION_DELAY: Duration = Duration::from_millis(2_500);

impl Exceptions<'_> {
    /// "A group without an origin can lose values."
    pub(super) fn lost_values(&self, key: &KeyHistory) -> Vec<Period> {
        let gaps = self.proof_gaps(key).chain(self.held_back_views(key)).chain(self.unproven_returns(key));
        let gaps = gaps.chain(self.restarts_during_takeovers(key));
        let gaps = gaps.filter(|_| key.group.is_strong);
        self.lost_owners(key)
            .chain(self.broken_handoffs(key))
            .chain(gaps)
            .chain(self.starts_during_lapses(key))
            .chain(self.splits_of(key).into_iter().filter(|split| self.may_lose_in_merge(key, split)))
            .chain(Self::repeated_invalidations(key))
            .chain(self.repeats_with_wrong_clocks(key))
            .collect()
    }

    /// A key keeps its value, "although one side may have returned 404 for it during the partition".
    pub(super) fn splits_of(&self, key: &KeyHistory) -> Vec<Period> {
        if self.merges_splits(key) { self.removals_of(key) } else { Vec::new() }
    }

    /// "If both sides have written, deleted or invalidated a key, one of the changes is lost". The other remains, so
    /// a merge loses the value itself only if a side "loses a node" before it.
    pub(super) fn may_lose_in_merge(&self, key: &KeyHistory, split: &Period) -> bool {
        let mut changes = key.operations.iter().filter(|it| it.op != OpKind::Get && it.outcome != Outcome::Failed);
        let is_changed = changes.any(|change| overlap(&change.period(), split));
        // One increment on a side that lacks the counter replaces its sum.
        let starts_over = is_changed && matches!(key.usage, Usage::Counter(_));
        starts_over || self.stops_in(split) > 0 && (is_changed || !key.group.has_copies)
    }

    /// "Without an origin, a repeat keeps the values that were put after the first attempt", but it may remove the
    /// earlier ones at any time. Returns the first attempts of the invalidations whose outcome is unknown.
    pub(super) fn repeated_invalidations(key: &KeyHistory) -> impl Iterator<Item = Period> {
        let open = key.open_invalidations.iter().map(|index| &key.operations[*index]);
        open.filter(|it| it.op == OpKind::Delete).map(Operation::period)
    }

    /// A repeat keeps later values only "as exactly as the nodes' clocks agree". Returns the time from an invalidation
    /// whose outcome is unknown until a clock that is far ahead has been corrected. A quorum keeps that clock out (V2).
    pub(super) fn repeats_with_wrong_clocks(&self, key: &KeyHistory) -> Vec<Period> {
        let mut losses = Vec::new();
        for leap in self.leaps_without_quorum() {
            let attempts = Self::repeated_invalidations(key).filter(|attempt| overlap(attempt, &leap));
            losses.extend(attempts.map(|attempt| attempt.start..until_recovered(&leap).end));
        }
        losses
    }

    /// A value is lost if "its owner fails, loses its quorum, or stops last without a usable snapshot". Without one, a
    /// graceful stop in a static list "counts as a failure".
    fn lost_owners(&self, key: &KeyHistory) -> impl Iterator<Item = Period> {
        let is_static = self.world.plan.discovery == Discovery::Static;
        let mut has_successor = BTreeMap::new();
        let stops = self.timeline.iter().filter_map(move |&(at, ref event)| match *event {
            Event::Stopped { node } if self.stops_last(key, node, at) => {
                (!self.has_usable_snapshot(at)).then_some(at..at)
            }
            Event::Began(Fault::Crash { node, .. }) | Event::Stopped { node }
                if !self.recent_owners(key, &(at..at)).contains(&node) =>
            {
                None
            }
            Event::Began(Fault::Crash { .. }) => Some(at..at),
            Event::Stopped { node } if is_static || has_successor.get(&node) == Some(&false) => {
                (!self.has_usable_snapshot(at)).then_some(at..at)
            }
            Event::View { node, ref members, .. } => {
                has_successor.insert(node, members.iter().any(|it| it.0 != node && it.1 == MemberState::Serving));
                None
            }
            _ => None,
        });
        // Where a quorum or a proof rules a second side out, a removed owner drops its values.
        let mut removals = self.removals_of(key);
        removals.retain(|removal| !self.merges_splits(key) && !self.spares_owner(key, removal));
        stops.chain(removals)
    }

    /// A handoff fails if it exceeds `node.handoff`, `drain_timeout` or 30 seconds, if "the new owner is
    /// unreachable", or if the key "moves more than once while the nodes disagree about the members". Here,
    /// each needs a broken link while the key moves.
    fn broken_handoffs(&self, key: &KeyHistory) -> Vec<Period> {
        let (changes, mut losses) = (self.owner_changes(key), Vec::new());
        for step in self.moves(key).into_iter().filter(|it| it.start >= self.world.plan.faults[0].start) {
            let owners = self.recent_owners(key, &step);
            let outages = self.faults.iter().filter(|(fault, outage)| breaks_links(*fault) && overlap(outage, &step));
            let Some(end) = outages.clone().map(|(_, outage)| outage.end + RETRY_TIME).max() else { continue };
            let parts_owners = outages.clone().any(|(fault, _)| comes_between(*fault, &owners));
            let during = changes.iter().filter(|(at, ..)| step.contains(at));
            // A strong group loses values if "its new owner can't reach the previous one within 0.9 × `lease_ttl`".
            let patience = if key.group.is_strong { LEASE_TTL * 9 / 10 } else { HANDOFF_SILENCE_MAX };
            let gives_up = parts_owners && end >= step.start + patience;
            let stops = self.drains().any(|(fault, drain)| {
                let is_cut_short = parts_owners || drain.end - drain.start >= DRAIN_WAIT;
                is_cut_short && comes_between(fault, &owners) && (step.start..end).contains(&drain.end)
            });
            if gives_up || stops || during.filter(|(.., has_gained)| *has_gained).count() > 1 {
                losses.push(step.start..end);
            }
        }
        losses
    }

    /// A key "moves more than once while the nodes disagree about the members." With healthy links, that costs only a
    /// strong value, whose owner has lost and regained it, and must pass it on before it has a proof again (C6).
    fn unproven_returns(&self, key: &KeyHistory) -> Vec<Period> {
        let changes = self.owner_changes(key);
        let returns = changes.iter().filter(|(.., has_gained)| *has_gained).filter_map(|&(at, node, _)| {
            let disagreement = self.disagreements.iter().find(|it| (it.start..=it.end).contains(&at))?;
            let loses_in = |period: Period| changes.iter().any(|it| it.1 == node && !it.2 && period.contains(&it.0));
            let unproven = at..at + LEASE_TTL;
            (loses_in(disagreement.start..at) && loses_in(unproven.clone())).then_some(unproven)
        });
        returns.collect()
    }

    /// "A member leaves or restarts while the owner has no confirmation". A node that gains a key through the removal of
    /// a crashed member has none for `lease_ttl`. Returns that time, if the member restarts within it.
    fn restarts_during_takeovers(&self, key: &KeyHistory) -> Vec<Period> {
        let gains = self.owner_changes(key).into_iter().filter(|(.., has_gained)| *has_gained);
        let takeovers = gains.filter(|&(gained_at, owner, _)| {
            self.faults.iter().any(|(fault, crash)| {
                let Fault::Crash { node, .. } = *fault else { return false };
                let removes = |event: &Event| {
                    matches!(event, Event::View { node: viewer, members, .. }
                        if *viewer == owner && members.iter().all(|it| it.0 != node))
                };
                let removal = self.timeline.iter().find(|(at, event)| *at > crash.start && removes(event));
                removal.is_some_and(|(at, _)| *at == gained_at) && crash.end < gained_at + LEASE_TTL
            })
        });
        takeovers.map(|(at, ..)| at..at + LEASE_TTL).collect()
    }

    /// "The group is strong, and the owner can't confirm its membership." Returns the owner's outages
    /// that are long enough for its registration or its proof to expire.
    fn proof_gaps(&self, key: &KeyHistory) -> impl Iterator<Item = Period> {
        let outages = self.registry_outages(key).into_iter().filter(|(fault, outage)| outlasts_lease(*fault, outage));
        outages.map(|(_, outage)| outage.start..outage.end + RETRY_TIME)
    }

    /// After a shorter outage, "the members wait `lease_ttl` before they accept a list from which nodes are missing". If
    /// a node fails then, "the owner can't confirm its membership" meanwhile.
    fn held_back_views(&self, key: &KeyHistory) -> impl Iterator<Item = Period> {
        let failures =
            self.faults.iter().filter(|it| outlasts_lease(it.0, &it.1) || matches!(it.0, Fault::Crash { .. }));
        failures.filter_map(|(_, failure)| {
            let mut others = self.registry_outages(key).into_iter().map(|it| it.1).filter(|other| other != failure);
            let expiry = failure.start..failure.start + LEASE_TTL;
            let is_suspect = others.any(|other| overlap(&expiry, &(other.start..other.end + LEASE_TTL)));
            is_suspect.then(|| expiry.start..expiry.end + LEASE_TTL)
        })
    }

    /// A node that returns to its quorum drops its values "unless its peers can rule out a takeover. A peer that has
    /// restarted during the partition can do that only if it has kept its consent log."
    pub(super) fn starts_during_lapses(&self, key: &KeyHistory) -> Vec<Period> {
        let (mut running, mut with_log, mut losses) = (BTreeSet::new(), BTreeSet::new(), Vec::new());
        let takeovers = self.unannounced_takeovers(key);
        for &(at, ref event) in self.timeline.iter().filter(|_| self.world.plan.min_members > 1) {
            match *event {
                Event::View { node, .. } if !running.contains(&node) => {
                    let outages =
                        self.faults.iter().filter(|it| self.may_cost_quorum(key, it.0, &it.1)).map(|it| &it.1);
                    let outages =
                        outages.filter(|it| overlap(&(it.start..it.end + RETRY_TIME), &(at..at + RETRY_TIME)));
                    let lapse_end = (running.len() < self.world.plan.min_members).then_some(at);
                    let end = outages.map(|it| it.end.max(at)).max().or(lapse_end);
                    let has_no_proof = with_log.insert(node);
                    losses.extend(end.filter(|_| has_no_proof).map(|end| at..end + RETRY_TIME));
                    running.insert(node);
                }
                Event::Began(Fault::Crash { node, keeps_disk: false, .. }) => drop(with_log.remove(&node)),
                Event::Stopped { node } => {
                    running.remove(&node);
                    let is_contested = |takeover: &Period| self.claimers(key, &(takeover.start..at)).len() > 1;
                    if takeovers.iter().any(|takeover| takeover.contains(&at) && is_contested(takeover)) {
                        with_log.remove(&node);
                    }
                }
                _ => {}
            }
        }
        losses
    }

    /// "A node serves only while it is in contact with at least N members". Returns whether a fault can cost the key's
    /// owner that contact: by itself, or together with another node's absence.
    fn may_cost_quorum(&self, key: &KeyHistory, fault: Fault, period: &Period) -> bool {
        let felt = until_recovered(period);
        let is_long = period.end - period.start >= QUORUM_TTL / 2 || outlasts_lease(fault, period);
        let hits_owner = fault == Fault::RegistryDown || comes_between(fault, &self.recent_owners(key, &felt));
        let others =
            self.failures().into_iter().filter(|it| it.fault != fault).map(|it| it.period.start..it.settled_at);
        let is_second =
            others.chain(self.fewer_members_than(self.world.plan.min_members + 1)).any(|it| overlap(&it, &felt));
        let is_wide = matches!(fault, Fault::Split { minority } if !minority.is_power_of_two());
        (breaks_links(fault) || cuts_registry(fault)) && is_long && (hits_owner || is_second || is_wide)
    }

    /// "Even with the log, the node can lose keys that another node took over, or tried to, in the last seconds before
    /// they came to this one." Returns those seconds: from a takeover of the key until the links have been healthy for
    /// long enough (Q3).
    fn unannounced_takeovers(&self, key: &KeyHistory) -> Vec<Period> {
        let until_heard = |takeover: Period| {
            let failures = self.periods_of(|fault| (0..NODES_MAX).any(|node| fails_node(fault, node)));
            let heard = failures.fold(takeover.end + POSITION_DELAY, |heard, failure| match failure.start < heard {
                true => heard.max(until_recovered(&failure).end + POSITION_DELAY),
                false => heard,
            });
            takeover.start..heard
        };
        // No consent counts before its node has run for a while (Q2).
        let formation = QUORUM_TTL..self.formation().end;
        self.lost_owners(key).chain([formation]).map(until_heard).collect()
    }
}
