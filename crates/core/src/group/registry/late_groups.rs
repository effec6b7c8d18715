//! Lets a node take over slots before its program has opened its groups.
//!
//! The daemon opens its groups and then announces that it serves. An embedded node announces first, so peers send it
//! keys, entries and write state for groups that do not exist yet. While the node [expects
//! groups](crate::Node::expect_groups), it assumes that an unknown group is about to open:
//!
//! - Gets, writes and requests about moving values wait for their group.
//! - The write guards and write outcomes that arrive with a slot are kept until their group opens, and move on
//!   with the slot (C2).
//! - A group that opens fetches the entries of the slots that the node has just gained, and hands off those of the
//!   slots that have moved on already (H1).
//!
//! Invalidation marks and revocations do not wait. A group that is not open has nothing to invalidate, and it fetches
//! the marks when it opens (T2).

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::watch,
    time::{Instant, timeout_at},
};

use super::{GroupRegistry, WeakGroup};
use crate::{
    Error, Key, Moment,
    group::{cache::plain_name_of, handle::Group},
    message::{GUARDS_MAX, PastWrite, REMEMBERED_MAX, ReleasedState},
    placement::{Slot, SlotSet},
};

/// The maximum number of guards and outcomes that are kept for groups that are not open: eight full releases. The
/// previous owner still invalidates a key whose guard is dropped, when its write ends.
const KEPT_MAX: usize = 8 * (GUARDS_MAX + REMEMBERED_MAX);

/// How long a request about moving values waits for its group. The reply must arrive before the sender's timeout.
const MOVE_WAIT_MAX: Duration = Duration::from_millis(1_500);

/// A node's state for the groups that are not open yet.
#[derive(Default)]
pub(super) struct LateGroups {
    /// The number of live [`GroupsExpected`] guards. Also signals when a group opens.
    expectations: watch::Sender<usize>,
    /// Unlike those of `expectations`, its receivers don't count as waiting requests.
    opened: watch::Sender<()>,
    kept: Mutex<Vec<KeptWriteState>>,
}

/// Yields each group of a node once, including those that open later.
pub(crate) struct GroupOpenings<'a> {
    registry: &'a GroupRegistry,
    opened: watch::Receiver<()>,
    known: Vec<WeakGroup>,
}

impl GroupOpenings<'_> {
    /// Returns the open groups that no earlier call has returned.
    pub(crate) fn take(&mut self) -> Vec<Group> {
        let mut groups = self.registry.all();
        let known = std::mem::replace(&mut self.known, groups.iter().map(WeakGroup::of).collect());
        groups.retain(|group| !known.iter().any(|known| known.is(group)));
        groups
    }

    /// Like [`take`](Self::take), once another group has opened.
    pub(crate) async fn next(&mut self) -> Vec<Group> {
        // Cannot fail, because the registry owns the sender.
        drop(self.opened.changed().await);
        self.take()
    }
}

/// One piece of write state from a release.
struct KeptWriteState {
    group: Arc<str>,
    key: Key,
    /// `None` for a write guard.
    outcome: Option<PastWrite>,
    received_at: Moment,
    /// Runs the task of a guard, since a program may open a group outside the runtime.
    runtime: Handle,
}

/// Makes peers' requests wait for groups that are not open yet, until it is dropped. See
/// [`Node::expect_groups`](crate::Node::expect_groups).
///
/// ```
/// # fn start(node: larder_core::Node) -> Result<(), larder_core::Error> {
/// let expected = node.expect_groups();
/// // The node may serve its peers here already.
/// node.open_group("users", larder_core::GroupConfig::default(), None)?;
/// drop(expected);
/// # Ok(()) }
/// ```
#[must_use = "requests wait only while the guard exists"]
pub struct GroupsExpected(Arc<GroupRegistry>);

impl Drop for GroupsExpected {
    fn drop(&mut self) {
        let late = &self.0.late_groups;
        late.expectations.send_modify(|count| *count -= 1);
        if !self.0.is_expecting_groups() {
            *late.kept.lock() = Vec::new();
        }
    }
}

impl GroupRegistry {
    pub(crate) fn is_expecting_groups(&self) -> bool {
        *self.late_groups.expectations.borrow() > 0
    }

