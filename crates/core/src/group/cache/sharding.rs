//! [`Sharding`]: whether a group's keys are spread over the slots, and whether all members agree on that (P12).
//!
//! Among nodes, an unsharded group goes by its name in braces. That is a hash tag, so all its keys have one slot. It
//! also keeps its values and requests away from a sharded group of the same name, even on an earlier release.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::LocalCache;
use crate::{
    Error, ErrorKind, Excerpt,
    message::ControlCall,
    placement::{Slot, SlotSet},
    types::MEMBERS_MAX,
};

/// The braces have to fit into the 64 bytes that a link allows.
pub const UNSHARDED_NAME_LEN_MAX: usize = 62;

/// How often a member that disagrees is asked again, and how long it has to answer.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

pub(super) struct Sharding {
    pub(super) is_unsharded: bool,
    pub(super) peer_name: Arc<str>,
    /// The members that have the group with the other setting.
    dissenters: Mutex<BTreeSet<Arc<str>>>,
    has_dissenters: AtomicBool,
}

impl Sharding {
    pub(super) fn new(name: &Arc<str>, is_unsharded: bool) -> Self {
        let peer_name = peer_name_of(name, is_unsharded);
        Self { is_unsharded, peer_name, dissenters: Mutex::default(), has_dissenters: AtomicBool::new(false) }
    }
}

fn peer_name_of(name: &Arc<str>, is_unsharded: bool) -> Arc<str> {
    if is_unsharded { format!("{{{name}}}").into() } else { name.clone() }
}

/// Returns the name by which users know the group that nodes call `peer_name`.
#[inline]
pub(crate) fn plain_name_of(peer_name: &str) -> &str {
    peer_name.strip_prefix('{').and_then(|rest| rest.strip_suffix('}')).unwrap_or(peer_name)
}

impl LocalCache {
    /// Returns those of `slots` in which the group can have keys.
    pub(in crate::group) fn slots_in_use(&self, slots: &SlotSet) -> SlotSet {
        if !self.is_unsharded() {
            return slots.clone();
        }
        slots.intersection(&SlotSet::from_iter([Slot::of(self.peer_name(), &[])]))
    }

    #[inline]
    pub(in crate::group) fn is_sharding_disputed(&self) -> bool {
        self.sharding.has_dissenters.load(Relaxed)
    }

    /// Fails while a member disagrees, because each side would have its own owner and its own value for a key.
    #[inline]
    pub(in crate::group) fn check_sharding(&self) -> Result<(), Error> {
        if self.is_sharding_disputed() { self.dispute_error().map_or(Ok(()), Err) } else { Ok(()) }
    }

    #[cold]
    fn dispute_error(&self) -> Option<Error> {
        let (member, group) = (self.sharding.dissenters.lock().first()?.clone(), &self.name);
        let message = format!(
            "node {member:?} has sharded = {} for the group {group:?}, unlike node {:?}: the group serves again once \
             all nodes agree",
            self.sharding.is_unsharded,
            self.cluster.name()
        );
        Some(Error::new(ErrorKind::NoAuthority, message))
    }

    /// Asks whether `member` has the group with the other setting. Returns `None` if it doesn't answer.
    pub(in crate::group) async fn is_dissenter(&self, member: &str) -> Option<bool> {
        if self.name.len() > UNSHARDED_NAME_LEN_MAX {
            return Some(false);
        }
        // Every release knows this call, and it changes nothing.
        let probe = ControlCall::Feed { group: peer_name_of(&self.name, !self.sharding.is_unsharded) };
        match self.cluster.call_peer(member, probe, Instant::now() + PROBE_INTERVAL).await {
            Ok(_) => Some(true),
            Err(error) if error.is_unknown_group() => Some(false),
            Err(_) => None,
        }
    }

    /// Stops serving the group until `member` agrees or is gone.
    pub(crate) fn note_dissenter(self: &Arc<Self>, member: Arc<str>) {
        let mut dissenters = self.sharding.dissenters.lock();
        if dissenters.len() < MEMBERS_MAX && dissenters.insert(member.clone()) {
            self.sharding.has_dissenters.store(true, Relaxed);
            let (group, name) = (&self.name, Excerpt(&member));
            tracing::error!(%group, member = %name, "refusing a group's requests until all nodes agree on `sharded`");
            self.cluster.runtime().spawn(wait_for_agreement(Arc::downgrade(self), member));
        }
    }
}

async fn wait_for_agreement(cache: Weak<LocalCache>, member: Arc<str>) {
    loop {
        sleep(PROBE_INTERVAL).await;
        let Some(cache) = cache.upgrade() else { return };
        let may_be_running = || cache.cluster.view().peer(&member).is_some_and(|peer| !peer.refuses_connections());
        if !cache.is_dissenter(&member).await.unwrap_or_else(may_be_running) {
            let mut dissenters = cache.sharding.dissenters.lock();
            dissenters.remove(&member);
            cache.sharding.has_dissenters.store(!dissenters.is_empty(), Relaxed);
            return;
        }
    }
}
