//! Questions of another node for keys that are worth a copy there.

use std::sync::Arc;

use larder_core::{
    GroupConfig, Key, Member,
    peer::{PeerResponse, ReceivedGet, ReceiverRole, ServeResult},
    stats::Protocol,
};
use tokio::time::Instant;

use crate::{
    REQUESTS, count_instructions,
    node::{NodeFixture, NullTransport, TIMEOUT, keys, sample_evenly},
};

/// How often a key is asked for until it must have been lent, if it can be: more than the owner demands of a key that is worth a copy.
const REQUESTS_TO_BECOME_HOT: usize = 24;

/// More keys than any table has leases for.
const LEASED_KEYS_MAX: usize = 1_000_000;

/// Keys that are lent already are asked for again, and lent anew.
pub(crate) fn granted(count: usize) -> usize {
    let owner = Owner::new();
    let keys = keys(0, count);
    owner.setup.fill(&keys);
    let requested = sample_evenly(&keys, REQUESTS);
    for key in &requested {
        assert!(owner.request_until_leased(key), "there is room for a lease");
        // So that it stays hot when the next ones are asked for.
        owner.request_lease(key);
        owner.request_lease(key);
    }
    let leased = owner.measure_requests(&requested);
    assert!(leased * 10 > requested.len() * 9, "{leased} keys were lent");
    requested.len()
}

/// Keys that are worth a copy are asked for, but so many others are lent that there is no room for their leases.
pub(crate) fn refused(count: usize) -> usize {
    let owner = Owner::new();
    owner.setup.fill(&keys(0, count));
    let mut refused = Vec::new();
    for first in (count..LEASED_KEYS_MAX).step_by(REQUESTS) {
        let keys = keys(first, REQUESTS);
        owner.setup.fill(&keys);
        refused.extend(keys.into_iter().filter(|key| !owner.request_until_leased(key)));
        if refused.len() >= REQUESTS {
            break;
        }
    }
    refused.truncate(REQUESTS);
    let requested: Vec<&String> = refused.iter().collect();
    assert_eq!((requested.len(), owner.measure_requests(&requested)), (REQUESTS, 0));
    requested.len()
}

/// A node that owns all keys, in a cluster of two.
struct Owner {
    setup: NodeFixture,
    requester: Arc<str>,
}

impl Owner {
    fn new() -> Self {
        let requester = Member { weight: 0, ..Member::new("b", "b:1") };
        let name = requester.name.clone();
        Self {
            setup: NodeFixture::new("a", GroupConfig::default(), [Member::new("a", "a:1"), requester], NullTransport),
            requester: name,
        }
    }

    /// Has the other node ask for a key until it is lent. Whether it was.
    fn request_until_leased(&self, key: &str) -> bool {
        (0..REQUESTS_TO_BECOME_HOT).any(|_| self.request_lease(key))
    }

    /// Has the other node ask for a key once. Whether it may keep a copy.
    fn request_lease(&self, key: &str) -> bool {
        let request = ReceivedGet {
            requester: Some(self.requester.clone()),
            group: self.setup.group.name().clone(),
            key: Key::copy_from(key.as_bytes()).expect("a key"),
            role: ReceiverRole::Owner,
            deadline: Instant::now() + TIMEOUT,
        };
        match self.setup.group.serve_all(vec![request], Protocol::Grpc).pop() {
            Some(ServeResult::Ready(Ok(PeerResponse::Found { value: Some(_), lease, .. }))) => lease.is_some(),
            _ => panic!("{key} is held and was not answered"),
        }
    }

    /// Has one question for each key counted. Returns how many were lent.
    fn measure_requests(&self, keys: &[&String]) -> usize {
        let mut leased = 0;
        count_instructions(&mut || leased = keys.iter().filter(|key| self.request_lease(key)).count());
        leased
    }
}
