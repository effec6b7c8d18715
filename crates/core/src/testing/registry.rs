//! [`Registry`]: an in-process membership registry for tests.

use std::{collections::BTreeMap, future::ready, sync::Arc};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{Error, ErrorKind, Member, MemberState, Members, Membership};

/// An in-memory registry in which nodes register themselves. Clones share state.
///
/// All nodes see each change immediately. Dropping a [`FakeMembership`] simulates a crash and removes its node.
///
/// ```
/// use larder_core::{Member, MemberState, Membership, testing::registry::Registry};
///
/// # tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
/// let registry = Registry::default();
/// let (a, b) = (registry.join(Member::new("a", "a:1")), registry.join(Member::new("b", "b:1")));
/// a.announce(MemberState::Serving).await.unwrap();
/// b.announce(MemberState::Joining).await.unwrap();
/// assert_eq!(a.members().borrow().len(), 2);
/// drop(b);
/// assert_eq!(a.members().borrow().len(), 1);
/// # });
/// ```
#[derive(Clone, Default)]
pub struct Registry(Arc<Mutex<FakeRegistryState>>);

#[derive(Default)]
struct FakeRegistryState {
    revision: u64,
    last_session: u64,
    /// Registered members and their session IDs, by name.
    members: BTreeMap<Arc<str>, (u64, Member)>,
    /// Subscribers to the member list, by session ID.
    watchers: BTreeMap<u64, watch::Sender<Members>>,
}

impl FakeRegistryState {
    fn list(&self) -> Members {
        let members = self.members.values().map(|(_, member)| member.clone());
        Members::new(members).expect("names are unique here").ranked(self.revision)
    }

    fn publish(&mut self) {
        self.revision += 1;
        let list = self.list();
        for watcher in self.watchers.values() {
            watcher.send_replace(list.clone());
        }
    }

    fn deregister(&mut self, name: &str, session: u64) {
        if self.members.get(name).is_some_and(|(registered, _)| *registered == session) {
            self.members.remove(name);
            self.publish();
        }
    }
}

impl Registry {
    /// Creates a node's membership. The node appears in the list after its first announcement.
    #[must_use]
    pub fn join(&self, member: Member) -> FakeMembership {
        let mut inner = self.0.lock();
        inner.last_session += 1;
        let session = inner.last_session;
        let list = inner.list();
        inner.watchers.insert(session, watch::Sender::new(list));
        FakeMembership { registry: self.clone(), session, member }
    }
}

/// The membership of one node in a [`Registry`].
pub struct FakeMembership {
    registry: Registry,
    session: u64,
    member: Member,
}

impl FakeMembership {
    fn register(&self, state: MemberState) -> Result<(), Error> {
        let Self { registry, session, member } = self;
        let mut inner = registry.0.lock();
        match inner.members.get(&member.name) {
            Some((other, _)) if other != session => {
                let message = format!("a live member is named {:?} already: give this one another name", member.name);
                return Err(Error::new(ErrorKind::Invalid, message));
            }
            Some((_, known)) if known.state == state => return Ok(()),
            _ => {}
        }
        inner.members.insert(member.name.clone(), (*session, Member { state, ..member.clone() }));
        inner.publish();
        Ok(())
    }
}

impl Membership for FakeMembership {
    fn members(&self) -> watch::Receiver<Members> {
        self.registry.0.lock().watchers[&self.session].subscribe()
    }

    fn announce(&self, state: MemberState) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(ready(self.register(state)))
    }

    fn leave(&self) -> BoxFuture<'_, ()> {
        self.registry.0.lock().deregister(&self.member.name, self.session);
        Box::pin(ready(()))
    }
}

impl Drop for FakeMembership {
    fn drop(&mut self) {
        let mut inner = self.registry.0.lock();
        inner.watchers.remove(&self.session);
        inner.deregister(&self.member.name, self.session);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{registered_membership_contract, testing::membership::registered::RegistryFixture};

    impl RegistryFixture for Registry {
        async fn join(&self, member: Member) -> Result<Arc<dyn Membership>, Error> {
            Ok(Arc::new(self.join(member)))
        }

        fn crash_time_max(&self) -> Duration {
            Duration::from_secs(1)
        }
    }

    registered_membership_contract!(contract, Registry::default());
}
