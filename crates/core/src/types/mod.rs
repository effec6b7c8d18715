//! The basic types that all layers share: keys, versions, times, members and errors.
//!
//! A value can point into a cache entry, so it is defined with the store.

pub mod clock;
mod error;
mod expiring_set;
mod http_status;
mod key;
mod lock;
mod member;
mod refusal;
mod update_error;
mod version;

pub(crate) use self::{clock::Now, expiring_set::ExpiringSet, lock::QUIET_PERIOD};
pub use self::{
    clock::{Clock, Moment},
    error::{Error, ErrorKind, LoadError},
    key::{KEY_LEN_MAX, Key},
    lock::{LOCK_NAME_LEN_MAX, LOCK_TOKEN_LEN_MAX, LOCK_TTL_MAX, LockName, LockToken},
    member::{LOOK_TIME_MAX, MEMBERS_MAX, Member, MemberState, Members},
    refusal::Refusal,
    update_error::{UpdateError, to_update_error},
    version::{HybridClock, HybridTime, ParseVersionError, Version},
};
