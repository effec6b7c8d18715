//! [`ClaimRetries`] decides which pending claims are due to be sent.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use tokio::time::Instant;

use super::CLAIM_BACK_INTERVAL;
use crate::{
    cluster::Cluster,
    message::SlotsClaim,
    transfer::claimer::{CLAIM_BACKOFF_MIN, ClaimAttempt},
};

/// The maximum backoff, which bounds how late a recovered node receives the claim.
const CLAIM_BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The node that a claim is sent to, and whether the claim is polite, meaning that the node may keep the slots. The two
/// kinds are retried separately, so that polite claims never delay those that requests are waiting for.
type ClaimTarget = (Arc<str>, bool);

/// The retry state for one target, which has at most one round of claims in flight.
struct ClaimRetryState {
    /// The number of unanswered attempts.
    failures: u32,
    /// When to send the next attempt, or `None` while one is in flight.
    retry_at: Option<Instant>,
}

type ClaimsByTarget = BTreeMap<ClaimTarget, Vec<SlotsClaim>>;

#[derive(Default)]
pub(super) struct ClaimRetries(HashMap<ClaimTarget, ClaimRetryState>);

impl ClaimRetries {
    /// Ends the backoff of polite claims.
    pub(super) fn hurry_polite(&mut self, now: Instant) {
        let polite = self.0.iter_mut().filter(|((_, is_polite), _)| *is_polite);
        polite.for_each(|(_, retry)| retry.retry_at = retry.retry_at.map(|_| now));
    }

    /// Returns those of the `pending` claims that are due. Their targets count as busy until they [end](Self::end).
    pub(super) fn take_due(&mut self, pending: Vec<(Arc<str>, SlotsClaim)>, now: Instant) -> ClaimsByTarget {
        let mut claims = ClaimsByTarget::new();
        pending.into_iter().for_each(|(to, claim)| claims.entry((to, claim.is_polite)).or_default().push(claim));
        // After a refusal, a claim starts over at the first node it was sent to, and is soon redirected to this target
        // again. Keep the target's backoff until then.
        self.0.retain(|to, retry| {
            retry.retry_at.is_none_or(|at| now < at && retry.failures == 0) || claims.contains_key(to)
        });
        claims.retain(|to, _| {
            let retry = self.0.entry(to.clone()).or_insert(ClaimRetryState { failures: 0, retry_at: Some(now) });
            retry.retry_at.take_if(|at| *at <= now).is_some()
        });
        claims
    }

    /// Schedules the next round of claims to `target`, after one whose worst result was `attempt`.
    pub(super) fn end(&mut self, target: &ClaimTarget, attempt: &ClaimAttempt, cluster: &Cluster) {
        let Some(retry) = self.0.get_mut(target) else { return };
        match attempt {
            ClaimAttempt::Answered => drop(self.0.remove(target)),
            ClaimAttempt::Refused => {
                let delay = if target.1 { CLAIM_BACK_INTERVAL } else { CLAIM_BACKOFF_MIN };
                (retry.retry_at, retry.failures) = (Some(Instant::now() + delay), 0);
            }
            ClaimAttempt::Unanswered => {
                let doubled = CLAIM_BACKOFF_MIN.saturating_mul(2_u32.saturating_pow(retry.failures));
                retry.failures = retry.failures.saturating_add(1);
                retry.retry_at = Some(Instant::now() + cluster.jittered(doubled.min(CLAIM_BACKOFF_MAX)));
            }
        }
    }
}
