//! [`RecordSources`]: decides which members a recovery asks, and when it has heard from enough of them (B4).
//!
//! Each record is on two disks, so a recovery can skip one member. The rules here cover the cases in which that
//! argument fails: a member that was alone had no second disk, and the second disk may be on a member that has left or
//! that this node has not heard of yet.
//!
//! A *leaver* is a member that drains or has left. Before it stops, it waits only for the recoveries of members that it
//! knows (H3), so a joining node may never reach it, and neither may a recovery that begins later. After a handoff, the
//! previous owners therefore report whether the recovery needs that leaver.
//!
//! This is a state machine without I/O. `Recoverer` sends the requests and reports the results.

#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, sync::Arc};

use crate::support::{Rule, is_enabled};

type Names = BTreeSet<Arc<str>>;

/// What a node knows about the possible sources of records when it starts a recovery.
#[derive(Default)]
pub(super) struct SourceCandidates {
    /// The members of the current view, including this node.
    pub(super) present: Names,
    /// Members of earlier views that this node's slots may still rely on.
    pub(super) remembered: Names,
    /// The members at the end of this node's last run.
    pub(super) previous: Names,
    /// Former members that only other nodes' slots may still rely on.
    pub(super) departed: Names,
    /// The previous owners, if each of the slots has just been released by one.
    pub(super) releasers: Option<Names>,
    /// Members that are known to have possibly been alone.
    pub(super) required: Names,
    /// Members that earlier recoveries of the slots were missing.
    pub(super) named: Names,
    /// How many unreachable members may be skipped.
    pub(super) missing_max: usize,
    /// Whether this is the first recovery of the groups in this run.
    pub(super) is_startup: bool,
    /// Whether this run has yet to have the records of all its slots.
    pub(super) is_joiner: bool,
    pub(super) is_static: bool,
}

/// The members that a recovering node asks for records, and which of them have responded.
#[cfg_attr(test, derive(Clone, PartialEq, Eq, Hash, Debug))]
pub(super) struct RecordSources {
    me: Arc<str>,
    /// Members that have not been queried yet.
    to_query: Names,
    /// Members that have not sent all their records yet.
    pending: Names,
    /// Pending members that could not be reached.
    unreachable: Names,
    responded: Names,
    /// The previous owners of the slots, plus the members whose records those owners had not received yet.
    releasers: Names,
    /// Former members. They are asked for records only while one of the `releasers` is unreachable.
    departed: Names,
    /// The members of this node's last run. The previous owners may belong to a new cluster that never knew them.
    previous: Names,
    /// The previous owners among them, except those that turn out to lack records.
    known_releasers: Names,
    /// Whether one of them has turned out to lack records.
    has_unfinished_known_releaser: bool,
    /// The members that lacked records, and could not say who has them. They may be named as previous owners only later.
    uninformed: Names,

    /// Members that any earlier recovery of the slots was missing, here or on a peer.
    named: Names,
    missing_max: usize,
    /// Members that may not be skipped, because they may have been alone until now and have the only copies.
    required: Names,
    /// The members that become `required` unless the previous owners had all records. Any of them may have been alone,
    /// however far the slots have moved since. Empty for a static list, from which a dead member is never removed.
    listed: Names,
    /// Set if there is no previous owner, or once one turns out to lack records.
    requires_listed: bool,
    /// Whether a previous owner lacked records, and could not say who has them.
    has_uninformed_releaser: bool,
    is_joiner: bool,
    is_static: bool,
}

