//! The background task that maintains this node's registration.

use std::{sync::Arc, time::Duration};

use larder_core::{Error, ErrorKind, Excerpt, Member, MemberState, Moment};
use tokio::time::sleep;

use super::{
    RegisterOutcome, Registry, RegistryError,
    registrant::{RegistrantState, RegistrationStatus},
    request_time_max,
};
use crate::backoff::Backoff;

/// Renewals per lease TTL, so that a lost renewal does not expire the registration.
const RENEWALS_PER_LEASE: u32 = 3;

/// How long a registration may outlive its lease, because registries check for expiry only periodically.
const EXPIRY_LAG_MAX: Duration = Duration::from_secs(2);

/// How long the members take to register again after an outage, once their pending requests have timed out.
const RETURN_TIME: Duration = Duration::from_secs(1);

/// How long to wait before retrying a rejected registration.
const REFUSED_RETRY_DELAY: Duration = Duration::from_secs(1);

/// How often to check whether a taken name has become free.
const NAME_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The minimum intervals between logged failures, for a repeated error and for a different one.
const SAME_ERROR_LOG_INTERVAL: Duration = Duration::from_secs(60);
const NEW_ERROR_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// How long to sleep when there is nothing to do. A new request wakes the task earlier.
const IDLE_DELAY: Duration = Duration::from_secs(3600);

/// The desired state of this node's registration.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct RegistrationRequest {
    /// The request's sequence number, or 0 before the first request.
    pub(super) sequence: u64,
    /// The state to publish, or `None` to deregister.
    pub(super) state: Option<MemberState>,
}

impl RegistrationRequest {
    pub(super) fn is_leave(self) -> bool {
        self.sequence > 0 && self.state.is_none()
    }
}

/// The result of all registration requests up to a sequence number.
#[derive(Debug)]
pub(super) struct RegistrationResult {
    pub(super) sequence: u64,
    pub(super) result: Result<(), Error>,
}

impl Default for RegistrationResult {
    fn default() -> Self {
        Self { sequence: 0, result: Ok(()) }
    }
}

/// Registers this node, renews its lease, re-registers it after expiry, and deregisters it on request.
pub(super) struct RegistrationTask<R> {
    shared: Arc<RegistrantState<R>>,
    me: Member,
    /// The state last written to the registry.
    published_state: Option<MemberState>,
    /// Whether this incarnation has ever been registered.
    was_registered: bool,
    /// When the members will have registered again, if this node has started during an outage. It is
    /// [`Moment::NEVER`] while that outage lasts.
    members_back_at: Moment,
    /// When this node first found its name taken by another member.
    name_taken_since: Option<Moment>,
    /// The error from the last rejected registration.
    refused: Option<Error>,
    /// Whether another node took over the name after this incarnation had registered it.
    has_lost_name: bool,
    /// The time and reason of the last logged failure, for rate limiting.
    last_warning: Option<(Moment, String)>,
    backoff: Backoff,
}

impl<R: Registry> RegistrationTask<R> {
    pub(super) fn new(shared: Arc<RegistrantState<R>>, me: Member) -> Self {
        let backoff = shared.backoff();
        Self {
            shared,
            me,
            published_state: None,
            was_registered: false,
            members_back_at: Moment::default(),
            name_taken_since: None,
            refused: None,
            has_lost_name: false,
            last_warning: None,
            backoff,
        }
    }

    pub(super) async fn run(mut self) {
        let mut requests = self.shared.requests.subscribe();
        loop {
            let request = *requests.borrow_and_update();
            let delay = match request.state {
                None if request.sequence == 0 => IDLE_DELAY,
                None => self.deregister(request.sequence).await,
                Some(state) => self.renew_or_register(state, request.sequence).await,
            };
            tokio::select! {
                _ = requests.changed() => {}
                () = self.shared.registration_missing.notified() => {}
                () = sleep(delay) => {}
            }
        }
    }

