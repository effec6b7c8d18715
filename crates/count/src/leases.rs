//! Measures peer requests for hot keys, which qualify for a lease.

use std::sync::Arc;

use larder_core::{
    Key, Member,
    peer::{PeerResponse, ReceivedGet, ReceiverRole, ServeResult},
    stats::Protocol,
};
use tokio::time::Instant;

use crate::{
    REQUESTS, count_instructions,
    node::{NodeFixture, NullTransport, TIMEOUT, config_for, keys, sample_evenly},
};

/// Enough requests to exceed the owner's threshold for a hot key.
const REQUESTS_TO_BECOME_HOT: usize = 24;

/// More keys than the lease table can hold.
const LEASED_KEYS_MAX: usize = 1_000_000;

/// Measures requests for leased keys, which renew their leases.
pub(crate) fn granted(count: usize) -> usize {
    let owner = Owner::new(count);
    let keys = keys(0, count);
    owner.setup.fill(&keys);
    let requested = sample_evenly(&keys, REQUESTS);
    for key in &requested {
        assert!(owner.request_until_leased(key), "there is room for a lease");
        // Add extra demand, so that the key stays hot while the others are requested.
        owner.request_lease(key);
        owner.request_lease(key);
    }
    let leased = owner.measure_requests(&requested);
    assert!(leased * 10 > requested.len() * 9, "{leased} keys were leased");
    requested.len()
}

/// Measures requests for hot keys while the lease table is full.
pub(crate) fn refused(count: usize) -> usize {
    let owner = Owner::new(count);
    owner.setup.fill(&keys(0, count));
    let mut refused = Vec::new();
    for first in (count..count + LEASED_KEYS_MAX).step_by(REQUESTS) {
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
    fn new(count: usize) -> Self {
        let requester = Member { weight: 0, ..Member::new("b", "b:1") };
        let name = requester.name.clone();
        Self {
            setup: NodeFixture::new("a", config_for(count), [Member::new("a", "a:1"), requester], NullTransport),
            requester: name,
        }
    }

    /// Requests `key` repeatedly until a lease is granted. Returns whether one was.
    fn request_until_leased(&self, key: &str) -> bool {
        (0..REQUESTS_TO_BECOME_HOT).any(|_| self.request_lease(key))
    }

    /// Sends one peer request for `key`. Returns whether a lease was granted.
    fn request_lease(&self, key: &str) -> bool {
        let request = ReceivedGet {
            asker: Some(self.requester.clone()),
            group: self.setup.group.name().clone(),
            key: Key::copy_from(key.as_bytes()).expect("a key"),
            asked_as: ReceiverRole::Owner,
            deadline: Instant::now() + TIMEOUT,
        };
        match self.setup.group.server().serve_all(vec![request], Protocol::Grpc).pop() {
            Some(ServeResult::Now(Ok(PeerResponse::Found { value: Some(_), lease, .. }))) => lease.is_some(),
            _ => panic!("{key} is cached but was not served"),
        }
    }

    /// Measures one request per key. Returns the number of leases granted.
    fn measure_requests(&self, keys: &[&String]) -> usize {
        let mut leased = 0;
        count_instructions(&mut || leased = keys.iter().filter(|key| self.request_lease(key)).count());
        leased
    }
}
