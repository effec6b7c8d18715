//! [`QuorumVoter`] remembers what this node has promised its peers under `min_members` (Q1 to Q3).
//!
//! Any two quorums share a node. So among the nodes that consent to a takeover, one knows whether the previous owner
//! may still be serving. Likewise, among the nodes that later vouch for that owner, one knows of the takeover.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use parking_lot::Mutex;

use super::{
    QUORUM_TTL,
    consent_log::ConsentLog,
    given_consents::{ClaimerId, GivenConsent, GivenConsents},
};
use crate::{
    Moment,
    message::{Consent, Coverage, LogPosition, Testimony},
    placement::SlotSet,
    types::HybridTime,
};

/// How long a node is remembered after this one has vouched for it: longer than a confirmation and the longest lease.
const VOUCHED_RETENTION: Duration = Duration::from_secs(120);

/// A node's name and incarnation.
pub(crate) type NodeRun = (Arc<str>, u32);

pub(crate) struct QuorumVoter {
    started_at: Moment,
    vouches: Mutex<BTreeMap<NodeRun, LastVouch>>,
    /// The consents of this run.
    takeovers: Mutex<GivenConsents<Moment>>,
    /// The consents of all runs, if the node has a disk.
    log: OnceLock<Arc<ConsentLog>>,
}

/// The last time that this node has vouched for a peer.
#[derive(Clone, Copy)]
pub(crate) struct LastVouch {
    pub(crate) at: Moment,
    /// This node's latest timestamp at that time, which was no earlier than the one in the peer's request.
    pub(crate) reading: HybridTime,
}

impl QuorumVoter {
    pub(super) fn new(now: Moment) -> Self {
        Self { started_at: now, vouches: Mutex::default(), takeovers: Mutex::default(), log: OnceLock::new() }
    }

    /// Returns the consent log, which the first call opens.
    pub(crate) fn open_log(&self, open: impl FnOnce() -> ConsentLog) -> Arc<ConsentLog> {
        self.log.get_or_init(|| Arc::new(open())).clone()
    }

    /// Returns why the consent log can't be written.
    pub(crate) fn log_failure(&self) -> Option<String> {
        self.log.get()?.failure()
    }

    /// Vouches for `node`, and tells it which takeovers by other nodes this one has consented to `within` the last
    /// while. The log answers for the part of that time before this run, with the consents `after` a position that
    /// `node` has heard.
    pub(crate) fn vouch(
        &self,
        node: NodeRun,
        within: Duration,
        after: Option<LogPosition>,
        vouch: LastVouch,
    ) -> Testimony {
        let now = vouch.at;
        let asker = ClaimerId::of(&node);
        let mut vouches = self.vouches.lock();
        if !vouches.contains_key(&node) {
            vouches.retain(|_, last| now.since(last.at) < VOUCHED_RETENTION);
        }
        let last = vouches.entry(node).or_insert(vouch);
        *last = LastVouch { at: last.at.max(now), reading: last.reading.max(vouch.reading) };
        let recent = self.takeovers.lock().given_to_others(asker, |at| now.since(at) <= within);
        let log = self.log.get();
        let (consented, coverage) = if now.since(self.started_at) > within {
            (recent, Coverage::Memory)
        } else if let Some(logged) = log.zip(after).and_then(|(log, after)| log.consents_after(after, asker)) {
            (recent.union(&logged), Coverage::Log)
        } else {
            (recent, Coverage::Partial)
        };
        Testimony { consented, coverage, position: log.and_then(|log| log.announce()), ..Testimony::default() }
    }

    /// Returns a timestamp above all that were issued under the vouches from more than `within` ago (V2).
    pub(crate) fn limit_of_lapsed_clocks(&self, within: Duration, now: Moment) -> Option<HybridTime> {
        let vouches = self.vouches.lock();
        let lapsed = vouches.values().filter(|last| now.since(last.at) > within);
        let latest = lapsed.map(|last| last.reading).max()?;
        Some(HybridTime::before(latest.wall_ms() + QUORUM_TTL.as_millis() as u64 + 1, Duration::ZERO))
    }

    /// Consents at once to a takeover of `slots` by `claimer`. The future completes when that is logged, and names the
    /// nodes that this one has vouched for `within` the last while. The consent counts only if this node has run for that
    /// long.
    pub(crate) fn consent(
        &self,
        claimer: &NodeRun,
        slots: SlotSet,
        within: Duration,
        now: Moment,
    ) -> impl Future<Output = Consent> {
        let claimer = ClaimerId::of(claimer);
        let vouches = self.vouches.lock();
        // No takeover rests on a consent that doesn't count, so no peer needs to forfeit for it.
        let has_run_long_enough = now.since(self.started_at) > within;
        if has_run_long_enough {
            self.takeovers.lock().add(GivenConsent { stamp: now, claimer: Some(claimer), slots: slots.clone() });
        }
        let recent = vouches.iter().filter(|(_, last)| now.since(last.at) <= within);
        let vouched_for = recent.map(|(node, _)| node.clone()).collect();
        async move {
            let is_complete = match self.log.get() {
                Some(log) if has_run_long_enough && !slots.is_empty() => log.append(claimer, &slots).await,
                _ => has_run_long_enough,
            };
            let is_unsaved = has_run_long_enough && !is_complete && self.log_failure().is_some();
            Consent { vouched_for, is_complete, is_unsaved, ..Consent::default() }
        }
    }
}
