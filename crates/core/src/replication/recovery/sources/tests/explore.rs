//! Runs [`RecordSources`] through every order of responses, failures and view changes among four peers, for every place
//! where an acknowledged record can be. A recovery must not complete before it has heard from a node that has it.
//!
//! `a` and `b` are listed from the start, `late` appears at any time, and `gone` has just departed.

use std::{
    collections::HashSet,
    io::{Write, stdout},
};

use super::super::*;

const PEERS: [&str; 4] = ["a", "b", "late", "gone"];

/// How the recovering node got the slot.
#[derive(Clone, Copy, Debug)]
enum Arrival {
    /// Nobody released it.
    Unreleased,
    /// This member released it, and had all its records.
    Recovered(&'static str),
    /// `a` released it during its own recovery, which was waiting for these members.
    Unrecovered(&'static [&'static str]),
}

/// Each arrival, with the nodes on which it allows a record. A single node was alone when it wrote the record.
///
/// A record on `b` and `gone` is missed if `a` names neither. `docs/internals/races.md` lists that coincidence.
const CASES: [(Arrival, &[&[&str]]); 5] = [
    (Arrival::Unreleased, &[&["a"], &["a", "b"], &["a", "late"], &["a", "gone"]]),
    (Arrival::Recovered("gone"), &[&["gone", "b"]]),
    (Arrival::Recovered("a"), &[&["a"], &["a", "b"], &["a", "late"], &["a", "gone"]]),
    (Arrival::Unrecovered(&[]), &[&["b"], &["late"], &["a", "b"], &["b", "late"]]),
    (Arrival::Unrecovered(&["b"]), &[&["b"], &["b", "late"], &["b", "gone"]]),
];

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct RecoveryState {
    sources: RecordSources,
    view: Names,
    queried: Names,
    has_listed_late: bool,
}

pub(super) fn names(names: &[&str]) -> Names {
    names.iter().map(|name| Arc::from(*name)).collect()
}

impl RecoveryState {
    fn start(arrival: Arrival) -> Self {
        let view = names(&["me", "a", "b"]);
        let candidates = SourceCandidates {
            present: view.clone(),
            departed: names(&["gone"]),
            releasers: match arrival {
                Arrival::Unreleased => None,
                Arrival::Recovered(releaser) => Some(names(&[releaser])),
                Arrival::Unrecovered(_) => Some(names(&["a"])),
            },
            missing_max: 1,
            ..SourceCandidates::default()
        };
        let sources = RecordSources::new(&"me".into(), candidates);
        Self { sources, view, queried: Names::new(), has_listed_late: false }.after(|_| ())
    }

    /// Applies `event`, and then the step that a recovery takes after every event.
    fn after(&self, event: impl FnOnce(&mut Self)) -> Self {
        let mut next = self.clone();
        event(&mut next);
        next.sources.add_members(next.view.clone());
        next.sources.require_only(|name| next.view.contains(name));
        next.sources.dismiss_leavers(|name| next.view.contains(name), false);
        next.queried.append(&mut next.sources.take_members_to_query());
        next
    }

    fn successors(&self, arrival: Arrival, stored_on: &[&str]) -> Vec<Self> {
        let mut all = Vec::new();
        for name in self.queried.difference(&self.sources.responded) {
            let missing = match arrival {
                Arrival::Unrecovered(missing) if &**name == "a" => names(&[missing, &["a"]].concat()),
                _ => Names::new(),
            };
            all.push(self.after(|next| next.sources.mark_responded(name, missing.into_iter().collect())));
            all.extend([true, false].map(|is_down| self.after(|next| next.sources.set_unreachable(name, is_down))));
        }
        // The only copy is lost with a member that is removed.
        for name in PEERS.into_iter().filter(|name| self.view.contains(*name) && stored_on != [*name]) {
            all.push(self.after(|next| next.view.retain(|other| &**other != name)));
        }
        if !self.has_listed_late {
            all.push(self.after(|next| next.has_listed_late = next.view.insert("late".into())));
        }
        all
    }
}

#[test]
fn no_recovery_completes_without_a_node_that_has_the_record() {
    let (mut states, mut skipping) = (0, 0);
    for (arrival, stored_on) in
        CASES.iter().flat_map(|(arrival, all)| all.iter().map(|stored_on| (*arrival, *stored_on)))
    {
        let (mut seen, mut open) = (HashSet::new(), vec![RecoveryState::start(arrival)]);
        while let Some(state) = open.pop() {
            if !seen.insert(state.clone()) {
                continue;
            }
            if state.sources.is_complete() {
                let has_record = !state.sources.responded.is_disjoint(&names(stored_on));
                let is_unknowable = stored_on.contains(&"late") && !state.has_listed_late;
                assert!(has_record || is_unknowable, "{arrival:?}, on {stored_on:?}: {state:#?}");
                skipping += usize::from(!state.sources.pending.is_empty());
            } else {
                let next = state.successors(arrival, stored_on);
                assert!(next.iter().any(|next| next.sources.responded != state.sources.responded), "stuck: {state:#?}");
                open.extend(next);
            }
        }
        states += seen.len();
    }
    writeln!(stdout(), "recovery sources: {states} states").unwrap();
    assert!(skipping > 0, "no recovery has skipped a member");
}

/// It skips nobody, so a joiner has nothing to add, and might never respond.
#[test]
fn recovery_after_a_restart_does_not_wait_for_joiners() {
    let candidates = SourceCandidates { present: names(&["me", "a"]), missing_max: 0, ..SourceCandidates::default() };
    let mut sources = RecordSources::new(&"me".into(), candidates);
    sources.add_members(names(&["me", "a", "late"]));
    sources.mark_responded(&"a".into(), Vec::new());
    assert!(sources.is_complete());
}
