//! Lock grants, and the locks that move with released slots.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use larder_core::{
    Error,
    lock::{CARRIED_LOCKS_MAX, CarriedLock, CarriedLocks, FENCE_MAX, Granted, LOCK_TTL_MAX, LockName, LockToken},
};

use super::fields::{encode_optional_slots, invalid, parse_optional_slots};
use crate::grpc::{proto, wire::convert::millis};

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

fn parse_fence(fence: u64) -> Result<u64, Error> {
    if (1..=FENCE_MAX).contains(&fence) { Ok(fence) } else { Err(invalid("the fence is out of range")) }
}

pub(super) fn parse_ttl(ttl_ms: u64) -> Result<Duration, Error> {
    let ttl = Duration::from_millis(ttl_ms);
    if ttl <= LOCK_TTL_MAX { Ok(ttl) } else { Err(invalid("the lock's ttl is too long")) }
}
