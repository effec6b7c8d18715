//! [`JournalHistory`]: what the journal says about this node's earlier runs, and which members from those runs may
//! still have records (B5, B6).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use parking_lot::Mutex;

use crate::{
    Error, View,
    replication::Records,
    types::{HybridTime, MEMBERS_MAX},
};

pub(super) struct JournalHistory {
    records: Arc<dyn Records>,
    /// Whether membership is a static list, so that slots change owner only when the list is edited (B6).
    is_static: bool,
    /// The members at the time the previous incarnation stopped (B6).
    previous_members: Option<Vec<Arc<str>>>,
    /// Whether the journal had an ID at startup.
    had_id: bool,
    /// The greatest timestamp in the journal at startup.
    startup_floor: HybridTime,
    /// The groups whose records from earlier runs this run has yet to check, each with the timestamp at which they were
    /// last known to be pending (B5). `None` if the journal does not store that.
    unchecked: Option<Mutex<BTreeMap<Arc<str>, HybridTime>>>,
    /// Members from this node's previous run that may still hold its records. One is removed once it is in a view in
    /// which this node has all records. If it leaves after that, it hands its records over.
    unseen_members: Mutex<BTreeSet<Arc<str>>>,
    /// Whether one of them has handed slots to this node, which shows that the cluster has gone on since.
    has_known_releaser: AtomicBool,
    /// Whether this run has yet to have the records of all its slots.
    is_joiner: AtomicBool,
    /// Departed members that were removed from the journal's member list, but whose replicas a peer may still rely on
    /// (`departed.rs`).
    departed: Mutex<BTreeSet<Arc<str>>>,
}

impl JournalHistory {
    pub(super) fn new(records: Arc<dyn Records>, is_static: bool) -> Self {
        Self {
            is_static,
            previous_members: records.members(),
            had_id: records.ids().is_some(),
            startup_floor: records.floor(),
            unchecked: records.unchecked_groups().map(Mutex::new),
            unseen_members: Mutex::new(records.members().into_iter().flatten().collect()),
            has_known_releaser: AtomicBool::new(false),
            is_joiner: AtomicBool::new(true),
            departed: Mutex::default(),
            records,
        }
    }

    pub(super) fn is_static(&self) -> bool {
        self.is_static
    }

    /// Returns whether the journal had no member list at startup.
    pub(super) fn is_new(&self) -> bool {
        self.previous_members.is_none()
    }

    pub(super) fn had_id(&self) -> bool {
        self.had_id
    }

    pub(super) fn is_joiner(&self) -> bool {
        self.is_joiner.load(Ordering::Relaxed)
    }

    pub(super) fn note_known_releaser(&self) {
        self.has_known_releaser.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_known_releaser(&self) -> bool {
        self.has_known_releaser.load(Ordering::Relaxed)
    }

    /// Returns the members that the journal no longer lists, but that a peer may still rely on.
    pub(super) fn departed(&self) -> BTreeSet<Arc<str>> {
        self.departed.lock().clone()
    }

    pub(super) fn add_departed(&self, members: Vec<Arc<str>>) {
        let mut all = self.departed.lock();
        let room = MEMBERS_MAX.saturating_sub(all.len());
        all.extend(members.into_iter().take(room));
    }

    pub(super) fn retain_departed(&self, keep: impl Fn(&Arc<str>) -> bool) {
        self.departed.lock().retain(keep);
    }

    /// Returns whether the member list is static, and this node's peers in `view` are those that the journal lists.
    pub(super) fn has_same_static_peers(&self, me: &str, view: &View) -> bool {
        let present: BTreeSet<&str> = view.members().iter().map(|member| &*member.name).collect();
        let is_peer = |name: &&str| *name != me;
        let is_same = |names: &Vec<Arc<str>>| {
            names.iter().map(|name| &**name).filter(is_peer).eq(present.into_iter().filter(is_peer))
        };
        self.is_static && self.previous_members.as_ref().is_some_and(is_same)
    }

    /// Returns whether the journal's member list included this node at startup.
    pub(super) fn was_listed(&self, me: &Arc<str>) -> bool {
        self.previous_members.as_ref().is_some_and(|names| names.contains(me))
    }

    /// Returns whether the journal remembers when each group's records were last known to be pending.
    pub(super) fn tracks_checks(&self) -> bool {
        self.unchecked.is_some()
    }

    /// Returns when the group's records from earlier runs were last known to be pending.
    pub(super) fn pending_at(&self, group: &str) -> HybridTime {
        self.unchecked_since(group).unwrap_or(self.startup_floor)
    }

    /// Like [`Self::pending_at`], but `None` if the group had no records or this run has checked them.
    pub(super) fn unchecked_since(&self, group: &str) -> Option<HybridTime> {
        self.unchecked.as_ref()?.lock().get(group).copied()
    }

    /// Persists that this run has checked the group's records from earlier runs.
    pub(super) async fn mark_checked(&self, group: &Arc<str>) -> Result<(), Error> {
        self.records.mark_checked(group.clone()).await?;
        if let Some(unchecked) = &self.unchecked {
            unchecked.lock().remove(group);
        }
        Ok(())
    }

    /// Returns the previous incarnation's members that may still hold unrecovered records.
    pub(super) fn unseen_members(&self) -> BTreeSet<Arc<str>> {
        self.unseen_members.lock().clone()
    }

    /// Stops treating the members that `is_seen` as possible sources of records from before the restart. Call this once
    /// every group has all its records.
    pub(super) fn mark_members_seen(&self, is_seen: impl Fn(&str) -> bool) {
        self.is_joiner.store(false, Ordering::Relaxed);
        self.unseen_members.lock().retain(|name| !is_seen(name) && !self.has_known_releaser());
    }
}
