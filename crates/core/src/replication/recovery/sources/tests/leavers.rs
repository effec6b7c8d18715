//! Tests of the departed members that a joining node waits for. The node received its slots from `middle`, which
//! received them from `first` and did not recover their records. `x` and `y` have left.

use super::{super::*, explore::names};

fn joiner(previous: &[&str], named: &[&str]) -> RecordSources {
    let candidates = SourceCandidates {
        present: names(&["me", "first", "middle"]),
        remembered: names(&["x", "y"]),
        previous: names(previous),
        named: names(named),
        releasers: Some(names(&["middle"])),
        is_joiner: true,
        ..SourceCandidates::default()
    };
    RecordSources::new(&"me".into(), candidates)
}

fn is_staying(name: &str) -> bool {
    !["x", "y"].contains(&name)
}

#[test]
fn leavers_are_needed_if_any_earlier_recovery_was_missing_them() {
    let (both, nobody) = (&["x", "y"][..], &[][..]);
    for (by_first, by_me, expected) in [(nobody, nobody, nobody), (both, nobody, both), (nobody, both, both)] {
        // After a restart, `middle` names nobody.
        for (order, by_middle) in [([0, 1], &["first", "middle"][..]), ([1, 0], &["first", "middle"]), ([1, 0], &[])] {
            let (mut sources, replies) = (joiner(&[], by_me), [("first", by_first), ("middle", by_middle)]);
            names(both).iter().for_each(|name| sources.set_unreachable(name, true));
            for (name, missing) in order.map(|index| replies[index]) {
                sources.mark_responded(&name.into(), names(missing).into_iter().collect());
                sources.require_only(is_staying);
                sources.dismiss_leavers(is_staying, false);
            }
            assert_eq!(sources.missing(is_staying, false), names(expected), "{by_first:?} {by_me:?} {order:?}");
            assert_eq!(sources.is_complete(), expected.is_empty());
        }
    }
}

#[test]
fn former_members_are_passed_on_unless_a_previous_owner_knew_them() {
    assert!(joiner(&["x"], &[]).missing(is_staying, false).contains("x"));
    assert!(!joiner(&["x", "middle"], &[]).missing(is_staying, false).contains("x"));
}

#[test]
fn leavers_are_passed_on_only_while_a_previous_owner_is_unreachable() {
    let mut sources = joiner(&[], &[]);
    assert_eq!(sources.missing(is_staying, false), names(&["first", "middle"]));
    sources.set_unreachable(&"middle".into(), true);
    assert_eq!(sources.missing(is_staying, false), names(&["first", "middle", "x", "y"]));
}

/// `middle` has not opened the group, for example.
#[test]
fn member_waits_for_the_leavers_that_it_knows_only_if_the_previous_owner_can_name_nobody() {
    for (by_middle, expected) in [(&["middle"][..], &["x", "y"][..]), (&["first", "middle"], &[])] {
        let mut sources = RecordSources { is_joiner: false, ..joiner(&[], &[]) };
        names(&["x", "y"]).iter().for_each(|name| sources.set_unreachable(name, true));
        sources.mark_responded(&"middle".into(), names(by_middle).into_iter().collect());
        sources.mark_responded(&"first".into(), Vec::new());
        sources.dismiss_leavers(is_staying, false);
        assert_eq!(*sources.pending(), names(expected));
    }
}

#[test]
fn previous_owners_are_named_while_only_leavers_have_yet_to_answer() {
    let mut sources = joiner(&[], &[]);
    names(&["first", "middle"]).iter().for_each(|name| sources.mark_responded(name, Vec::new()));
    assert_eq!(sources.missing(is_staying, false), names(&["middle"]));
}

#[test]
fn previous_owner_that_was_still_recovering_is_a_witness_once_its_sources_had_all_records() {
    for (by_first, is_known_releaser) in [(&[][..], true), (&["first"], false), (&["first", "x"], false)] {
        for order in [[0, 1], [1, 0]] {
            let mut sources = joiner(&["x", "middle"], &[]);
            let replies = [("first", by_first), ("middle", &["first", "middle"])];
            for (name, missing) in order.map(|index| replies[index]) {
                assert!(!sources.has_known_releaser());
                sources.mark_responded(&name.into(), names(missing).into_iter().collect());
            }
            assert_eq!(sources.has_known_releaser(), is_known_releaser, "{by_first:?} {order:?}");
        }
    }
}
