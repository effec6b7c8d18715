//! [`QuorumWitness`] remembers what this node has promised its peers under `min_members` (Q1 to Q3).
//!
//! Any two quorums share a node. So among the nodes that consent to a takeover, one knows whether the previous owner
//! may still be serving. Likewise, among the nodes that later vouch for that owner, one knows of the takeover.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use parking_lot::Mutex;

use super::{consent_log::ConsentLog, takeovers::Takeovers};
use crate::{
    Moment,
    message::{Consent, Coverage, LogPosition, Testimony},
    placement::SlotSet,
};

/// How long a node is remembered after this one has vouched for it: longer than a confirmation and the longest lease.
const VOUCHED_RETENTION: Duration = Duration::from_secs(120);

/// A node's name and incarnation.
pub(crate) type NodeRun = (Arc<str>, u32);

pub(crate) struct QuorumWitness {
    started_at: Moment,
    vouched_at: Mutex<BTreeMap<NodeRun, Moment>>,
    /// The consents of this run.
    takeovers: Mutex<Takeovers<Moment>>,
    /// The consents of all runs, if the node has a disk.
    log: OnceLock<Arc<ConsentLog>>,
}

impl QuorumWitness {
    pub(super) fn new(now: Moment) -> Self {
        Self { started_at: now, vouched_at: Mutex::default(), takeovers: Mutex::default(), log: OnceLock::new() }
    }

    /// Returns the consent log, which the first call opens.
    pub(crate) fn open_log(&self, open: impl FnOnce() -> ConsentLog) -> Arc<ConsentLog> {
        self.log.get_or_init(|| Arc::new(open())).clone()
    }

    /// Returns why the consent log can't be written.
    pub(crate) fn log_failure(&self) -> Option<String> {
        self.log.get()?.failure()
    }

    /// Vouches for `node`, and tells it which takeovers this node has consented to `within` the last while. The log
    /// answers for the part of that time before this run, with the consents `after` a position that `node` has heard.
    pub(crate) fn vouch(&self, node: NodeRun, within: Duration, after: Option<LogPosition>, now: Moment) -> Testimony {
        let mut vouched_at = self.vouched_at.lock();
        if !vouched_at.contains_key(&node) {
            vouched_at.retain(|_, at| now.since(*at) < VOUCHED_RETENTION);
        }
        vouched_at.entry(node).and_modify(|at| *at = now.max(*at)).or_insert(now);
        let recent = self.takeovers.lock().slots_where(|at| now.since(at) <= within);
        let log = self.log.get();
        let (consented, coverage) = if now.since(self.started_at) > within {
            (recent, Coverage::Memory)
        } else if let Some(logged) = log.zip(after).and_then(|(log, after)| log.consents_after(after)) {
            (recent.union(&logged), Coverage::Log)
        } else {
            (recent, Coverage::Partial)
        };
        Testimony { consented, coverage, position: log.and_then(|log| log.announce()), ..Testimony::default() }
    }

    /// Consents to a takeover of `slots` at once. The future completes when that is logged, and names the nodes that this
    /// one has vouched for `within` the last while. The consent counts only if this node has run for that long.
    pub(crate) fn consent(&self, slots: SlotSet, within: Duration, now: Moment) -> impl Future<Output = Consent> {
        let vouched_at = self.vouched_at.lock();
        // No takeover rests on a consent that doesn't count, so no peer needs to forfeit for it.
        let has_run_long_enough = now.since(self.started_at) > within;
        if has_run_long_enough {
            self.takeovers.lock().add(now, &slots);
        }
        let recent = vouched_at.iter().filter(|(_, at)| now.since(**at) <= within);
        let vouched_for = recent.map(|(node, _)| node.clone()).collect();
        async move {
            let is_complete = match self.log.get() {
                Some(log) if has_run_long_enough && !slots.is_empty() => log.append(&slots).await,
                _ => has_run_long_enough,
            };
            let is_unsaved = has_run_long_enough && !is_complete && self.log_failure().is_some();
            Consent { vouched_for, is_complete, is_unsaved, ..Consent::default() }
        }
    }
}
