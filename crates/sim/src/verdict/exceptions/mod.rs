//! [`Exceptions`]: what the documentation does not promise, narrowed to the periods of a run in which it applies.
//!
//! Each method is one exception, and quotes the documented limit that allows it. Nothing else may excuse a failure. The
//! limits are in `docs/concepts/consistency.md`, `docs/reference/failures.md` and the pages that they link to. Limits
//! that cite a rule's code are in `docs/internals/protocol.md`.

mod copies;
mod failover;
mod loads;
mod losses;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use larder_core::{MemberState, health::BACK_OFF_MAX, lock::LOCK_TTL_MAX, placement::Slot};

use crate::{
    check::{Allowances, OpKind, Operation, Outcome, Period, overlap},
    plan::{Backing, Discovery, Fault, HARD_TIMEOUT, HOT_LEASE, LEASE_TTL, NODES_MAX},
    workload::{History, KeyHistory, Usage},
    world::{Event, TICK, World},
};

/// How long two sides take to merge once their views agree.
const MERGE_TIME: Duration = Duration::from_secs(1);

/// How long a handoff takes over healthy links.
const HANDOFF_TIME: Duration = Duration::from_millis(300);

/// How long a handoff lasts if the previous owner does not report its end (H1).
const HANDOFF_WINDOW: Duration = Duration::from_secs(30);

/// How long a node takes to give up on a claim or a request to the registry, and to repeat it.
const RETRY_TIME: Duration = Duration::from_millis(1_500);

/// How long a node with `min_members` serves without its peers.
const QUORUM_TTL: Duration = Duration::from_secs(2);

/// "A takeover waits for a write to each disk" (Q3). A slow one costs it another round of consents.
const CONSENT_TIME: Duration = Duration::from_millis(500);

/// How long a node waits for the reply to a push. The receiver rejects one that took longer (P8).
const PUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a miss waits for the previous owner before it goes to the origin (H1).
const PEEK_TIMEOUT: Duration = Duration::from_millis(50);

/// How long a new owner waits for a write that its predecessor has not reported (C2).
const GUARD_TIME: Duration = HARD_TIMEOUT.saturating_add(Duration::from_secs(1));

/// How long the nodes distrust each other's entries after a partition has healed (H2).
const DISTRUST_TIME: Duration = Duration::from_secs(30);

/// "Once the peer is back, it gets requests again within two seconds."
const RECONNECT_TIME: Duration = Duration::from_secs(2);