impl RecordSources {
    pub(super) fn new(me: &Arc<str>, candidates: SourceCandidates) -> Self {
        let SourceCandidates {
            present,
            remembered,
            previous,
            mut departed,
            releasers,
            mut required,
            named,
            missing_max,
            is_startup,
            is_joiner,
            is_static,
        } = candidates;
        let mut pending: Names = present.union(&remembered).cloned().collect();
        match &releasers {
            // A group that is opened after the handoff may find that the previous owners have left for good.
            Some(_) if is_startup => {}
            Some(releasers) => pending.extend(releasers.iter().cloned()),
            None => pending.append(&mut departed),
        }
        pending.remove(me);
        departed.retain(|name| !pending.contains(name));
        let may_have_been_alone = |name: &&_| !is_static || (present.len() == 2 && present.contains(*name));
        required.extend(releasers.iter().flatten().filter(may_have_been_alone).cloned());
        let mut sources = Self {
            me: me.clone(),
            known_releasers: releasers
                .iter()
                .flat_map(|releasers| releasers.intersection(&previous))
                .cloned()
                .collect(),
            previous,
            named,
            to_query: pending.clone(),
            pending,
            unreachable: Names::new(),
            responded: Names::new(),
            requires_listed: releasers.is_none(),
            releasers: releasers.unwrap_or_default(),
            departed,
            missing_max,
            required,
            listed: Names::new(),
            has_uninformed_releaser: false,
            has_unfinished_known_releaser: false,
            uninformed: Names::new(),
            is_joiner,
            is_static,
        };
        sources.note_listed(present);
        sources
    }

    pub(super) fn pending(&self) -> &Names {
        &self.pending
    }

    pub(super) fn responded(&self) -> &Names {
        &self.responded
    }

    pub(super) fn required(&self) -> &Names {
        &self.required
    }

    /// Returns whether enough members have responded.
    pub(super) fn is_complete(&self) -> bool {
        let can_skip = self.pending.len() <= self.missing_max && self.pending.is_subset(&self.unreachable);
        (can_skip && self.pending.is_disjoint(&self.required)) || !is_enabled(Rule::B4)
    }

    /// Removes and returns the members to query next.
    pub(super) fn take_members_to_query(&mut self) -> Names {
        if self.releasers.is_subset(&self.responded) {
            self.pending.retain(|name| !self.departed.contains(name));
        } else if self.has_unreachable_releaser() {
            for name in self.departed.difference(&self.responded) {
                if self.pending.insert(name.clone()) {
                    self.to_query.insert(name.clone());
                }
            }
        }
        std::mem::take(&mut self.to_query)
    }

    /// Notes that member `name` has sent all its records. `missing` are the members that it was still waiting for, and
    /// its own name if it passed slots on without having recovered them.
    pub(super) fn mark_responded(&mut self, name: &Arc<str>, missing: Vec<Arc<str>>) {
        self.pending.remove(name);
        self.responded.insert(name.clone());
        if missing.contains(name) && missing.iter().all(|other| other == name) {
            self.uninformed.insert(name.clone());
        }
        if self.releasers.contains(name) && missing.contains(name) {
            // This previous owner had not received all records itself. The members that it was waiting for have
            // the rest, and their second copies may be on members that have since left.
            self.releasers.extend(missing.iter().filter(|other| **other != self.me).cloned());
            self.has_unfinished_known_releaser |= self.known_releasers.remove(name);
            self.requires_listed = true;
            self.has_uninformed_releaser |= self.uninformed.contains(name);
            self.required.append(&mut self.listed);
        }
        if self.required.contains(name) {
            self.required.extend(missing.iter().cloned());
        }
        self.named.extend(missing.iter().cloned());
        missing.into_iter().for_each(|other| self.wait_for(other));
    }

    /// Returns whether a member of this node's last run has handed over all records of some slots. It has waited for
    /// the other such members in turn, so the cluster has gone on with their records.
    ///
    /// If that member was still recovering, it counts once this node has heard from all that it was waiting for.
    pub(super) fn has_known_releaser(&self) -> bool {
        let has_heard_all =
            self.releasers.union(&self.named).all(|name| *name == self.me || self.responded.contains(name));
        let has_finished_for_it =
            self.has_unfinished_known_releaser && has_heard_all && self.releasers.is_disjoint(&self.uninformed);
        !self.is_static && (has_finished_for_it || !self.known_releasers.is_disjoint(&self.responded))
    }

