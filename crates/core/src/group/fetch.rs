//! The results that a group's flights deliver, and the roles in which a node loads a key.

use super::{answer::FetchedValue, errors::too_many_flights};
use crate::{
    Error, ErrorKind,
    flight::{JoinOutcome, Leader, Waiter},
    stats::Source,
};

/// The result that a flight delivers to its waiters.
#[derive(Clone)]
pub(super) enum FlightResult {
    Fetched(FetchedValue),
    Failed(Error),
    /// The key's owner may have changed. Waiters must look up the owner again and retry.
    Reroute,
}

impl FlightResult {
    /// Returns whether this result replaces that of an earlier flight. A load that the origin failed or had no room for
    /// read nothing. Other failures can follow a value that was read and cached.
    pub(super) fn supersedes(&self) -> bool {
        !matches!(self, Self::Failed(error) if error.kind() == ErrorKind::Overloaded || error.is_origin())
    }
}

/// A caller's handle on the flight that it joined or started.
pub(super) struct JoinedFlight {
    pub(super) waiter: Waiter<FlightResult>,
    pub(super) collapsed: bool,
}

/// Splits a join result into the caller's waiter and, if the flight is new, its leader.
#[inline]
pub(super) fn split_join_outcome(
    outcome: JoinOutcome<FlightResult>,
) -> Result<(Option<Leader<FlightResult>>, JoinedFlight), Error> {
    match outcome {
        JoinOutcome::Full => Err(too_many_flights()),
        JoinOutcome::Joined(waiter) => Ok((None, JoinedFlight { waiter, collapsed: true })),
        JoinOutcome::Leads(leader, waiter) => Ok((Some(leader), JoinedFlight { waiter, collapsed: false })),
    }
}

/// Why a caller joins a flight.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Attempt {
    First,
    /// An earlier flight was rerouted, or the caller could not decode its value.
    Repeated,
    /// The value of an earlier flight was another caller's, so this one needs a solo flight (G8).
    TurnedAway,
}

/// The role in which a node loads a key. It determines how long the value is cached.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LoadRole {
    /// The key's owner, which caches the value for the full ttl.
    Owner,
    /// The stand-in for an unreachable owner, which caches the value for at most `hot_lease` (S1).
    StandIn,
    /// A non-owner that received the request over a transport without redirects. It caches nothing.
    NonOwner,
}

impl LoadRole {
    pub(super) fn source(self) -> Source {
        match self {
            Self::Owner | Self::NonOwner => Source::Origin,
            Self::StandIn => Source::StandIn,
        }
    }
}
