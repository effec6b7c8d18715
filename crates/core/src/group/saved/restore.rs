//! Ends the wait of a group's withheld slots: with their saved values, or once there can be none (N4).

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures_util::{StreamExt, future::join_all};
use tokio::{
    task::yield_now,
    time::{Instant, timeout},
};

use super::{
    GroupSaving, previous_release,
    verdict::{MemberReports, SavedVerdict},
};
use crate::{
    Excerpt, Key, MemberState,
    cluster::{Backoff, CallFailure::Unanswered, CallResult, fan_out},
    group::moves::page::TRANSFER_TIMEOUT,
    message::{EntryPage, InvalidationTarget, PageRequest, PendingInvalidation, ServiceReport, SourceId, call},
    placement::SlotSet,
    types::HybridTime,
};

/// How long a member may take for its report, which can have a whole backlog of invalidations.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long requests and the node's readiness wait for the other members. That covers a start with a quorum.
const REQUEST_WAIT: Duration = Duration::from_secs(8);

/// How long a node with its quorum waits for members that it does not list. Machines that are switched on together are
/// up by then, and a cluster that was shrunk meanwhile has to serve again.
const ABSENT_MEMBER_WAIT: Duration = Duration::from_secs(120);

/// How often a node asks while it refuses none of its own slots, and only other members' slots stay withheld.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

/// The keys whose invalidations the members are still repeating, each with the time up to which those apply.
type InvalidatedKeys = HashMap<Key, HybridTime>;

/// One attempt to decide about the withheld slots.
struct RestoreRound {
    slots: SlotSet,
    reports: MemberReports,
    invalidated: InvalidatedKeys,
    /// Whether the node had its quorum and its share of the slots, so that the members that run have been asked.
    is_in_cluster: bool,
    /// Whether a member that may be starting has not answered.
    has_silent_member: bool,
    /// Whether a member has stopped answering during its drain, in this round or an earlier one. It may be restarting.
    has_seen_stop: bool,
}

impl GroupSaving {
    /// Runs until no slot is withheld. `pending` returns the invalidations that this node is repeating.
    pub(crate) async fn restore(&self, pending: impl Fn() -> Vec<PendingInvalidation>) {
        let contents = &self.moves.contents;
        let (began, mut waited, mut backoff) = (Instant::now(), Duration::ZERO, Backoff::default());
        // A repeat may find its key missing on another node and end, so each is remembered once it was seen.
        let (mut invalidated, mut has_seen_stop) = (InvalidatedKeys::new(), false);
        while !contents.withheld().is_empty() && !contents.is_closed() && !self.cluster.contact().has_ended() {
            let round_began = Instant::now();
            let restorable = self.restorable();
            contents.begin_restoring(&restorable);
            // A purge that came just before has not ended that.
            contents.cancel_restoring(&restorable.difference(&self.restorable()));
            let round = self.ask_members(invalidated, has_seen_stop, &pending).await;
            let verdict = round.reports.judge(&round.slots);
            let is_slow = began.elapsed() >= REQUEST_WAIT;
            self.decide(&round, verdict, is_slow, waited >= ABSENT_MEMBER_WAIT).await;
            if !contents.withheld().is_empty() {
                let is_idle = is_slow && contents.withheld().is_disjoint(self.cluster.view().own_slots());
                let delay = if is_idle { IDLE_INTERVAL } else { backoff.next_delay(&self.cluster) };
                let has_new_slots =
                    self.ownership.wait_until(|_| !self.restorable().difference(&restorable).is_empty());
                let _is_due = timeout(delay, has_new_slots).await;
            }
            if round.is_in_cluster {
                waited += round_began.elapsed().min(REPORT_TIMEOUT + IDLE_INTERVAL);
            }
            (invalidated, has_seen_stop) = (round.invalidated, round.has_seen_stop);
            invalidated.retain(|key, _| round.slots.contains(self.cache.slot_of(key)));
        }
        if contents.withheld().is_empty() {
            let state = &mut *self.state.lock();
            state.blocks = None;
            state.stats.awaited_slots = 0;
        }
    }

