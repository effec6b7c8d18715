//! Lock grants, the locks that move with released slots, and the promises that limit a crashed owner's locks.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use larder_core::{
    Error,
    internal::{LockPromise, LockReport, RunEnd, RunReport, WatchCall},
    lock::{CARRIED_LOCKS_MAX, CarriedLock, CarriedLocks, FENCE_MAX, Granted, LOCK_TTL_MAX, LockName, LockToken},
};

use super::fields::{encode_optional_slots, invalid, parse_optional_slots};
use crate::grpc::{
    proto,
    wire::convert::{millis, millis_ceil},
};

pub(super) fn parse_granted(granted: proto::GrantedLock) -> Result<Granted, Error> {
    Ok(Granted { fence: parse_fence(granted.fence)?, ttl: parse_ttl(granted.ttl_ms)? })
}

/// Encodes the lock state that moves with released slots.
pub(super) fn encode_carried(carried: &CarriedLocks) -> proto::CarriedLocks {
    let CarriedLocks { floor, quiet, quiet_left, held } = carried;
    let held = held.iter().map(|CarriedLock { name, token, fence, ttl, left, holder }| proto::CarriedLock {
        name: Bytes::copy_from_slice(name.as_bytes()),
        token: token.as_str().to_owned(),
        fence: *fence,
        ttl_ms: millis(*ttl),
        left_ms: millis(*left),
        holder: holder.to_string(),
    });
    proto::CarriedLocks {
        floor: *floor,
        quiet: encode_optional_slots(quiet),
        quiet_left_ms: millis(*quiet_left),
        held: held.collect(),
    }
}

pub(super) fn parse_carried(carried: proto::CarriedLocks) -> Result<CarriedLocks, Error> {
    let proto::CarriedLocks { floor, quiet, quiet_left_ms, held } = carried;
    if held.len() > CARRIED_LOCKS_MAX {
        return Err(invalid("released slots carry too many locks"));
    }
    let held = held.into_iter().map(|proto::CarriedLock { name, token, fence, ttl_ms, left_ms, holder }| {
        Ok(CarriedLock {
            name: LockName::new(Bytes::copy_from_slice(&name))?,
            token: LockToken::new(token)?,
            fence: parse_fence(fence)?,
            ttl: parse_ttl(ttl_ms)?,
            left: parse_ttl(left_ms)?,
            holder: Arc::from(holder),
        })
    });
    Ok(CarriedLocks {
        floor,
        quiet: parse_optional_slots(&quiet)?,
        quiet_left: Duration::from_millis(quiet_left_ms),
        held: held.collect::<Result<_, Error>>()?,
    })
}

pub(super) fn encode_watch(call: WatchCall) -> proto::WatchLocks {
    let none = proto::WatchLocks::default();
    match call {
        WatchCall::Promise => none,
        WatchCall::Raise(promise) => proto::WatchLocks { raise: Some(encode_promise(promise)), ..none },
        WatchCall::Retract(time) => proto::WatchLocks { retract_ms: Some(millis_ceil(time)), ..none },
        WatchCall::Survey => proto::WatchLocks { is_survey: true, ..none },
    }
}

pub(super) fn parse_watch(call: proto::WatchLocks) -> Result<WatchCall, Error> {
    match (call.raise, call.retract_ms, call.is_survey) {
        (None, None, false) => Ok(WatchCall::Promise),
        (Some(promise), None, false) => parse_promise(promise).map(WatchCall::Raise),
        (None, Some(ms), false) => Ok(WatchCall::Retract(Duration::from_millis(ms))),
        (None, None, true) => Ok(WatchCall::Survey),
        _ => Err(invalid("the request asks for more than one thing")),
    }
}

fn encode_promise(LockPromise { number, ttl, clock_ms, cut_off_for }: LockPromise) -> proto::LockPromise {
    proto::LockPromise { number, ttl_ms: millis_ceil(ttl), clock_ms, cut_off_for_ms: millis(cut_off_for) }
}

fn parse_promise(promise: proto::LockPromise) -> Result<LockPromise, Error> {
    let proto::LockPromise { number, ttl_ms, clock_ms, cut_off_for_ms } = promise;
    Ok(LockPromise { number, ttl: parse_ttl(ttl_ms)?, clock_ms, cut_off_for: Duration::from_millis(cut_off_for_ms) })
}

pub(super) fn encode_report(report: &LockReport) -> proto::LockReport {
    let runs = report.runs.iter().map(|RunReport { name, incarnation, unlisted_for, end }| proto::RunReport {
        name: name.to_string(),
        incarnation: *incarnation,
        unlisted_for_ms: millis_ceil(*unlisted_for),
        locks_left_ms: end.map(|end| millis_ceil(end.locks_left)),
        clock_ms: end.map_or(0, |end| end.clock_ms),
        is_gone: end.is_some_and(|end| end.is_gone),
    });
    proto::LockReport {
        incarnation: report.incarnation,
        view: report.view,
        promise: report.promise.map(encode_promise),
        runs: runs.collect(),
        incomplete_for_ms: millis_ceil(report.incomplete_for),
        held: encode_optional_slots(&report.held),
        locks_left_ms: millis_ceil(report.locks_left),
        fence: report.fence,
    }
}

pub(super) fn parse_report(report: proto::LockReport) -> Result<LockReport, Error> {
    let runs = report.runs.into_iter().map(|run| {
        let proto::RunReport { name, incarnation, unlisted_for_ms, locks_left_ms, clock_ms, is_gone } = run;
        let end = locks_left_ms.map(|ms| RunEnd { locks_left: Duration::from_millis(ms), clock_ms, is_gone });
        RunReport { name: name.into(), incarnation, unlisted_for: Duration::from_millis(unlisted_for_ms), end }
    });
    Ok(LockReport {
        incarnation: report.incarnation,
        view: report.view,
        promise: report.promise.map(parse_promise).transpose()?,
        runs: runs.collect(),
        incomplete_for: Duration::from_millis(report.incomplete_for_ms),
        held: parse_optional_slots(&report.held)?,
        locks_left: Duration::from_millis(report.locks_left_ms),
        fence: report.fence,
    })
}

fn parse_fence(fence: u64) -> Result<u64, Error> {
    if (1..=FENCE_MAX).contains(&fence) { Ok(fence) } else { Err(invalid("the fence is out of range")) }
}

pub(super) fn parse_ttl(ttl_ms: u64) -> Result<Duration, Error> {
    let ttl = Duration::from_millis(ttl_ms);
    if ttl <= LOCK_TTL_MAX { Ok(ttl) } else { Err(invalid("the lock's ttl is too long")) }
}
