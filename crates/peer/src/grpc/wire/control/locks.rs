//! Lock grants, the locks that move with released slots, and the promises that limit a crashed owner's locks.

use std::time::Duration;

use bytes::Bytes;
use larder_core::{
    Error,
    internal::{LockPromise, LockReport, RunEnd, RunReport, WatchCall},
    lock::{CARRIED_LOCKS_MAX, CarriedLock, CarriedLocks, FENCE_MAX, Granted, LOCK_TTL_MAX, LockName, LockToken},
};

use super::{
    fields::{AtMost, Millis, MillisCeil, SlotsOrEmpty, Text, invalid},
    mapping::{Format, message},
};
use crate::grpc::proto;

message! { Granted <=> GrantedLock { fence: Fence, ttl as ttl_ms: LockTtl } }

message! {
    CarriedLocks <=> CarriedLocks {
        floor: u64,
        quiet: SlotsOrEmpty,
        quiet_left as quiet_left_ms: Millis,
        held: AtMost<CARRIED_LOCKS_MAX, proto::CarriedLock>,
    }
}

message! {
    CarriedLock <=> CarriedLock {
        name: LockName,
        token: LockToken,
        fence: Fence,
        ttl as ttl_ms: LockTtl,
        left as left_ms: LockTtl,
        holder: Text,
    }
}

message! {
    LockPromise <=> LockPromise {
        number: u64,
        ttl as ttl_ms: LockTtlCeil,
        clock_ms: u64,
        cut_off_for as cut_off_for_ms: Millis,
    }
}

message! {
    LockReport <=> LockReport {
        incarnation: u32,
        view: u64,
        promise: Option<proto::LockPromise>,
        runs: Vec<proto::RunReport>,
        incomplete_for as incomplete_for_ms: MillisCeil,
        held: SlotsOrEmpty,
        locks_left as locks_left_ms: MillisCeil,
        fence: u64,
    }
}

impl Format for proto::RunReport {
    type Core = RunReport;
    type Wire = Self;

    fn encode(RunReport { name, incarnation, unlisted_for, end }: &RunReport) -> Self {
        Self {
            name: name.to_string(),
            incarnation: *incarnation,
            unlisted_for_ms: MillisCeil::encode(unlisted_for),
            locks_left_ms: end.map(|end| MillisCeil::encode(&end.locks_left)),
            clock_ms: end.map_or(0, |end| end.clock_ms),
            is_gone: end.is_some_and(|end| end.is_gone),
        }
    }

    fn parse(run: Self) -> Result<RunReport, Error> {
        let Self { name, incarnation, unlisted_for_ms, locks_left_ms, clock_ms, is_gone } = run;
        let end = locks_left_ms.map(|ms| RunEnd { locks_left: Duration::from_millis(ms), clock_ms, is_gone });
        Ok(RunReport { name: name.into(), incarnation, unlisted_for: Duration::from_millis(unlisted_for_ms), end })
    }
}

impl Format for proto::WatchLocks {
    type Core = WatchCall;
    type Wire = Self;

    fn encode(call: &WatchCall) -> Self {
        let none = Self::default();
        match call {
            WatchCall::Promise => none,
            WatchCall::Raise(promise) => Self { raise: Some(proto::LockPromise::encode(promise)), ..none },
            WatchCall::Retract(time) => Self { retract_ms: Some(MillisCeil::encode(time)), ..none },
            WatchCall::Survey => Self { is_survey: true, ..none },
        }
    }

    fn parse(call: Self) -> Result<WatchCall, Error> {
        match (call.raise, call.retract_ms, call.is_survey) {
            (None, None, false) => Ok(WatchCall::Promise),
            (Some(promise), None, false) => proto::LockPromise::parse(promise).map(WatchCall::Raise),
            (None, Some(ms), false) => MillisCeil::parse(ms).map(WatchCall::Retract),
            (None, None, true) => Ok(WatchCall::Survey),
            _ => Err(invalid("the request asks for more than one thing")),
        }
    }
}

impl Format for LockName {
    type Core = Self;
    type Wire = Bytes;

    fn encode(name: &Self) -> Bytes {
        Bytes::copy_from_slice(name.as_bytes())
    }

    fn parse(bytes: Bytes) -> Result<Self, Error> {
        Self::new(Bytes::copy_from_slice(&bytes))
    }
}

impl Format for LockToken {
    type Core = Self;
    type Wire = String;

    fn encode(token: &Self) -> String {
        token.as_str().to_owned()
    }

    fn parse(text: String) -> Result<Self, Error> {
        Self::new(text)
    }
}

/// A fencing token, from 1 to [`FENCE_MAX`].
struct Fence;

impl Format for Fence {
    type Core = u64;
    type Wire = u64;

    fn encode(fence: &u64) -> u64 {
        *fence
    }

    fn parse(fence: u64) -> Result<u64, Error> {
        if (1..=FENCE_MAX).contains(&fence) { Ok(fence) } else { Err(invalid("the fence is out of range")) }
    }
}

/// Milliseconds up to [`LOCK_TTL_MAX`], rounded down.
pub(super) struct LockTtl;

impl Format for LockTtl {
    type Core = Duration;
    type Wire = u64;

    fn encode(ttl: &Duration) -> u64 {
        Millis::encode(ttl)
    }

    fn parse(ms: u64) -> Result<Duration, Error> {
        let ttl = Duration::from_millis(ms);
        if ttl <= LOCK_TTL_MAX { Ok(ttl) } else { Err(invalid("the lock's ttl is too long")) }
    }
}

/// Like [`LockTtl`], but rounded up.
struct LockTtlCeil;

impl Format for LockTtlCeil {
    type Core = Duration;
    type Wire = u64;

    fn encode(ttl: &Duration) -> u64 {
        MillisCeil::encode(ttl)
    }

    fn parse(ms: u64) -> Result<Duration, Error> {
        LockTtl::parse(ms)
    }
}
