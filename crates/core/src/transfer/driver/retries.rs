//! [`ClaimRetries`] decides which pending claims are due to be sent.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use tokio::time::Instant;

use super::CLAIM_BACK_INTERVAL;
use crate::{
    cluster::{Backoff, Cluster},
    message::SlotsClaim,
    transfer::claimer::ClaimAttempt,
};

/// The claims that are sent and retried together.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct ClaimTarget {
    pub(super) node: Arc<str>,
    /// Whether the node may keep the slots. Polite claims are retried separately, so that they never delay the claims
    /// that requests are waiting for.
    is_polite: bool,
}

/// The retry state for one target, which has at most one round of claims in flight.
struct ClaimRetryState {
    /// Set while the attempts go unanswered.
    backoff: Option<Backoff>,
    round: ClaimRound,
}

#[derive(Clone, Copy)]
enum ClaimRound {
    InFlight,
    DueAt(Instant),
}

impl ClaimRetryState {
    /// Returns whether to keep this state although no claim to its target is pending.
    fn outlives_claims(&self, now: Instant) -> bool {
        match self.round {
            ClaimRound::InFlight => true,
            // After a refusal, a claim starts over at the first node it was sent to, and is soon redirected to this
            // target again. Keep the target's backoff until then.
            ClaimRound::DueAt(due_at) => {
                let was_refused = self.backoff.is_none();
                was_refused && now < due_at
            }
        }
    }
}

type ClaimsByTarget = BTreeMap<ClaimTarget, Vec<SlotsClaim>>;

#[derive(Default)]
pub(super) struct ClaimRetries(HashMap<ClaimTarget, ClaimRetryState>);

impl ClaimRetries {
    /// Ends the backoff of polite claims.
    pub(super) fn hurry_polite(&mut self, now: Instant) {
        for (target, retry) in &mut self.0 {
            if target.is_polite
                && let ClaimRound::DueAt(due_at) = &mut retry.round
            {
                *due_at = now;
            }
        }
    }

    /// Returns those of the `pending` claims that are due. Their targets count as busy until they [end](Self::end).
    pub(super) fn take_due(&mut self, pending: Vec<(Arc<str>, SlotsClaim)>, now: Instant) -> ClaimsByTarget {
        let mut claims = ClaimsByTarget::new();
        for (node, claim) in pending {
            let target = ClaimTarget { node, is_polite: claim.is_polite };
            claims.entry(target).or_default().push(claim);
        }
        self.0.retain(|target, retry| claims.contains_key(target) || retry.outlives_claims(now));
        claims.retain(|target, _| {
            let first = ClaimRetryState { backoff: None, round: ClaimRound::DueAt(now) };
            let retry = self.0.entry(target.clone()).or_insert(first);
            let is_due = matches!(retry.round, ClaimRound::DueAt(due_at) if due_at <= now);
            if is_due {
                retry.round = ClaimRound::InFlight;
            }
            is_due
        });
        claims
    }

    /// Schedules the next round of claims to `target`, after one whose worst result was `attempt`.
    pub(super) fn end(&mut self, target: &ClaimTarget, attempt: &ClaimAttempt, cluster: &Cluster) {
        let Some(retry) = self.0.get_mut(target) else { return };
        match attempt {
            ClaimAttempt::Answered => {
                self.0.remove(target);
            }
            ClaimAttempt::Refused => {
                let delay = if target.is_polite { CLAIM_BACK_INTERVAL } else { Backoff::default().next_delay(cluster) };
                retry.backoff = None;
                retry.round = ClaimRound::DueAt(Instant::now() + delay);
            }
            ClaimAttempt::Unanswered => {
                let delay = retry.backoff.get_or_insert_default().next_delay(cluster);
                retry.round = ClaimRound::DueAt(Instant::now() + delay);
            }
        }
    }
}
