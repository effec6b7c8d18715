//! [`Callers`]: who has called an endpoint, which tells its node whether its address works.
//!
//! A handshake says little. The caller may have meant another node, or an earlier run at the same address. It checks
//! the reply before it sends a request, so only a request shows that it has found the member that it lists.

use std::sync::{
    Arc, Weak,
    atomic::{AtomicBool, Ordering},
};

use parking_lot::Mutex;

#[derive(Default)]
pub(super) struct Callers {
    has_handshake: AtomicBool,
    /// The peers that have sent a request. Their exchanges own the names, so the limit on connections bounds this list.
    requesters: Mutex<Vec<Weak<str>>>,
}

impl Callers {
    pub(super) fn note_handshake(&self) {
        self.has_handshake.store(true, Ordering::Relaxed);
    }

    /// Notes the first request of an exchange, which keeps `name` for as long as it is open.
    pub(super) fn note_request(&self, name: &Arc<str>) {
        let mut requesters = self.requesters.lock();
        requesters.retain(|name| name.strong_count() > 0);
        requesters.push(Arc::downgrade(name));
    }

    pub(super) fn has_handshake(&self) -> bool {
        self.has_handshake.load(Ordering::Relaxed)
    }

    pub(super) fn has_request(&self) -> bool {
        !self.requesters.lock().is_empty()
    }

    pub(super) fn connected_peers(&self) -> Vec<Arc<str>> {
        self.requesters.lock().iter().filter_map(Weak::upgrade).collect()
    }
}
