//! [`FakeRegistry`]: a linearizable store of members with leases, like etcd. The nodes' side of it is the real code.

use std::{collections::BTreeMap, future::pending, sync::Arc, time::Duration};

use larder_cluster::simulation::{RegisterOutcome, Registry, RegistryError};
use larder_core::{Member, Members};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{TICK, World};
use crate::plan::{Fault, LEASE_TTL};

/// Each registered node, and when its lease expires.
type Registrations = BTreeMap<usize, (Member, Duration)>;

#[derive(Default)]
pub(super) struct FakeRegistry {
    registrations: Mutex<Registrations>,
    revision: watch::Sender<u64>,
}

impl FakeRegistry {
    fn raise_revision(&self) {
        self.revision.send_modify(|revision| *revision += 1);
    }
}

pub(super) struct RegistryClient {
    pub(super) world: Arc<World>,
    pub(super) node: usize,
    pub(super) incarnation: u32,
}

impl RegistryClient {
    async fn request<T>(&self, execute: impl FnOnce(&mut Registrations) -> T) -> Result<T, RegistryError> {
        let world = &self.world;
        let round_trip = async {
            self.travel(Duration::ZERO).await;
            let response = {
                let mut registrations = world.registry.registrations.lock();
                let count = registrations.len();
                registrations.retain(|_, (_, expiry)| *expiry > world.tick_start());
                if registrations.len() < count {
                    world.registry.raise_revision();
                }
                execute(&mut registrations)
            };
            self.travel(world.membership_lag(self.node)).await;
            response
        };
        timeout(LEASE_TTL / 3, round_trip).await.map_err(|_| RegistryError::Unavailable("timed out".into()))
    }

    /// Waits for as long as a message takes, which is for ever if it is lost.
    async fn travel(&self, lag: Duration) {
        sleep(TICK + lag + self.world.up_to(self.world.plan.jitter / 2)).await;
        let is_cut = self.world.faults().any(|fault| match fault {
            Fault::Split { minority } => (minority >> self.node) & 1 == 1,
            Fault::RegistryCut { node } => node == self.node,
            _ => fault == Fault::RegistryDown,
        });
        if is_cut {
            pending::<()>().await;
        }
    }
}

impl Registry for RegistryClient {
    async fn register(
        &self,
        me: &Member,
        can_replace: impl Fn(&Member) -> bool + Send + Sync,
    ) -> Result<RegisterOutcome, RegistryError> {
        self.request(|registrations| match registrations.get(&self.node) {
            Some((other, _)) if !can_replace(other) => RegisterOutcome::NameTaken(other.clone()),
            _ => {
                registrations.insert(self.node, (me.clone(), self.world.now() + LEASE_TTL));
                self.world.registry.raise_revision();
                RegisterOutcome::Done
            }
        })
        .await
    }

    async fn renew(&self) -> Result<bool, RegistryError> {
        self.request(|registrations| {
            let own = registrations.values_mut().find(|(member, _)| member.incarnation == self.incarnation);
            own.map(|(_, expiry)| *expiry = self.world.now() + LEASE_TTL).is_some()
        })
        .await
    }

    async fn deregister(&self) -> Result<(), RegistryError> {
        self.request(|registrations| {
            registrations.retain(|_, (member, _)| member.incarnation != self.incarnation);
            self.world.registry.raise_revision();
        })
        .await
    }

    async fn read(&self) -> Result<Members, RegistryError> {
        self.request(|registrations| {
            let members = Members::new(registrations.values().map(|(member, _)| member.clone()));
            let members = members.map_err(|error| RegistryError::Refused(error.to_string()))?;
            Ok(members.ranked(*self.world.registry.revision.borrow()))
        })
        .await?
    }

    async fn wait_for_change(&self, since: u64) -> Result<(), RegistryError> {
        // Cannot fail, because the world owns the sender.
        drop(self.world.registry.revision.subscribe().wait_for(|revision| *revision > since).await);
        self.travel(self.world.membership_lag(self.node)).await;
        Ok(())
    }
}