    /// Returns the withheld slots that this node has acquired, and whose values are not coming from another node.
    fn restorable(&self) -> SlotSet {
        let contents = &self.moves.contents;
        let acquired = self.ownership.claims().ready_for_values().intersection(self.cluster.view().own_slots());
        let without_source = if self.copies.is_some() { contents.searching() } else { contents.complete() };
        let slots = acquired.intersection(&without_source).intersection(&contents.withheld());
        // The first proof drops the entries of a strong group (C6).
        if self.cache.is_strong() {
            slots.iter().filter(|it| self.authority.has_authority(*it)).collect()
        } else {
            slots
        }
    }

    async fn ask_members(
        &self,
        mut invalidated: InvalidatedKeys,
        mut has_seen_stop: bool,
        pending: impl Fn() -> Vec<PendingInvalidation>,
    ) -> RestoreRound {
        let (cluster, slots) = (&self.cluster, self.moves.contents.withheld());
        let view = cluster.view();
        let is_in_cluster = view.is_serving() && cluster.has_quorum();
        let own = self.report(&slots);
        let last_run = previous_release::last_run(&own.record);
        let mut reports = vec![(cluster.name().clone(), own)];
        let call = call::absence(self.cache.peer_name().clone(), last_run, slots.clone());
        let mut peers = view.peer_names();
        peers.retain(|peer| peer != cluster.name());
        let mut replies = cluster.ask_all(peers, call, REPORT_TIMEOUT);
        let mut has_silent_member = false;
        while let Some((peer, reply)) = replies.next().await {
            has_silent_member |= matches!(reply, Err(Unanswered(_)));
            has_seen_stop |= reply.is_err() && view.member(&peer).is_some_and(|it| it.state == MemberState::Draining);
            let Ok(mut absence) = reply else { continue };
            let report = absence.service.take();
            let report =
                report.map_or_else(|| previous_release::to_service_report(&peer, last_run, &absence), |it| *it);
            if self.apply(absence.pending, &mut invalidated) && self.marks.merge(&report.record.marks).is_ok() {
                reports.push((peer, report));
            }
            // A silent member must not delay a node that joins a running cluster.
            if !cluster.failover.has_fixed_members() && are_all_settled(&reports, &slots) {
                break;
            }
        }
        // A stopping peer may have left its backlog to this node.
        if !self.apply(pending(), &mut invalidated) {
            reports.clear();
        }
        RestoreRound {
            slots,
            reports: MemberReports(reports),
            invalidated,
            is_in_cluster,
            has_silent_member,
            has_seen_stop,
        }
    }

    /// Applies invalidations that have yet to arrive, because the values must not be served until then. Returns `false`
    /// if one has a time that is far ahead.
    fn apply(&self, pending: Vec<PendingInvalidation>, invalidated: &mut InvalidatedKeys) -> bool {
        let mut marks = Vec::new();
        for PendingInvalidation { target, cutoff, cutoff_max, .. } in pending {
            match target {
                InvalidationTarget::Key(key) => {
                    let until = invalidated.entry(key).or_default();
                    *until = cutoff_max.max(*until);
                }
                InvalidationTarget::Marks(raised) => marks.extend(raised.into_iter().map(|mark| (mark, cutoff))),
            }
        }
        self.marks.merge(&marks).is_ok()
    }

