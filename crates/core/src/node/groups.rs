//! A node's groups. [`NodeResources`] keeps them open, and [`GroupRegistry`](crate::group::GroupRegistry) indexes them
//! for timers and requests.
//!
//! Strong references point in one direction only, so dropping all handles frees everything:
//!
//! ```text
//! handles of the node ──> NodeResources ──> groups, load locks ──> the node itself
//! ```
//!
//! The node refers to its groups only weakly or by name. Groups and lock services hold a handle from
//! [`Node::without_resources`]. A loader can therefore hold other groups without creating a cycle.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use parking_lot::RwLock;

use super::{Node, NodeInner, inherited::resume_invalidations};
use crate::{
    Error, ErrorKind, GroupsExpected, Loader, Locks, Store,
    group::registry::if_known_as,
    group::{
        Consistency, Group, GroupConfig, GroupHost, GroupWriteMode,
        cache::{plain_name_of, sharding::ENCLOSED_NAME_LEN_MAX},
        editor::Editor,
        sweep::sweep_groups,
        unknown_group_error,
    },
};

/// The groups and lock service that a node's handles keep alive.
#[derive(Default)]
pub(super) struct NodeResources {
    groups: RwLock<BTreeMap<Arc<str>, Group>>,
    /// The lock service for load locks. Each group holds it too, because a group may outlive the node's handles.
    pub(super) load_locks: Arc<OnceLock<Locks>>,
}

impl NodeResources {
    pub(super) fn insert(&self, group: Group) {
        self.groups.write().insert(group.name().clone(), group);
    }
}

/// How a group's puts and deletes reach its origin.
pub enum OriginWrites {
    /// A group with a loader rejects puts.
    None,
    /// Puts change only the cache.
    Aside,
    /// They are written to the store before they are acknowledged.
    Through(Arc<dyn Store>),
    /// They are journaled, and written to the store after the delay.
    Behind(Arc<dyn Store>, Duration),
}

/// Fills a new group before any request can reach it.
pub(super) type PrepareGroup<'a> = Option<&'a dyn Fn(&Group)>;

/// Keeps freeing the expired entries of the node's groups.
pub async fn sweep_expired(node: Node) -> ! {
    sweep_groups(|| node.groups()).await
}

/// A clone keeps the groups open, even if the original handle does not.
impl Clone for Node {
    fn clone(&self) -> Self {
        Self(self.0.clone(), self.resources())
    }
}

#[doc(hidden)]
impl Node {
    /// Returns a handle that does not keep the groups open. Groups and lock services store it to avoid a reference
    /// cycle.
    pub(crate) fn without_resources(self) -> Self {
        Self(self.0, None)
    }

    /// Returns the node's resources, or `None` if the application has dropped all its handles.
    pub(super) fn resources(&self) -> Option<Arc<NodeResources>> {
        self.1.clone().or_else(|| self.0.resources.upgrade())
    }

    /// Returns the group with the given name.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::UnknownGroup`] if no such group is open.
    pub fn group(&self, name: &str) -> Result<Group, Error> {
        let Some(resources) = &self.1 else { return self.0.groups.get(name) };
        let group = resources.groups.read().get(name).cloned();
        group.ok_or_else(|| unknown_group_error(name))
    }

    pub(super) fn group_for_peer(&self, peer_name: &str) -> Result<Group, Error> {
        if_known_as(self.group(plain_name_of(peer_name))?, peer_name)
    }

    /// Opens a group. Without a loader, the group contains only the values put into it.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the name is in use or does not match
    /// `[a-z0-9][a-z0-9_-]{0,63}`, a setting is invalid, or [`GROUPS_MAX`](crate::GROUPS_MAX) groups are already open.
    pub fn open_group(&self, name: &str, config: GroupConfig, loader: Option<Arc<dyn Loader>>) -> Result<Group, Error> {
        self.open_group_with(name, config, loader, OriginWrites::None, None)
    }

    /// Like [`open_group`](Self::open_group), for a group that may write to its origin. `prepare` gets the new group
    /// before any request does. The group misses changes of the view meanwhile, so in a cluster it must store nothing.
    pub fn open_group_with(
        &self,
        name: &str,
        config: GroupConfig,
        loader: Option<Arc<dyn Loader>>,
        writes: OriginWrites,
        prepare: PrepareGroup<'_>,
    ) -> Result<Group, Error> {
        let scope = &self.0.cluster.origin_scope;
        if let Some(loader) = &loader {
            loader.attach_loader(scope);
        }
        if let OriginWrites::Through(store) | OriginWrites::Behind(store, _) = &writes {
            store.attach_store(scope);
        }
        let mode = match (&loader, writes) {
            (_, OriginWrites::None) | (None, OriginWrites::Aside) => GroupWriteMode::None,
            (Some(_), OriginWrites::Aside) => GroupWriteMode::Aside,
            (Some(_), OriginWrites::Through(store)) => GroupWriteMode::Through(store),
            (Some(loader), OriginWrites::Behind(store, delay)) => {
                return self.register_behind(name, config, loader.clone(), store, delay, prepare);
            }
            (None, OriginWrites::Through(_) | OriginWrites::Behind(..)) => {
                let message = "a group that writes to an origin has to load from it, too: open it with a loader";
                return Err(Error::new(ErrorKind::Invalid, message));
            }
        };
        self.register_group(name, config, loader, mode, prepare)
    }

