//! [`RegistrationTask`]: keeps this node's entry what it should be.

use std::{sync::Arc, time::Duration};

use larder_core::{Error, ErrorKind, Member, MemberState, Moment};
use tokio::time::sleep;

use super::{
    RegisterOutcome, Registry, RegistryError,
    registrant::{RegistrantState, RegistrationStatus},
};
use crate::backoff::Backoff;

/// How often an entry is renewed within its lease: two renewals may be lost before it ends.
const RENEWALS_PER_LEASE: u32 = 3;

/// How much longer than a lease a former run of this node may seem to live: registries look for ended leases now and then.
const EXPIRY_LAG_MAX: Duration = Duration::from_secs(2);

/// How long a registry that refused this node is left alone.
const REFUSED_RETRY_DELAY: Duration = Duration::from_secs(1);

/// How often it is looked whether a name is free now.
const NAME_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How often it is logged that a registration goes on failing for the same reason, and for another one.
const SAME_ERROR_LOG_INTERVAL: Duration = Duration::from_secs(60);
const NEW_ERROR_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Nothing is to be done until something is wished.
const IDLE_DELAY: Duration = Duration::from_secs(3600);

/// What this node wants of its entry.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct RegistrationRequest {
    /// Of this wish; 0 is before the first.
    pub(super) sequence: u64,
    /// The state that the entry should say; `None`: there should be none.
    pub(super) state: Option<MemberState>,
}

impl RegistrationRequest {
    pub(super) fn is_leave(self) -> bool {
        self.sequence > 0 && self.state.is_none()
    }
}

/// What came of the wishes up to a number.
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

/// Registers, renews, registers again, and takes the entry away.
pub(super) struct RegistrationTask<R> {
    shared: Arc<RegistrantState<R>>,
    me: Member,
    /// What the entry says.
    published_state: Option<MemberState>,
    /// Whether there ever was an entry of this run.
    was_registered: bool,
    /// Since when another member has had the name.
    name_taken_since: Option<Moment>,
    /// Why the registry refuses this node.
    refused: Option<Error>,
    /// Another node took the name after this run had it.
    has_lost_name: bool,
    /// When it was last logged why this node can't be registered, and the reason.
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

    /// Has an entry with this state there for some time more. Tells how long to wait before it is looked after again.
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
                    tracing::warn!("{} has ended this node's entry: it is made anew", self.shared.registry_name);
                    *self.shared.entry.lock() = RegistrationStatus { since: None, was_lost: true };
                }
                // Whether the entry is still there is seen when the registry answers again.
                Err(RegistryError::Unavailable(_)) => return self.backoff.next(),
                Err(RegistryError::Refused(cause)) => {
                    self.log_failure("renew this node's entry", cause);
                    return self.backoff.next();
                }
            }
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
            Err(RegistryError::Refused(cause)) => {
                self.report_refusal(sequence, cause);
                REFUSED_RETRY_DELAY
            }
            Err(RegistryError::Unavailable(cause)) => {
                self.log_failure("register this node", cause);
                self.backoff.next()
            }
        }
    }

    /// Logs what the registry doesn't do and why, but not at each try.
    fn log_failure(&mut self, action: &str, cause: String) {
        let now = self.shared.clock.now();
        let is_suppressed = self.last_warning.as_ref().is_some_and(|(last, reason)| {
            now.since(*last) < if *reason == cause { SAME_ERROR_LOG_INTERVAL } else { NEW_ERROR_LOG_INTERVAL }
        });
        if !is_suppressed {
            tracing::warn!("{} does not {action}, which is tried again and again: {cause}", self.shared.registry_name);
            self.last_warning = Some((now, cause));
        }
    }

    /// Who has the name is a former run of this node, which ends with its lease, or another node, which stays. One that took it while this
    /// node was out has acted in its place since: it keeps the name for good, also over restarts of its own.
    fn handle_name_conflict(&mut self, other: &Member, sequence: u64) -> Duration {
        let now = self.shared.clock.now();
        let since = *self.name_taken_since.get_or_insert(now);
        // Also where this node had the name: a registry that lost its latest changes may have a former run again.
        if now.since(since) < self.shared.lease_ttl + EXPIRY_LAG_MAX {
            return NAME_POLL_INTERVAL;
        }
        let Member { name, address, .. } = other;
        // Who took its entry away itself may take the name again once it is free.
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

/// Whether `other`'s entry may be replaced by this node's: it is its own, or that of a former run, known by its address.
/// Only a run that has had no entry yet has former runs; else two nodes that were given one name and one address would
/// push each other out for ever.
fn can_replace(me: &Member, other: &Member, is_first: bool) -> bool {
    other.address == me.address && (other.incarnation == me.incarnation || is_first)
}