    /// Renews or creates the registration with `state`. Returns the delay until the next call.
    async fn renew_or_register(&mut self, state: MemberState, sequence: u64) -> Duration {
        if let Some(lost) = self.refused.clone().filter(|_| self.has_lost_name) {
            self.report(sequence, Err(lost));
            return IDLE_DELAY;
        }
        let is_registered = self.shared.entry.lock().since.is_some();
        if is_registered && self.published_state == Some(state) {
            match self.shared.registry.renew().await {
                Ok(true) => {
                    self.report(sequence, Ok(()));
                    return self.schedule_renewal();
                }
                Ok(false) => {
                    tracing::warn!("{} expired this node's registration; registering again", self.shared.registry_name);
                    *self.shared.entry.lock() = RegistrationStatus { since: None, was_lost: true };
                }
                // A later renewal will show whether the registration survived.
                Err(RegistryError::Unavailable(_)) => return self.backoff.next(),
                Err(RegistryError::Refused(cause)) => {
                    self.log_failure("renew this node's entry", cause);
                    return self.backoff.next();
                }
            }
        }
        if let Some(wait) = self.time_until_members_are_back().await {
            return wait;
        }
        let me = Member { state, ..self.me.clone() };
        match self.shared.registry.register(&me, |other| can_replace(&me, other, !self.was_registered)).await {
            Ok(RegisterOutcome::Done) => {
                let now = self.shared.clock.now();
                self.shared.entry.lock().since = Some(now);
                (self.published_state, self.was_registered, self.name_taken_since, self.refused) =
                    (Some(state), true, None, None);
                if self.last_warning.take().is_some() {
                    tracing::info!("this node is registered with {}", self.shared.registry_name);
                }
                self.report(sequence, Ok(()));
                self.schedule_renewal()
            }
            Ok(RegisterOutcome::NameTaken(other)) => self.handle_name_conflict(&other, sequence),
            Ok(RegisterOutcome::Full(cause)) if state == MemberState::Draining => {
                self.report(sequence, Err(Error::new(ErrorKind::Overloaded, cause)));
                REFUSED_RETRY_DELAY
            }
            Err(RegistryError::Refused(cause)) => {
                self.report_refusal(sequence, cause);
                REFUSED_RETRY_DELAY
            }
            Ok(RegisterOutcome::Full(cause)) => self.retry_registration(cause),
            Err(RegistryError::Unavailable(cause)) => {
                if !self.was_registered {
                    self.members_back_at = Moment::NEVER;
                }
                self.retry_registration(cause)
            }
        }
    }

    /// An outage may have expired all registrations. A node that has started meanwhile has no earlier list to hold on
    /// to, so it lets the others register first. Otherwise it would serve every key as empty, and end the copies of its
    /// previous run's values.
    async fn time_until_members_are_back(&mut self) -> Option<Duration> {
        if self.members_back_at == Moment::NEVER {
            if let Err(RegistryError::Unavailable(cause)) = self.shared.registry.read().await {
                return Some(self.retry_registration(cause));
            }
            self.members_back_at = self.shared.clock.now() + request_time_max(self.shared.lease_ttl) + RETURN_TIME;
        }
        Some(self.members_back_at.since(self.shared.clock.now())).filter(|wait| !wait.is_zero())
    }

    fn retry_registration(&mut self, cause: String) -> Duration {
        self.log_failure("register this node", cause);
        self.backoff.next()
    }

    /// Logs a failed registry operation, with rate limiting.
    fn log_failure(&mut self, action: &str, cause: String) {
        let now = self.shared.clock.now();
        let is_suppressed = self.last_warning.as_ref().is_some_and(|(last, reason)| {
            now.since(*last) < if *reason == cause { SAME_ERROR_LOG_INTERVAL } else { NEW_ERROR_LOG_INTERVAL }
        });
        if !is_suppressed {
            tracing::warn!("{} failed to {action}, retrying: {cause}", self.shared.registry_name);
            self.last_warning = Some((now, cause));
        }
    }