    pub(super) fn register_group(
        &self,
        name: &str,
        config: GroupConfig,
        loader: Option<Arc<dyn Loader>>,
        writes: GroupWriteMode,
        prepare: PrepareGroup<'_>,
    ) -> Result<Group, Error> {
        let NodeInner { cluster, ownership, authority, gate, groups, tracer, .. } = &*self.0;
        if config.keeps_copies && (loader.is_some() || config.consistency == Consistency::Strong) {
            let message = "only a group without an origin and with eventual consistency can have 2 copies";
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        if config.keeps_copies && !cluster.can_broadcast_marks() {
            return Err(Error::new(ErrorKind::Invalid, "2 copies need the gRPC peer transport and the ring of slots"));
        }
        if loader.as_ref().is_some_and(|loader| loader.query_feed().is_some()) && !cluster.can_broadcast_marks() {
            return Err(Error::new(ErrorKind::Invalid, "follow needs the gRPC peer transport and the ring of slots"));
        }
        if config.rejects_when_full && loader.is_some() {
            return Err(Error::new(
                ErrorKind::Invalid,
                "only a group without an origin can reject writes when it is full",
            ));
        }
        if (config.is_unsharded || config.has_redis_slots)
            && (loader.is_some() || !cluster.can_broadcast_marks() || name.len() > ENCLOSED_NAME_LEN_MAX)
        {
            let kind = if config.is_unsharded { "an unsharded group" } else { "a group with Redis's slots" };
            let message = format!(
                "{kind} needs the gRPC peer transport, the ring of slots, no origin, and a name of up to \
                 {ENCLOSED_NAME_LEN_MAX} characters"
            );
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        let inheritance = self.inheritance_of(name, &config, loader.is_some());
        let create = |name, config| {
            let host = GroupHost {
                cluster: cluster.clone(),
                ownership: ownership.clone(),
                authority: authority.clone(),
                gate: gate.clone(),
                editors: self.0.editors.clone(),
                tracer: tracer.get().cloned(),
                load_locks: self.load_locks(),
                node: Arc::new(self.clone().without_resources()),
                inheritance,
            };
            Group::new(&host, &self.0.follower, name, config, loader, writes)
        };
        let resources = self.resources();
        let keep = |group: &Group| resources.iter().for_each(|kept| kept.insert(group.clone()));
        let backlog = self.0.inherited.lock().backlog_of(name);
        if prepare.is_none() && backlog.is_empty() {
            return groups.open(name, config, create, keep).inspect(|_| self.0.inherited.lock().forget(name));
        }
        // This may take seconds, so it must not run under the registry's lock.
        config.check()?;
        let group = create(name.into(), config.clone());
        if !backlog.is_empty() {
            resume_invalidations(&group, backlog);
        }
        if let Some(prepare) = prepare {
            prepare(&group);
        }
        let group = groups.open(name, config, |_, _| group, keep)?;
        self.0.inherited.lock().forget(name);
        Ok(group)
    }

    /// Offers `editor` to the [edits](crate::internal::EditPath::edit) of all groups, in place of any editor with the
    /// same name. The node keeps it, so an editor that holds the node or a group keeps them from being freed.
    pub fn add_editor(&self, editor: Arc<dyn Editor>) {
        self.0.editors.add(editor);
    }

    /// Closes all of the named groups, or none. Their handles must not be used afterwards.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if one of them has unflushed writes.
    pub fn close_groups(&self, names: &[Arc<str>]) -> Result<(), Error> {
        let resources = self.resources();
        self.0.groups.close(names, |name| resources.iter().for_each(|kept| drop(kept.groups.write().remove(name))))
    }

    /// Like [`Group::sync`], for all groups whose names are `chosen`. A group that follows no query, or that no node
    /// serves from its cache, counts as synced.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::NoAuthority`] if a group is not current within `timeout`.
    pub async fn sync(&self, is_chosen: impl Fn(&str) -> bool, timeout: Duration) -> Result<(), Error> {
        self.runtime().run(|| self.0.follower.sync(is_chosen, timeout)).await
    }

    /// Returns all open groups, sorted by name.
    #[must_use]
    pub fn groups(&self) -> Vec<Group> {
        self.0.groups.all()
    }

    /// Declares that groups are about to be opened. Until the guard is dropped, a peer's request for an unknown group
    /// waits for the group, within the request's deadline.
    pub fn expect_groups(&self) -> GroupsExpected {
        self.0.groups.expect_groups()
    }

    /// Returns whether a peer's request is waiting for an [expected](Self::expect_groups) group.
    #[must_use]
    pub fn has_requests_waiting_for_groups(&self) -> bool {
        self.0.groups.has_requests_waiting_for_groups()
    }
}

impl Group {
    /// Returns the node that hosts this group. A clone of the node keeps all its groups open.
    #[must_use]
    #[expect(clippy::expect_used, reason = "only `register_group` creates groups")]
    pub fn node(&self) -> &Node {
        self.parts().node.downcast_ref().expect("a group's host is a node")
    }
}
