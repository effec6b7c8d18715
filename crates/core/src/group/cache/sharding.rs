//! [`Sharding`]: how a group's keys are spread over the slots, and whether all members agree on that (P12).
//!
//! Among nodes, a group goes by a name that shows its [`KeyLayout`], and the slots of its keys follow from that name.
//! This also keeps its values and requests away from a group of the same name with another layout.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::sleep;

use super::LocalCache;
use crate::{
    Error, ErrorKind, Excerpt,
    cluster::{
        CallFailure::{Gone, Refused, Unanswered},
        CallResult,
    },
    group::config::GroupConfig,
    message::call,
    placement::{Slot, SlotSet},
    types::{MEMBERS_MAX, Refusal},
};

/// The longest name of a group that nodes put in braces or brackets. A link allows 64 bytes in all.
pub const ENCLOSED_NAME_LEN_MAX: usize = 62;

/// How often a member that disagrees is asked again, and how long it has to answer.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// How the slot of a key is found.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyLayout {
    /// By the hash of `group:key`. Nodes use the group's plain name.
    Sharded,
    /// All keys have one slot. Nodes use `{group}`, which is a hash tag.
    Unsharded,
    /// By the hash of the key alone, as in Redis Cluster. Nodes use `[group]`.
    RedisSlots,
}

impl KeyLayout {
    const ALL: [Self; 3] = [Self::Sharded, Self::Unsharded, Self::RedisSlots];

    pub(crate) fn of(settings: &GroupConfig) -> Self {
        match settings {
            GroupConfig { is_unsharded: true, .. } => Self::Unsharded,
            GroupConfig { has_redis_slots: true, .. } => Self::RedisSlots,
            GroupConfig { .. } => Self::Sharded,
        }
    }

    #[inline]
    pub(crate) fn of_peer_name(peer_name: &str) -> Self {
        match peer_name.as_bytes() {
            [b'{', .., b'}'] => Self::Unsharded,
            [b'[', .., b']'] => Self::RedisSlots,
            _ => Self::Sharded,
        }
    }

    pub(crate) fn peer_name(self, name: &Arc<str>) -> Arc<str> {
        match self {
            Self::Sharded => name.clone(),
            Self::Unsharded => format!("{{{name}}}").into(),
            Self::RedisSlots => format!("[{name}]").into(),
        }
    }

    /// Returns the setting in which a node with this layout differs from one with `other`.
    fn setting_unlike(self, other: Self) -> &'static str {
        match (self, other) {
            (Self::Unsharded, _) => "sharded = false",
            (Self::RedisSlots, _) => "redis.cluster_listen",
            (Self::Sharded, Self::RedisSlots) => "no redis.cluster_listen",
            (Self::Sharded, _) => "sharded = true",
        }
    }
}

pub(super) struct Sharding {
    pub(super) layout: KeyLayout,
    pub(super) peer_name: Arc<str>,
    /// The members that have the group with another layout.
    dissenters: Mutex<BTreeMap<Arc<str>, KeyLayout>>,
    has_dissenters: AtomicBool,
}

impl Sharding {
    pub(super) fn new(name: &Arc<str>, settings: &GroupConfig) -> Self {
        let layout = KeyLayout::of(settings);
        let peer_name = layout.peer_name(name);
        Self { layout, peer_name, dissenters: Mutex::default(), has_dissenters: AtomicBool::new(false) }
    }
}

/// Returns the name by which users know the group that nodes call `peer_name`.
#[inline]
pub(crate) fn plain_name_of(peer_name: &str) -> &str {
    match KeyLayout::of_peer_name(peer_name) {
        KeyLayout::Sharded => peer_name,
        KeyLayout::Unsharded | KeyLayout::RedisSlots => &peer_name[1..peer_name.len() - 1],
    }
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

    /// Checks that no member disagrees about how the group is sharded.
    ///
    /// # Errors
    ///
    /// With the error that the group's requests get.
    #[inline]
    pub fn check_sharding(&self) -> Result<(), Error> {
        if self.is_sharding_disputed() { self.dispute_error().map_or(Ok(()), Err) } else { Ok(()) }
    }

    #[cold]
    fn dispute_error(&self) -> Option<Error> {
        let dissenters = self.sharding.dissenters.lock();
        let (member, layout) = dissenters.first_key_value()?;
        let message = format!(
            "node {member:?} has {} for the group {:?}, unlike node {:?}: the group serves again once all nodes agree",
            layout.setting_unlike(self.sharding.layout),
            self.name,
            self.cluster.name()
        );
        Some(Error::new(ErrorKind::NoAuthority, message))
    }

    /// Returns the layout with which `member` has the group, if that is not this node's.
    pub(in crate::group) async fn ask_for_other_layout(&self, member: &str) -> CallResult<Option<KeyLayout>> {
        if self.name.len() > ENCLOSED_NAME_LEN_MAX {
            return Ok(None);
        }
        for layout in KeyLayout::ALL.into_iter().filter(|layout| *layout != self.sharding.layout) {
            // This call changes nothing.
            let probe = call::feed(layout.peer_name(&self.name));
            match self.cluster.ask(member, probe, PROBE_INTERVAL).await {
                Ok(_) => return Ok(Some(layout)),
                Err(Refused(Refusal::NoGroup)) => {}
                Err(failure) => return Err(failure),
            }
        }
        Ok(None)
    }

    /// Stops serving the group until `member` agrees or is gone.
    pub(crate) fn note_dissenter(self: &Arc<Self>, member: Arc<str>, layout: KeyLayout) {
        let mut dissenters = self.sharding.dissenters.lock();
        if dissenters.len() < MEMBERS_MAX && dissenters.insert(member.clone(), layout).is_none() {
            self.sharding.has_dissenters.store(true, Relaxed);
            let (group, name) = (&self.name, Excerpt(&member));
            let has = layout.setting_unlike(self.sharding.layout);
            tracing::error!(%group, member = %name, has, "refusing a group's requests until all nodes shard it alike");
            self.cluster.runtime().spawn(wait_for_agreement(Arc::downgrade(self), member));
        }
    }
}

async fn wait_for_agreement(cache: Weak<LocalCache>, member: Arc<str>) {
    loop {
        sleep(PROBE_INTERVAL).await;
        let Some(cache) = cache.upgrade() else { return };
        let is_settled = match cache.ask_for_other_layout(&member).await {
            Ok(None) | Err(Gone(_)) => true,
            Ok(Some(_)) | Err(Refused(_) | Unanswered(_)) => false,
        };
        if is_settled {
            let mut dissenters = cache.sharding.dissenters.lock();
            dissenters.remove(&member);
            cache.sharding.has_dissenters.store(!dissenters.is_empty(), Relaxed);
            return;
        }
    }
}