    /// Handles finding this node's name taken by `other`. Returns the delay until the next attempt.
    ///
    /// The entry may be this node's own from before a restart, so this waits for its lease to expire before reporting a
    /// conflict. If another node took the name while this node was disconnected, that node has been serving the slots.
    /// This node then stops trying, so it does not retake the name even while the other node restarts.
    fn handle_name_conflict(&mut self, other: &Member, sequence: u64) -> Duration {
        let now = self.shared.clock.now();
        let since = *self.name_taken_since.get_or_insert(now);
        // Wait even if this node held the name. A registry that lost recent writes may again list this node's entry
        // from before a restart.
        if now.since(since) < self.shared.lease_ttl + EXPIRY_LAG_MAX {
            return NAME_POLL_INTERVAL;
        }
        let Member { name, address, .. } = other;
        let address = Excerpt(address);
        // A node that deregistered voluntarily may take the name again once it is free.
        self.has_lost_name = self.published_state.is_some();
        let cause = if self.has_lost_name {
            format!(
                "the node at {address} has taken the name {name:?} while this node was out of touch: stop this node, or start it again \
                 with another name"
            )
        } else {
            format!("the node at {address} is named {name:?} too: give this node another name, or stop the other")
        };
        self.report_refusal(sequence, cause);
        if self.has_lost_name { IDLE_DELAY } else { REFUSED_RETRY_DELAY }
    }

    async fn deregister(&mut self, sequence: u64) -> Duration {
        match self.shared.registry.deregister().await {
            Ok(()) => {
                *self.shared.entry.lock() = RegistrationStatus::default();
                self.published_state = None;
                self.report(sequence, Ok(()));
                IDLE_DELAY
            }
            Err(_) => self.backoff.next(),
        }
    }

    fn schedule_renewal(&mut self) -> Duration {
        self.backoff.reset();
        self.shared.lease_ttl / RENEWALS_PER_LEASE
    }

    fn report_refusal(&mut self, sequence: u64, cause: String) {
        if self.refused.as_ref().is_none_or(|refused| refused.message() != cause) {
            tracing::error!("{} refuses this node: {cause}", self.shared.registry_name);
        }
        let error = Error::new(ErrorKind::Invalid, cause);
        self.refused = Some(error.clone());
        self.report(sequence, Err(error));
    }

    fn report(&self, sequence: u64, result: Result<(), Error>) {
        self.shared.outcome.send_replace(RegistrationResult { sequence, result });
    }
}

/// Returns whether this node may overwrite `other`'s registration. The entry must have this node's address, so it was
/// written either by this process or before a restart.
///
/// Only the first registration may replace another incarnation. Otherwise two nodes with the same name and address
/// would evict each other forever.
fn can_replace(me: &Member, other: &Member, is_first: bool) -> bool {
    other.address == me.address && (other.incarnation == me.incarnation || is_first)
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use larder_core::{Members, Membership, testing::clock::TokioClock};
    use tokio::time::Instant;

    use super::*;
    use crate::registry::{Registrant, tests::member};

    /// A registry that is down until the given time.
    struct LateRegistry(Instant);

    impl LateRegistry {
        fn answer<T>(&self, answer: T) -> Result<T, RegistryError> {
            if Instant::now() < self.0 { Err(RegistryError::Unavailable("down".into())) } else { Ok(answer) }
        }
    }

    impl Registry for LateRegistry {
        async fn register(
            &self,
            _: &Member,
            _: impl Fn(&Member) -> bool + Send + Sync,
        ) -> Result<RegisterOutcome, RegistryError> {
            self.answer(RegisterOutcome::Done)
        }

        async fn renew(&self) -> Result<bool, RegistryError> {
            self.answer(true)
        }

        async fn deregister(&self) -> Result<(), RegistryError> {
            self.answer(())
        }

        async fn read(&self) -> Result<Members, RegistryError> {
            self.answer(Members::new([member("a")]).unwrap())
        }

        async fn wait_for_change(&self, _: u64) -> Result<(), RegistryError> {
            pending().await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_node_that_starts_during_an_outage_waits_for_the_others_to_register() {
        for (outage_ms, joined_ms) in [(0, 0..1), (20_000, 22_500..23_500)] {
            let (started, clock) = (Instant::now(), Arc::new(TokioClock::new()));
            let registry = LateRegistry(started + Duration::from_millis(outage_ms));
            let node = Registrant::spawn(registry, "it", member("a"), Duration::from_secs(10), clock, 1).unwrap();
            node.announce(MemberState::Joining).await.unwrap();
            assert!(joined_ms.contains(&started.elapsed().as_millis()), "{:?}", started.elapsed());
        }
    }
}