/// The reserved group whose name places a lock in its slot.
const LOCK_GROUP: &str = "!locks";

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
        let faults: Vec<(Fault, Period)> =
            world.plan.faults.iter().map(|it| (it.fault, it.start..it.felt_until() + 2 * TICK)).collect();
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
        if key.group.has_copies && key.usage != Usage::Lock { self.with_copies(key, allowances) } else { allowances }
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
            splits: if key.group.is_strong { Vec::new() } else { self.two_sides() },
            has_origin,
            // Times are accurate to a tick.
            ttl: key.ttl.filter(|_| !has_origin).map(|ttl| ttl - TICK..ttl + TICK),
            transits: self.moves(key).into_iter().map(|period| (period.clone(), self.transit_time(&period))).collect(),
        }
    }

    /// Returns the periods in which a key may move: from when a node gains or loses it in its own view, until the nodes
    /// agree and have handed it off.
    fn moves(&self, key: &KeyHistory) -> Vec<Period> {
        let until_settled = |at| {
            let agreed_at = self.disagreements.iter().find(|it| it.contains(&at)).map_or(at, |it| it.end);
            let delays = self.periods_of(breaks_links).filter(|it| overlap(it, &(at..agreed_at + HANDOFF_TIME)));
            at..delays.map(|it| it.end + RETRY_TIME).fold(agreed_at, Duration::max) + HANDOFF_TIME
        };
        self.owner_changes(key).into_iter().map(|(at, ..)| until_settled(at)).collect()
    }

    /// Returns when which node gained the key in its own view, or lost it there.
    fn owner_changes(&self, key: &KeyHistory) -> Vec<(Duration, usize, bool)> {
        let group = if key.usage == Usage::Lock { LOCK_GROUP } else { key.group.name };
        let (slot, mut owners) = (Slot::of(group, key.key.as_bytes()), BTreeSet::new());
        let changes = self.timeline.iter().filter_map(|(at, event)| match event {
            Event::View { node, slots, .. } if slots.contains(slot) => {
                owners.insert(node).then_some((*at, *node, true))
            }
            Event::View { node, .. } | Event::Stopped { node } => owners.remove(node).then_some((*at, *node, false)),
            _ => None,
        });
        changes.collect()
    }

    /// "A ttl counts from the arrival of its message, so it grows by the time in transit and never shrinks" (H1).
    fn transit_time(&self, during: &Period) -> Duration {
        let is_delayed = self.periods_of(breaks_links).any(|outage| overlap(&outage, during));
        if is_delayed { PUSH_TIMEOUT } else { self.healthy_latency() }
    }

    fn healthy_latency(&self) -> Duration {
        self.world.plan.jitter + 2 * TICK
    }

    /// Returns when a request may fail: during the failures that "Behaviour under failures" in
    /// `docs/reference/failures.md` lists for its kind. Joins, drains and jumps of a clock are none.
    pub(super) fn outages(&self, key: &KeyHistory, index: usize) -> Vec<Period> {
        let request = &key.operations[index];
        let has_origin = key.group.backing != Backing::None && key.usage != Usage::Lock;
        // If "the owner is killed" or out of reach, a get that can go to a stand-in still succeeds (S1).
        let has_stand_in = request.op == OpKind::Get
            && key.group.backing == Backing::Through
            && !key.group.is_strong
            && self.world.plan.min_members == 1;
        let is_slow = |fault| matches!(fault, Fault::Delay { .. } | Fault::Loss { .. } | Fault::Pause { .. });
        // A tag or group invalidation waits for every member, and any member may hold a write-behind key's replica.
        let needs_all = key.marks.iter().any(|(at, _)| *at == index) || key.group.backing == Backing::Behind;
        let is_needed = |_, node| needs_all || request.node == format!("n{node}");
        let mut outages = self.cluster_failures(key, |fault| !has_stand_in || is_slow(fault), is_needed);
        if !needs_all && key.usage != Usage::Lock {
            self.shorten_to_failover(key, &request.node, &mut outages);
        }
        if has_origin {
            let is_at_origin = key.usage == Usage::Register && key.group.backing == Backing::Through;
            let fails = |fault| fault == Fault::OriginDown || (fault == Fault::OriginLate && is_at_origin);
            outages.extend(self.periods_of(fails).map(|it| it.start..it.end + HARD_TIMEOUT));
        }
        let delay = GUARD_TIME + if self.needs_proof(key) { LEASE_TTL } else { Duration::ZERO };
        outages.extend(self.moves_during_several_changes(key).into_iter().map(|it| it.start..it.end + delay));
        outages.extend(self.inherited_guards(key, request));
        // "A transfer of the slot that may have copied its record" makes a write `indeterminate` (B1).
        if key.group.backing == Backing::Behind && matches!(request.op, OpKind::PutIf(..) | OpKind::PutIfAbsent(_)) {
            outages.extend(self.moves(key).into_iter().filter(|_| matches!(request.outcome, Outcome::Unknown(_))));
        }
        if key.usage == Usage::Lock {
            // A new cluster skips the quiet period only "if all members were declared new" (C4), and no joiner is.
            let joins = self.periods_of(|fault| matches!(fault, Fault::Join { .. }));
            outages.extend(joins.filter(|it| it.start < self.formation().end).map(|it| it.start..self.formation().end));
            // It also needs that "none has left or restarted" before the lock's first request with a proof.
            let is_granted = |it: &&Operation| matches!(it.outcome, Outcome::Granted(_));
            let first_grant = key.operations.iter().find(is_granted).map_or(Duration::MAX, |it| it.ended);
            let drains = self.drains().map(|(_, drain)| drain).filter(|_| self.needs_proof(key));
            let early_drains = drains.filter(|it| it.start < first_grant.min(LEASE_TTL + RETRY_TIME));
            // An owner that is still waiting has no locks to hand over, so each later move starts the wait again.
            let last_move = self.moves(key).last().map_or(Duration::ZERO, |it| it.end);
            outages.extend(early_drains.map(|it| it.start..it.end.max(last_move) + LEASE_TTL));
            // The wait for an earlier owner's locks is at most "60 s, the maximum TTL".
            outages.iter_mut().for_each(|outage| outage.end += LOCK_TTL_MAX);
            // With a registry, "an owner that reaches no other member refuses a longer TTL" (X1).
            if self.needs_proof(key) {
                let (pairs, failures) = (self.fewer_members_than(3), self.cluster_failures(key, |_| true, |_, _| true));
                let is_of_pair = |failure: &Period| {
                    pairs.iter().any(|pair| {
                        // A failure that only makes the cluster a pair leaves each owner a member.
                        pair.contains(&failure.start) && pair.start + 2 * TICK < failure.start
                    })
                };
                let limit = Duration::from_secs(13) + LEASE_TTL;
                outages
                    .extend(failures.into_iter().filter(is_of_pair).map(|it| it.start..it.end.min(it.start + limit)));
            }
        }
        outages.extend(self.waits_for_backups(key, request));
        outages.push(self.formation());
        // A new cluster's "first lock still waits for `lease_ttl`", and a slot that moves before then waits again (C6).
        if self.needs_proof(key) {
            let early_moves = self.moves(key).into_iter().filter(|it| it.start < LEASE_TTL + RETRY_TIME);
            outages.extend(early_moves.map(|it| it.start..it.end + LEASE_TTL));
        }
        outages.extend(self.takeover_wait(key).map(|since| since..Duration::MAX));
        outages
    }

    /// "An inherited guard lasts until its write is reported as finished, or for `hard_timeout` plus 1 s", and starts
    /// again "if the slot moves again meanwhile" (C2). Only a write of unknown outcome goes unreported.
    fn inherited_guards(&self, key: &KeyHistory, request: &Operation) -> Vec<Period> {
        let others = key.operations.iter().filter(|it| it.began != request.began);
        let writes = others.filter(|it| matches!(it.outcome, Outcome::Unknown(_)));
        let moves = self.moves(key);
        let guard = |write: &Operation| {
            let mut guard = None::<Period>;
            for step in &moves {
                if overlap(step, guard.as_ref().unwrap_or(&(write.began..write.ended))) {
                    guard = Some(guard.map_or(step.start, |it| it.start)..step.end + GUARD_TIME);
                }
            }
            guard
        };
        writes
            .filter(|_| key.usage == Usage::Register && key.group.backing != Backing::None)
            .filter_map(guard)
            .collect()
    }

    /// Returns the time in which a new cluster may not serve yet. With `min_members` it waits as for a takeover (Q2).
    fn formation(&self) -> Period {
        let takeover = QUORUM_TTL + HOT_LEASE + RETRY_TIME + CONSENT_TIME;
        let takeover = if self.world.plan.min_members > 1 { takeover } else { Duration::ZERO };
        Duration::ZERO..self.world.plan.faults[0].start.max(takeover)
    }

    /// "If no side has N nodes, the whole cluster stops serving." Returns when too few nodes were running and not
    /// draining.
    fn lacks_quorum(&self) -> Vec<Period> {
        // The first period is the cluster's start.
        self.fewer_members_than(self.world.plan.min_members).split_off(1)
    }

    fn fewer_members_than(&self, count: usize) -> Vec<Period> {
        let (mut members, mut since, mut periods) = (BTreeSet::new(), Some(Duration::ZERO), Vec::new());
        for (at, event) in &self.timeline {
            match event {
                Event::View { node, slots, .. } if !slots.is_empty() => drop(members.insert(node)),
                Event::View { node, .. } | Event::Stopped { node } => drop(members.remove(node)),
                _ => continue,
            }
            if members.len() < count {
                // A view is recorded after the tick in which it has begun to fail requests.
                since.get_or_insert(at.saturating_sub(2 * TICK));
            } else {
                periods.extend(since.take().map(|since| since..*at));
            }
        }
        periods.extend(since.map(|since| since..Duration::MAX / 2));
        periods
    }

    /// Returns each drain, from its start until its node has stopped.
    fn drains(&self) -> impl Iterator<Item = (Fault, Period)> {
        self.faults.iter().filter_map(|(fault, period)| {
            let Fault::Drain { node, .. } = *fault else { return None };
            let is_stop = |event: &Event| matches!(event, Event::Stopped { node: stopped } if *stopped == node);
            let (stopped_at, _) = self.timeline.iter().find(|(at, event)| *at >= period.start && is_stop(event))?;
            Some((*fault, period.start..*stopped_at))
        })
    }

    fn needs_proof(&self, key: &KeyHistory) -> bool {
        self.world.plan.discovery == Discovery::Registry && (key.group.is_strong || key.usage == Usage::Lock)
    }

    /// "Several changes at once can still cost a few slots." Returns the key's moves that began while two nodes were
    /// joining or stopping. A node has joined once all list it as serving, and stopped once none lists it.
    fn moves_during_several_changes(&self, key: &KeyHistory) -> Vec<Period> {
        let first = |from: Duration, is_wanted: &dyn Fn(&Event) -> bool| {
            // A change that has not ended lasts for the rest of the run.
            let end = self.timeline.iter().find(|(at, event)| *at >= from && is_wanted(event));
            let at = end.map_or(self.world.now(), |it| it.0);
            self.disagreements.iter().find(|it| it.contains(&at)).map_or(at, |it| it.end)
        };
        let changes = self.timeline.iter().filter_map(|(at, event)| match *event {
            Event::Began(Fault::Drain { node, .. }) => {
                Some((node, *at..first(*at, &|it| matches!(it, Event::Stopped { node: other } if *other == node))))
            }
            Event::Started { node } => {
                let serves = |it: &Event| match it {
                    Event::View { node: other, slots, .. } => *other == node && !slots.is_empty(),
                    Event::Stopped { node: other } => *other == node,
                    _ => false,
                };
                Some((node, *at..first(*at, &serves)))
            }
            _ => None,
        });
        let changes: Vec<_> = changes.collect();
        // A node's restart follows its drain, but a drain can interrupt its join.
        let interrupts = |join: &Period, node| {
            self.drains().any(|(fault, drain)| {
                fault.restarted_node() == Some(node) && join.start < drain.start && drain.start <= join.end
            })
        };
        let is_concurrent = |(node, period): &&(usize, Period)| {
            interrupts(period, *node) || changes.iter().any(|(other, during)| other != node && overlap(period, during))
        };
        let mut moves = self.moves(key);
        moves.retain(|it| {
            let mut concurrent = changes.iter().filter(is_concurrent);
            it.start >= self.world.plan.faults[0].start
                && concurrent.any(|(_, period)| (period.start..=period.end).contains(&it.start))
        });
        moves
    }

    /// Returns the failures of nodes, links and the registry, each until the cluster has got over it.
    ///
    /// The failure of one node or its links counts only if the key moves meanwhile, or if that node owns the key or
    /// `is_needed` for another reason.
    fn cluster_failures(
        &self,
        key: &KeyHistory,
        matters: impl Fn(Fault) -> bool,
        is_needed: impl Fn(Fault, usize) -> bool,
    ) -> Vec<Period> {
        let plan = &self.world.plan;
        let failures = self.faults.iter().filter(|(fault, period)| match *fault {
            _ if !matters(*fault) => false,
            Fault::Crash { .. } => true,
            // A node without a quorum stops without a handoff.
            Fault::Drain { .. } => {
                plan.discovery == Discovery::Static || period.start < self.formation().end && plan.min_members > 1
            }
            // Eventual groups "keep their last view while etcd or Consul is down", until the members change.
            fault if cuts_registry(fault) && !breaks_links(fault) && !self.needs_proof(key) => {
                let drains = self.periods_of(|fault| matches!(fault, Fault::Drain { .. }));
                let period = period.start..period.end + LEASE_TTL;
                drains.chain(self.disagreements.iter().cloned()).any(|change| overlap(&change, &period))
            }
            fault => breaks_links(fault) || cuts_registry(fault),
        });
        // A strong group waits for a proof to expire (C6), and a takeover for a quorum to lapse (Q2).
        let proof = if self.needs_proof(key) { LEASE_TTL } else { Duration::ZERO };
        let lapse = if plan.min_members > 1 { QUORUM_TTL } else { Duration::ZERO };
        let until_merged = |mut end: Duration| {
            for disagreement in &self.disagreements {
                end = if disagreement.start <= end { end.max(disagreement.end + MERGE_TIME) } else { end };
            }
            end
        };
        let until_over = |failure: Period| {
            let over_at = |end| until_merged(end + RECONNECT_TIME) + proof + lapse + HOT_LEASE;
            // A drain that meets a failure may run out of time, and "can cost as much as a crash".
            self.drains().fold(failure.start..over_at(failure.end), |outage, (_, drain)| {
                if overlap(&drain, &outage) { outage.start..outage.end.max(over_at(drain.end)) } else { outage }
            })
        };
        let failures: Vec<_> = failures.map(|(fault, period)| (*fault, until_over(period.clone()))).collect();
        let (moves, changes) = (self.moves(key), self.owner_changes(key));
        // A miss also needs the previous owner, for as long as their handoff lasts (H1).
        let owns_at = |node, time| {
            let is_recent = |lost_at| lost_at >= plan.faults[0].start && time <= lost_at + HANDOFF_WINDOW;
            changes.iter().rfind(|it| it.1 == node && it.0 <= time).is_some_and(|it| it.2 || is_recent(it.0))
        };
        let concerns_key = |(fault, outage): &&(Fault, Period)| {
            let failed: Vec<_> = (0..NODES_MAX).filter(|node| fails_node(*fault, *node)).collect();
            let all = failures.iter().map(|it| it.1.clone()).chain(self.drains().map(|it| it.1));
            let is_alone = all.filter(|it| overlap(it, outage)).count() == 1 && outage.start >= self.formation().end;
            let is_wide_split = matches!(fault, Fault::Split { .. }) && failed.len() > 1;
            failed.is_empty()
                || failed.iter().any(|&node| owns_at(node, outage.start) || is_needed(*fault, node))
                || moves.iter().any(|it| overlap(it, outage))
                // Together with a second failure, it can cost any node its quorum (Q1) or its proof (A1).
                || (plan.min_members > 1 || self.needs_proof(key)) && (!is_alone || is_wide_split)
        };
        let failures = failures.iter().filter(concerns_key).map(|(_, outage)| outage.clone());
        failures.chain(self.lacks_quorum().into_iter().map(until_over)).collect()
    }

    /// If a joiner serves before it has reconciled with a node, "that node's running loads are not cached" (W5).
    /// Returns which node first listed a member as serving when, if it had only just learned of that member.
    fn hasty_joins(&self) -> Vec<(usize, Duration)> {
        let (mut listed_at, mut serving, mut joins) = (BTreeMap::new(), BTreeSet::new(), Vec::new());
        for (at, event) in &self.timeline {
            let Event::View { node, members, .. } = event else { continue };
            for &(member, state, incarnation) in members {
                let since = *listed_at.entry((node, member, incarnation)).or_insert(*at);
                let is_new = state == MemberState::Serving && serving.insert((node, member, incarnation));
                joins.extend((is_new && *at <= since + 2 * self.healthy_latency() + TICK).then_some((*node, *at)));
            }
        }
        joins
    }

    /// If "a link is down, an owner has just died, or the nodes disagree about the members", then "a get is stale by at
    /// most `hot_lease`, plus the time until the nodes agree again." With `min_members`, only the lease remains, and
    /// "2 s" more after a tag or group invalidation, which does not wait for a removed node.
    fn stale_gets(&self, key: &KeyHistory) -> Vec<(Period, Duration)> {
        let until_lapse = if key.usage == Usage::Row { QUORUM_TTL } else { Duration::ZERO };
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
        let failovers = self.prompt_failovers(key);
        let is_exempt = |period: &Period| failovers.iter().any(|(_, failover)| failover.contains(&period.start));
        outages.chain(disagreements).filter(|(period, _)| !is_exempt(period)).map(with_lease).collect()
    }

    /// After a double failure, a write-behind group fails "for as long as two members are missing, or one that may not be
    /// skipped. `larder takeover` ends the wait." No operator runs that here, so it lasts if a member is gone for good.
    ///
    /// Returns when that wait began. The key's owner must have had to recover its records, and have missed the member's drain because one of the
    /// two failed meanwhile, or because another node was missing too.
    pub(super) fn takeover_wait(&self, key: &KeyHistory) -> Option<Duration> {
        let mut probes = key.operations.iter().filter(|it| it.began > self.world.plan.faults_end());
        if key.has_recovered || !probes.any(|it| it.summary.contains("take over without them")) {
            return None;
        }
        let (gained_at, owner, _) = self.owner_changes(key).into_iter().rfind(|(.., has_gained)| *has_gained)?;
        let departures = self.drains().filter(|(fault, _)| matches!(fault, Fault::Drain { returns: false, .. }));
        let waits = departures.filter_map(|(_, drain)| {
            let failures = self.faults.iter().filter(|(second, period)| {
                let has_to_recover = gained_at >= drain.start.min(period.start) || fails_node(*second, owner);
                has_to_recover && (0..NODES_MAX).any(|node| fails_node(*second, node))
            });
            let mut failures = failures.map(|(_, period)| until_recovered(period)).chain(self.lacks_quorum());
            failures.any(|failure| overlap(&failure, &drain)).then_some(drain.start)
        });
        waits.min()
    }

    /// "Without a quorum, if a cluster splits into sides with different member lists, both sides accept writes."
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

    /// "A delayed write can overwrite a newer one at the origin", unless it fences. Returns when a pause, a split or a
    /// late origin first made that happen to the key, which is checked only until then.
    fn unfenced_overwrite(&self, key: &KeyHistory) -> Option<Duration> {
        let mut log = self.world.origin.log();
        log.retain(|applied| applied.key.as_bytes() == key.key.as_bytes());
        let at = log.windows(2).find(|pair| pair[1].version < pair[0].version)?[1].at;
        let delays = self.periods_of(|fault| matches!(fault, Fault::Pause { .. } | Fault::OriginLate));
        delays.chain(self.two_sides()).any(|delay| (delay.start..delay.end + HARD_TIMEOUT).contains(&at)).then_some(at)
    }

    /// Write-behind writes "survive the failure of one node at a time, and `kill -9` of all nodes". Returns when one copy
    /// of the key was first lost with its disk while a node with another copy failed too. The key is checked only until
    /// then.
    fn double_failure(&self, key: &KeyHistory) -> Option<Duration> {
        let second_failures = self.timeline.iter().filter_map(|(at, event)| {
            let Event::CopyLost { node, key: lost, holders } = event else { return None };
            let is_the_crash = |fault| matches!(fault, Fault::Crash { node: crashed, .. } if crashed == *node);
            let loss = until_recovered(&self.periods_of(is_the_crash).find(|crash| crash.contains(at))?);
            let failures = self.periods_of(|fault| holders.iter().any(|holder| fails_node(fault, *holder)));
            // A node that stops without a quorum can neither flush its copy nor hand it over (Q1).
            let stops = self.drains().filter(|(fault, drain)| {
                fault.restarted_node().is_some_and(|node| holders.contains(&node))
                    && self.lacks_quorum().iter().any(|lapse| lapse.contains(&drain.end))
            });
            let failures = failures.chain(stops.map(|(_, drain)| drain.end..drain.end));
            let other = failures.map(|it| until_recovered(&it)).find(|other| overlap(other, &loss))?;
            (lost.as_bytes() == key.key.as_bytes()).then_some(other.start.max(loss.start))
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