    /// Restores the slots whose values are current, and opens those for which waiting is of no use.
    async fn decide(&self, round: &RestoreRound, verdict: SavedVerdict, is_slow: bool, is_overdue: bool) {
        let SavedVerdict { current, mut unconfirmed, mut missing } = verdict;
        let (contents, reports, view) = (&self.moves.contents, &round.reports, self.cluster.view());
        let is_fixed = self.cluster.failover.has_fixed_members();
        let has_heard_cluster = round.is_in_cluster && reports.0.len() >= self.cluster.min_members();
        // A snapshot without values is not worth an outage until a listed member returns.
        let (blocks, unused) = self.unused_values();
        let valueless = if is_fixed && blocks.is_none_or(|it| it.is_empty()) { unused } else { SlotSet::default() };
        unconfirmed.remove_all(&valueless);

        let saved = SlotSet::union_of(current.iter().map(|(_, slots)| slots)).union(&unconfirmed);
        let unsaved = round.slots.difference(&saved);
        let settled = unsaved.intersection(&reports.settled());
        let unknown = unsaved.difference(&settled);
        // The slots of a static list stay with their owners, so only a backup can have saved another member's.
        let may_have_keepers = !is_fixed || self.copies.is_some() && self.cluster.needs_quorum();
        let keepers = if may_have_keepers && !unknown.is_empty() { reports.absent_keepers() } else { [].into() };
        // A listed member keeps its slots however long it is down, so its absence is an outage anyway.
        let is_listed = |member: &Arc<str>| is_fixed && view.lists(member);
        let mut given_up = SlotSet::default();
        if has_heard_cluster && is_overdue && !missing.iter().any(is_listed) {
            given_up = unconfirmed.intersection(&contents.restoring());
        }
        let mut empty = settled.union(&given_up);
        if has_heard_cluster && !may_have_keepers {
            empty.insert_all(&unknown.intersection(&valueless));
        }
        // A new node has no record of the members, any of which may bring values.
        let has_heard_keepers = keepers.is_empty() && (is_slow || !round.has_silent_member && !round.has_seen_stop);
        if has_heard_cluster && (has_heard_keepers || is_overdue) {
            empty.insert_all(&unknown);
            if !keepers.is_empty() {
                given_up.insert_all(&unknown.intersection(view.own_slots()));
            }
        }
        missing.extend(keepers);
        let missing = Vec::from_iter(missing);
        self.open_without_values(reports, &empty, &given_up, &missing);

        let awaited = contents.withheld().difference(&SlotSet::union_of(current.iter().map(|(_, slots)| slots)));
        self.refuse_requests(&if is_slow { awaited } else { SlotSet::default() }, missing);
        if has_heard_cluster {
            self.fetch_current(round, current).await;
        }
    }

    /// Opens the `empty` slots, and reports the values that this loses. Those that were `given_up` have waited in vain.
    fn open_without_values(&self, reports: &MemberReports, empty: &SlotSet, given_up: &SlotSet, missing: &[Arc<str>]) {
        let empty = empty.intersection(&self.moves.contents.withheld());
        let (group, mut dropped) = (self.cache.name(), self.cache.slots_in_use(&given_up.intersection(&empty)));
        if !dropped.is_empty() {
            let (slots, missing) = (dropped.len(), missing.join(", "));
            tracing::error!(%group, slots, missing = %Excerpt(&missing), "saved values are lost, because members have not returned");
        }
        let outdated = self.cache.slots_in_use(&self.unfetched(reports).intersection(&empty).difference(&dropped));
        if !outdated.is_empty() {
            tracing::error!(
                %group,
                slots = outdated.len(),
                "saved values are dropped, because other nodes have served their keys since, or too few can rule that out"
            );
            dropped.insert_all(&outdated);
        }
        if let Some(copies) = &self.copies {
            let unreported = empty.difference(&reports.settled()).difference(&dropped);
            copies.expect_values(&unreported.intersection(&reports.labelled()));
        }
        let mut state = self.state.lock();
        state.stats.lost_slots += dropped.len() as u64;
        // The other side of a split may ask only after this node's saved values are gone from its record.
        let rivalled = reports.outdated_by_own_values().intersection(&empty);
        state.record.served.raise(&rivalled, self.cluster.next_version().reading());
        drop(state);
        self.moves.changes.postpone_own_takeovers(&empty);
        self.moves.contents.stop_withholding(&empty);
    }

    /// Returns the slots of which only this node's snapshot has values. With copies, a member that remembers the stop has
    /// looked for the second copy, and has reported any loss itself.
    fn unfetched(&self, reports: &MemberReports) -> SlotSet {
        let state = self.state.lock();
        let has_second_copy = |at| {
            let remembers = reports.0.iter().skip(1).any(|(_, report)| report.record.name_at(at).is_some());
            self.copies.is_some() && remembers
        };
        let own = state.record.saved.iter().filter(|saved| saved.label.is_none() && !has_second_copy(saved.view.at));
        let has_values = state.blocks.as_ref().is_some_and(|blocks| !blocks.is_empty());
        SlotSet::union_of(own.filter(|_| has_values).map(|saved| &saved.slots)).difference(&state.fetched)
    }

