//! Reads the record in a snapshot of version 2, which only the members of a static list wrote.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    GroupRecord, MemberRecord, RecordedRun, SavedSlots, SavedView, SlotTimes, Taker,
    encoding::{Stored, stored_fields},
};
use crate::{message::PendingInvalidation, placement::SlotSet, types::HybridTime};

struct ListRecord {
    incarnation: u32,
    stopped_at: HybridTime,
    known_since: HybridTime,
    tenures: Vec<ListTenure>,
    /// The runs of the other members, each with the time at which the node first heard from it.
    heard: Vec<RecordedRun>,
    backlog: Vec<(Arc<str>, PendingInvalidation)>,
}

/// The slots that the node's lists have given to one member since some time.
struct ListTenure {
    member: Arc<str>,
    since: HybridTime,
    slots: SlotSet,
}

stored_fields!(ListRecord { incarnation, stopped_at, known_since, tenures, heard, backlog });
stored_fields!(ListTenure { member, since, slots });

impl ListRecord {
    fn slots_of(&self, member: &str) -> SlotSet {
        SlotSet::union_of(self.tenures.iter().filter(|tenure| *tenure.member == *member).map(|tenure| &tenure.slots))
    }

    /// The record does not say who has owned a slot before its tenure.
    fn takers(&self) -> Vec<Taker> {
        let moved = self.tenures.iter().filter(|tenure| tenure.since > self.known_since);
        let unknown = moved.map(|it| Taker { name: "".into(), incarnation: 0, at: it.since, slots: it.slots.clone() });
        let heard = self.heard.iter().map(|RecordedRun { name, incarnation, started_at }| Taker {
            name: name.clone(),
            incarnation: *incarnation,
            at: *started_at,
            slots: self.slots_of(name),
        });
        unknown.chain(heard).collect()
    }
}

impl MemberRecord {
    /// Reads a record of version 2. That names neither its node, nor the node's quorum or its `groups`.
    #[must_use]
    pub fn decode_version_2(
        mut bytes: &[u8],
        name: &Arc<str>,
        min_members: u32,
        groups: Vec<Arc<str>>,
    ) -> Option<Self> {
        let list = ListRecord::take(&mut bytes)?;
        let (slots, mut served) = (list.slots_of(name), SlotTimes::default());
        served.raise(&slots, list.stopped_at);
        let members = BTreeSet::from_iter(list.tenures.iter().map(|tenure| tenure.member.clone()));
        let view = SavedView { at: list.stopped_at, members: members.into_iter().collect(), min_members };
        let record = GroupRecord {
            runs: vec![RecordedRun { name: name.clone(), incarnation: list.incarnation, started_at: list.known_since }],
            served,
            saved: vec![SavedSlots { slots, view, label: None }],
            ..GroupRecord::default()
        };
        Some(Self {
            stopped_at: list.stopped_at,
            takers: list.takers(),
            groups: groups.into_iter().map(|group| (group, record.clone())).collect(),
            backlog: list.backlog,
        })
    }
}
