//! [`RecordSources`]: decides which members a recovery asks, and when it has heard from enough of them (B4).
//!
//! Each record is on two disks, so a recovery can skip one member. The rules here cover the cases in which that
//! argument fails: a member that was alone had no second disk, and the second disk may be on a member that has left or
//! that this node has not heard of yet.
//!
//! This is a state machine without I/O. `Recoverer` sends the requests and reports the results.

#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, sync::Arc};

use crate::support::{Rule, is_enabled};

type Names = BTreeSet<Arc<str>>;

/// What a node knows about the possible holders of records when it starts a recovery.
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
    /// How many unreachable members may be skipped.
    pub(super) missing_max: usize,
    /// Whether this is the first recovery of the groups in this run.
    pub(super) is_startup: bool,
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
    /// Members that left while this node was down. They are not needed if the previous owners have all records,
    /// provided that there is a witness.
    bygone: Names,
    /// Whether a previous owner, of these slots or of others, was a member with them and so has waited for them in turn.
    has_witness: bool,
    missing_max: usize,
    /// Members that may not be skipped, because they may have been alone until now and have the only copies.
    required: Names,
    /// The members that become `required` unless the previous owners had all records. Any of them may have been alone,
    /// however far the slots have moved since. Empty for a static list, from which a dead member is never removed.
    listed: Names,
    /// Set if there is no previous owner, or once one turns out to lack records.
    requires_listed: bool,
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
            missing_max,
            is_startup,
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
        let is_handoff = !is_static && releasers.is_some();
        let has_witness = releasers.as_ref().is_some_and(|releasers| !releasers.is_disjoint(&previous));
        let is_bygone = |name: &&Arc<str>| is_handoff && pending.contains(*name) && !required.contains(*name);
        let bygone = previous.difference(&present).filter(is_bygone).cloned().collect();
        let mut sources = Self {
            me: me.clone(),
            bygone,
            has_witness,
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
            let is_dismissed = |name: &Arc<str>| self.has_witness && self.bygone.contains(name);
            self.pending.retain(|name| !self.departed.contains(name) && !is_dismissed(name));
        } else if self.releasers.iter().any(|name| self.unreachable.contains(name) && self.pending.contains(name)) {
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
        if self.releasers.contains(name) {
            // This previous owner may not have received all records itself. The members that it was waiting for have
            // the rest, and their second copies may be on members that have since left.
            self.releasers.extend(missing.iter().filter(|other| **other != self.me).cloned());
            if missing.contains(name) {
                self.requires_listed = true;
                self.bygone.clear();
                self.required.append(&mut self.listed);
            }
        }
        if self.required.contains(name) {
            self.required.extend(missing.iter().cloned());
        }
        missing.into_iter().for_each(|other| self.wait_for(other));
    }

    /// Returns the members that were not needed because they left while this node was down.
    pub(super) fn dismissed(&self) -> Names {
        self.bygone.difference(&self.pending).filter(|_| self.has_witness).cloned().collect()
    }

    /// Relies on the witness of another recovery, which has `dismissed` the same members. Releases arrive in any
    /// grouping, so this one may cover only the slots of a newer member.
    pub(super) fn share_witness(&mut self, dismissed: &Names) {
        self.has_witness |= !dismissed.is_empty() && self.bygone.is_subset(dismissed);
    }

    /// Replaces each pending member with the node that has its journal now, if `heir_of` knows one.
    pub(super) fn follow_journals(&mut self, heir_of: impl Fn(&str) -> Option<Arc<str>>) {
        let heirs: Vec<_> = self.pending.iter().filter_map(|name| Some((name.clone(), heir_of(name)?))).collect();
        for (name, heir) in heirs {
            self.pending.remove(&name);
            self.to_query.remove(&name);
            self.departed.remove(&name);
            for names in [&mut self.releasers, &mut self.required] {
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
        self.bygone.remove(&name);
        self.departed.remove(&name);
        if name != self.me && !self.responded.contains(&name) && self.pending.insert(name.clone()) {
            self.to_query.insert(name);
        }
    }
}