    fn refuse_requests(&self, awaited: &SlotSet, missing_members: Vec<Arc<str>>) {
        let own = awaited.intersection(self.cluster.view().own_slots());
        let awaited_slots = self.cache.slots_in_use(&own).len();
        self.moves.contents.refuse_withheld(awaited);
        let stats = &mut self.state.lock().stats;
        if stats.awaited_slots == 0 && awaited_slots > 0 {
            let (group, missing) = (self.cache.name(), missing_members.join(", "));
            tracing::warn!(%group, missing = %Excerpt(&missing), "the saved values are used once more members run");
        }
        stats.awaited_slots = awaited_slots;
        stats.missing_members = missing_members;
    }

    async fn fetch_current(&self, round: &RestoreRound, mut current: Vec<(Arc<str>, SlotSet)>) {
        // Without a quorum, two nodes can hold a slot for a moment. Each would miss the deletes of the other.
        let contested = round.reports.restoring_elsewhere(self.cluster.name());
        let restoring = self.moves.contents.restoring().difference(&contested);
        current.iter_mut().for_each(|(_, slots)| *slots = slots.intersection(&restoring));
        current.retain(|(_, slots)| !slots.is_empty());
        if current.is_empty() {
            return;
        }
        // Each member that has confirmed the values may be the only one with a mark that applies to them.
        let peers = round.reports.0.iter().skip(1).map(|(peer, _)| peer);
        let exchanged: Vec<bool> = fan_out(peers, |peer| self.marks.exchange_with(peer)).collect().await;
        if exchanged.contains(&false) {
            return;
        }
        let fetch = async |(keeper, slots): &(Arc<str>, SlotSet)| {
            if let Err(error) = self.fetch(keeper, slots, &round.invalidated).await {
                tracing::debug!(keeper = %Excerpt(keeper), %error, "failed to fetch saved values");
            }
        };
        join_all(current.iter().map(fetch)).await;
    }

    /// Stores the values of `slots` from the snapshot of `keeper`, and opens those that this node still holds. The
    /// keeper drops nothing before that, so the next owner of any other slot starts again.
    async fn fetch(&self, keeper: &str, slots: &SlotSet, invalidated: &InvalidatedKeys) -> CallResult<()> {
        let (contents, began) = (&self.moves.contents, Instant::now());
        let (mut next, mut values) = (Some(0), 0_u64);
        while let Some(position) = next {
            if self.cluster.contact().has_ended() {
                return Ok(());
            }
            let request = PageRequest::Next { slots: slots.clone(), position };
            let page: EntryPage;
            (page, next) = if *keeper == **self.cluster.name() {
                self.page(request).await?
            } else {
                let call = call::fetch_page(self.cache.peer_name().clone(), SourceId::Saved, request);
                self.cluster.ask(keeper, call, TRANSFER_TIMEOUT).await?
            };
            for entry in &page.entries {
                if invalidated.get(&entry.key).is_none_or(|until| entry.meta.version.reading() > *until) {
                    let slot = self.cache.slot_of(&entry.key);
                    let store = || values += u64::from(self.moves.install(entry, self.cache.now()));
                    self.cache.loads().with_key_locked(&entry.key, || contents.if_restoring(slot, store));
                }
            }
            yield_now().await;
        }
        let held = slots.intersection(&self.ownership.unclaimed());
        let opened = contents.finish_restoring(&held, |key| self.cache.slot_of(key));
        let (group, ms) = (self.cache.name(), began.elapsed().as_millis() as u64);
        tracing::info!(%group, from = %Excerpt(keeper), slots = opened.len(), entries = values, ms, "restarted warm");
        Ok(())
    }
}

fn are_all_settled(reports: &[(Arc<str>, ServiceReport)], slots: &SlotSet) -> bool {
    let settled = SlotSet::union_of(reports.iter().map(|(_, report)| &report.settled));
    slots.difference(&settled).is_empty() && reports.iter().all(|(_, report)| report.record.saved.is_empty())
}