    /// Stops waiting for the unreachable leavers that the previous owners did not need. Releases arrive in any
    /// grouping, so `has_known_releaser` is that of any recovery in this run.
    pub(super) fn dismiss_leavers(&mut self, is_staying: impl Fn(&str) -> bool, has_known_releaser: bool) {
        if !self.releasers.is_subset(&self.responded) {
            return;
        }
        let dismissed = self.unreachable.iter().filter(|name| {
            !is_staying(name) && !self.required.contains(*name) && self.is_up_to_releasers(name, has_known_releaser)
        });
        self.pending = &self.pending - &dismissed.cloned().collect();
    }

    /// Returns the members that the next recovery of the slots must wait for. That recovery hears from the previous
    /// owners itself, and they name the leavers that it needs. If one of them is unreachable, it may never do that.
    pub(super) fn missing(&self, is_staying: impl Fn(&str) -> bool, has_known_releaser: bool) -> Names {
        if self.has_unreachable_releaser() {
            return self.pending.clone();
        }
        let expects_known_releaser = has_known_releaser || !self.known_releasers.is_empty();
        let missing = self
            .pending
            .iter()
            .filter(|name| is_staying(name) || !self.is_up_to_releasers(name, expects_known_releaser));
        let missing: Names = missing.cloned().collect();
        // Without any name, the next owner would take this node for one that can't say who has the records.
        if missing.is_empty() && !self.pending.is_empty() { self.releasers.clone() } else { missing }
    }

    fn has_unreachable_releaser(&self) -> bool {
        self.releasers.iter().any(|name| self.unreachable.contains(name) && self.pending.contains(name))
    }

    /// Returns whether the previous owners can say if the leaver `name` is needed.
    fn is_up_to_releasers(&self, name: &str, has_known_releaser: bool) -> bool {
        let is_handoff = !self.is_static && !self.releasers.is_empty();
        let is_wanted = self.releasers.contains(name) || self.named.contains(name);
        // This node may know of members that an uninformed owner does not, unless it has only just started.
        let knows_more = self.has_uninformed_releaser && !self.is_joiner;
        is_handoff && !is_wanted && !knows_more && (has_known_releaser || !self.previous.contains(name))
    }

    /// Replaces each pending member with the node that has its journal now, if `heir_of` knows one.
    pub(super) fn follow_journals(&mut self, heir_of: impl Fn(&str) -> Option<Arc<str>>) {
        let heirs: Vec<_> = self.pending.iter().filter_map(|name| Some((name.clone(), heir_of(name)?))).collect();
        for (name, heir) in heirs {
            self.pending.remove(&name);
            self.to_query.remove(&name);
            self.departed.remove(&name);
            for names in [&mut self.releasers, &mut self.required, &mut self.previous, &mut self.named] {
                if names.remove(&name) && heir != self.me {
                    names.insert(heir.clone());
                }
            }
            self.wait_for(heir);
        }
    }

    pub(super) fn set_unreachable(&mut self, name: &Arc<str>, is_unreachable: bool) {
        if is_unreachable {
            self.unreachable.insert(name.clone());
        } else {
            self.unreachable.remove(name);
        }
    }

    /// Adds the members of a new view, if this node may still skip a pending member. The skipped member may have stored
    /// replicas on the new members before this node listed them.
    pub(super) fn add_members(&mut self, present: Names) {
        if self.missing_max > 0 && !self.pending.is_empty() {
            present.iter().for_each(|name| self.wait_for(name.clone()));
            self.note_listed(present);
        }
    }

    /// Allows members that are no longer listed to be skipped. They may have flushed everything and left for good.
    pub(super) fn require_only(&mut self, is_listed: impl Fn(&str) -> bool) {
        self.required.retain(|name| is_listed(name));
    }

    fn note_listed(&mut self, mut names: Names) {
        if !self.is_static {
            let set = if self.requires_listed { &mut self.required } else { &mut self.listed };
            set.append(&mut names);
        }
    }

    fn wait_for(&mut self, name: Arc<str>) {
        self.departed.remove(&name);
        if name != self.me && !self.responded.contains(&name) && self.pending.insert(name.clone()) {
            self.to_query.insert(name);
        }
    }
}