    /// Waits until the group opens, no more groups are expected, or `deadline` passes. Call this once
    /// [`get`](Self::get) has failed. The future is boxed, so that requests for open groups do not pay for its size.
    #[cold]
    pub(crate) fn wait_for_group(
        self: &Arc<Self>,
        name: &Arc<str>,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Group, Error>> {
        let (this, name) = (self.clone(), name.clone());
        // A node with other groups may never open this one. Leave the requester time to turn to the stand-in.
        let spared = deadline.saturating_duration_since(Instant::now()) / 4;
        let deadline = if self.table.read().by_name.is_empty() { deadline } else { deadline - spared };
        Box::pin(async move {
            // Subscribe first, so that a group that opens after the lookup ends the wait.
            let mut changes = this.late_groups.expectations.subscribe();
            loop {
                let is_expected = *changes.borrow_and_update() > 0;
                let group = this.get_for_peer(&name);
                if group.is_ok() || !is_expected || timeout_at(deadline, changes.changed()).await.is_err() {
                    return group;
                }
            }
        })
    }

    /// Returns the group that a request about moving values is for.
    pub(crate) async fn group_for_move(self: &Arc<Self>, name: &Arc<str>) -> Result<Group, Error> {
        match self.get_for_peer(name) {
            Err(_) if self.is_expecting_groups() => self.wait_for_group(name, Instant::now() + MOVE_WAIT_MAX).await,
            found => found,
        }
    }

    /// Keeps the guards and outcomes in `slots` whose groups are expected. Call this before importing the rest: a group
    /// that opens in between then gets its state twice, which is harmless.
    pub(crate) fn keep_write_state_for_late_groups(&self, slots: &SlotSet, carried: &ReleasedState, now: Moment) {
        // A group opens under the write lock, so it either is listed here or finds the kept state.
        let groups = self.table.read();
        let mut kept = self.late_groups.kept.lock();
        if !self.is_expecting_groups() {
            return;
        }
        let guards = carried.guards.iter().map(|(group, key)| (group, key, None));
        // The list is newest first, and the newest must be imported last.
        let outcomes = carried.write_outcomes.iter().rev().map(|write| (&write.group, &write.key, Some(write)));
        let late = guards.chain(outcomes).filter(|(group, key, _)| {
            !groups.by_name.contains_key(plain_name_of(group)) && slots.contains(Slot::of(group, key.as_bytes()))
        });
        let room = KEPT_MAX.saturating_sub(kept.len());
        kept.extend(late.take(room).map(|(group, key, outcome)| KeptWriteState {
            group: group.clone(),
            key: key.clone(),
            outcome: outcome.cloned(),
            received_at: now,
            runtime: Handle::current(),
        }));
    }

    /// Adds the guards that are kept for `slots` to a release, as far as they fit into `room` bytes, and returns the
    /// outcomes. Call this before exporting from the open groups, so that a group that opens in between is not missed.
    pub(crate) fn export_kept_write_state(
        &self,
        slots: &SlotSet,
        carried: &mut ReleasedState,
        room: &mut usize,
    ) -> Vec<PastWrite> {
        let (now, mut outcomes) = (self.cluster.now(), Vec::new());
        for KeptWriteState { group, key, outcome, received_at, .. } in self.late_groups.kept.lock().iter().rev() {
            match outcome {
                _ if !slots.contains(Slot::of(group, key.as_bytes())) => {}
                None => carried.add_guard(group, key.clone(), room),
                Some(write) => outcomes.push(PastWrite { age: write.age + now.since(*received_at), ..write.clone() }),
            }
        }
        outcomes
    }

    /// Gives a new group the write state that was kept for it. Call this before requests can find the group.
    pub(super) fn import_kept_write_state(&self, group: &Group) {
        let kept: Vec<_> =
            self.late_groups.kept.lock().extract_if(.., |kept| kept.group == *group.cache().peer_name()).collect();
        for KeptWriteState { key, outcome, received_at, runtime, .. } in kept {
            match outcome {
                Some(write) => {
                    let age = write.age + self.cluster.now().since(received_at);
                    group.0.parts.write_state.import_write_outcome(&PastWrite { age, ..write });
                }
                // If the slot has moved on, the previous owner reports the end of its write to another node.
                None if self
                    .cluster
                    .peek_view()
                    .is_mine(Slot::of(group.cache().peer_name(), key.as_bytes()), key.as_bytes()) =>
                {
                    let _context = runtime.enter();
                    group.0.parts.write_state.inherit_guard(&key);
                }
                None => {}
            }
        }
    }

    /// Wakes the requests that wait for a group.
    pub(super) fn notify_group_opened(&self) {
        self.late_groups.expectations.send_modify(|_| {});
        self.late_groups.opened.send_replace(());
    }

    pub(crate) fn openings(&self) -> GroupOpenings<'_> {
        GroupOpenings { registry: self, opened: self.late_groups.opened.subscribe(), known: Vec::new() }
    }

    pub(crate) fn expect_groups(self: &Arc<Self>) -> GroupsExpected {
        self.late_groups.expectations.send_modify(|count| *count += 1);
        GroupsExpected(self.clone())
    }

    pub(crate) fn has_requests_waiting_for_groups(&self) -> bool {
        self.late_groups.expectations.receiver_count() > 0
    }
}
