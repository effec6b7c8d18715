//! Former names of public methods, hidden from the docs. `cargo xtask api` fails if one is lost.

use tokio::time::Instant;

use crate::{
    Key, Member, NodeIdentity,
    flight::{Flights, JoinOutcome, Leader, Writer},
};

#[doc(hidden)]
impl<T: Clone + Send + Sync + 'static> Flights<T> {
    pub fn board(&self, key: &Key, deadline: Instant) -> JoinOutcome<T> {
        self.join(key, deadline)
    }

    pub fn overtake<R>(&self, key: &Key, write: impl FnOnce() -> R) -> Option<R> {
        self.try_write(key, write)
    }

    pub fn hold<R>(&self, key: &Key, work: impl FnOnce() -> R) -> R {
        self.with_key_locked(key, work)
    }

    pub fn written_outside(&self, filter: impl Fn(&Key) -> bool) -> Vec<Key> {
        self.committing_keys(filter)
    }

    pub fn is_written_outside(&self, key: &Key) -> bool {
        self.is_committing(key)
    }
}

#[doc(hidden)]
impl<T: Clone> Leader<T> {
    pub fn stay(&self) -> bool {
        self.keep_alive()
    }

    pub fn land(self, install: impl FnOnce(bool) -> T) {
        self.complete(install);
    }
}

#[doc(hidden)]
impl<T> Writer<T> {
    pub fn goes_out(&self, check: impl FnOnce() -> bool) -> bool {
        self.begin_commit(check)
    }
}

#[doc(hidden)]
impl Member {
    pub fn is_run(&self, incarnation: u32) -> bool {
        self.matches_incarnation(incarnation)
    }
}

#[doc(hidden)]
impl NodeIdentity {
    pub fn hear_view(&self, digest: u64) -> bool {
        self.observe_view(digest)
    }

    pub async fn meet_view(&self, digest: u64) {
        self.wait_for_view(digest).await;
    }

    pub fn hear_http(&self, name: &str, http: &str) {
        self.set_peer_http(name, http);
    }
}
