//! The second key of a lock, which version 0.2.0 needs.
//!
//! A client may release its lock through any node. If the name has punctuation, a node of 0.2.0 also unlocks a key that
//! is escaped with `%`, in the same transaction, and releases nothing unless the session holds both keys.
//!
//! This version releases a lock without that key, so the next need not lock it. The next must still delete it in a
//! release, or the end of the session would block this version's nodes for the lock-delay.

use larder_core::lock::LockName;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

/// Returns the key that has to be locked together with `key`, if there is one.
pub(super) fn second_key(prefix: &str, name: &LockName, key: &str) -> Option<String> {
    let second = format!("{prefix}{}", percent_encode(name.as_bytes(), NON_ALPHANUMERIC));
    (second != key).then_some(second)
}
