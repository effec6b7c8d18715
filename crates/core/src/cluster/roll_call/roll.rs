//! [`MemberRoll`]: which of the listed nodes are members, by their own announcements. It does no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use crate::{Member, MemberState, Members, message::RollEntry};

pub(super) struct MemberRoll {
    me: Arc<str>,
    listed: Members,
    /// Only for this node and the listed ones.
    entries: BTreeMap<Arc<str>, RollEntry>,
    /// The listed nodes that take no announcements, because they use another discovery.
    deaf: BTreeSet<Arc<str>>,
    /// Whether listed nodes of which nothing is known count as members.
    is_presuming: bool,
    /// Whether peers are told of this node's own entry.
    is_revealed: bool,
}

impl MemberRoll {
    pub(super) fn new(me: Arc<str>) -> Self {
        Self {
            me,
            listed: Members::default(),
            entries: BTreeMap::new(),
            deaf: BTreeSet::new(),
            is_presuming: false,
            is_revealed: false,
        }
    }

    pub(super) fn set_listed(&mut self, listed: Members) {
        self.entries.retain(|name, _| *name == self.me || listed.position(name).is_some());
        self.deaf.retain(|name| listed.position(name).is_some());
        self.listed = listed;
        if self.is_presuming {
            self.presume_serving();
        }
    }

    /// Returns the listed nodes that have announced themselves and not left.
    pub(super) fn members(&self) -> Members {
        self.listed.with_states(|name| self.state_of(name))
    }

    /// Returns the other listed nodes whose state `is_chosen`.
    pub(super) fn peers(&self, is_chosen: fn(Option<MemberState>) -> bool) -> Vec<Member> {
        self.listed.iter().filter(|it| it.name != self.me && is_chosen(self.state_of(&it.name))).cloned().collect()
    }

    fn state_of(&self, name: &str) -> Option<MemberState> {
        self.entries.get(name)?.state
    }

    pub(super) fn entries(&self) -> Vec<RollEntry> {
        self.entries.values().filter(|entry| self.is_revealed || entry.name != self.me).cloned().collect()
    }

    pub(super) fn reveal_own_entry(&mut self) {
        self.is_revealed = true;
    }

    pub(super) fn has_deaf_members(&self) -> bool {
        !self.deaf.is_empty()
    }

    /// Records an announcement of `name` that outranks all known ones, and has at least the number `number_min`.
    pub(super) fn announce(&mut self, name: &Arc<str>, state: Option<MemberState>, number_min: u64) {
        let number = self.entries.get(name).map_or(0, |entry| entry.number.saturating_add(1)).max(number_min);
        self.entries.insert(name.clone(), RollEntry { name: name.clone(), number, state });
    }

    /// Takes each listed node of which nothing is known for a member, up to the first listing with this node.
    pub(super) fn presume_serving(&mut self) {
        self.is_presuming = self.listed.position(&self.me).is_none();
        for Member { name, .. } in self.listed.iter() {
            self.entries.entry(name.clone()).or_insert_with(|| RollEntry {
                name: name.clone(),
                number: 0,
                state: Some(MemberState::Serving),
            });
        }
    }

    /// Records that `name` has answered, and whether it understood the call. One that did not can only be serving.
    pub(super) fn note_answer(&mut self, name: &Arc<str>, is_deaf: bool) {
        if !is_deaf {
            self.deaf.remove(name);
        } else if self.listed.position(name).is_some() {
            self.deaf.insert(name.clone());
            if self.state_of(name) != Some(MemberState::Serving) {
                self.announce(name, Some(MemberState::Serving), 0);
            }
        }
    }

    /// Keeps the later announcement of each node. One of an earlier process at this node's address is contradicted.
    pub(super) fn merge(&mut self, entries: Vec<RollEntry>) {
        for entry in entries {
            match self.entries.get_mut(&entry.name) {
                Some(known) if *known == entry => {}
                Some(own) if entry.name == self.me => own.number = own.number.max(entry.number.saturating_add(1)),
                Some(known) if (known.number, known.state) < (entry.number, entry.state) => *known = entry,
                None if self.listed.position(&entry.name).is_some() => {
                    self.entries.insert(entry.name.clone(), entry);
                }
                _ => {}
            }
        }
    }
}
