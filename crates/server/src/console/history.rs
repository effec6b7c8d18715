//! [`ClusterHistory`]: the members' histories, added up.
//!
//! A history is a series of counts, one set per time step. Each member sends each step only once, and its counts stay
//! in the sum after the member has left.

use std::collections::{BTreeMap, HashMap};

use larder_core::GROUPS_MAX;

use super::{report::NodeReport, samples::STEPS_MAX};

/// How many steps a member's clock may be ahead. Peers refuse a difference of more than 10 s.
const STEPS_AHEAD_MAX: u64 = 3;

/// The gets, hits and origin loads of each group in each step.
#[derive(Clone, Default)]
pub(super) struct ClusterHistory {
    pub(super) groups: BTreeMap<String, BTreeMap<u64, [u64; 3]>>,
    /// The last step that each member has sent.
    cursors: HashMap<String, u64>,
}

impl ClusterHistory {
    pub(super) fn cursor(&self, member: &str) -> u64 {
        self.cursors.get(member).copied().unwrap_or(0)
    }

    /// Moves the history out of a member's report. Returns the earliest step that changed.
    pub(super) fn add(&mut self, member: &str, report: &mut NodeReport, now_step: u64) -> Option<u64> {
        let after = self.cursor(member).max(now_step.saturating_sub(STEPS_MAX + 1));
        let until = report.history_until.min(now_step + STEPS_AHEAD_MAX);
        let mut changed_steps = Vec::new();
        for group in &mut report.groups {
            let rows = std::mem::take(&mut group.history);
            if rows.is_empty() || self.groups.len() >= GROUPS_MAX && !self.groups.contains_key(&group.name) {
                continue;
            }
            let steps = self.groups.entry(group.name.clone()).or_default();
            for [step, counts @ ..] in rows.into_iter().filter(|[step, ..]| after < *step && *step <= until) {
                let sums = steps.entry(step).or_default();
                sums.iter_mut().zip(counts).for_each(|(sum, count)| *sum = sum.saturating_add(count));
                changed_steps.push(step);
            }
        }
        self.cursors.insert(member.to_owned(), until.max(after));
        changed_steps.into_iter().min()
    }

    /// Drops what is older than the history.
    pub(super) fn expire(&mut self, now_step: u64) {
        let first = now_step.saturating_sub(STEPS_MAX);
        self.cursors.retain(|_, cursor| *cursor >= first);
        self.groups.retain(|_, steps| {
            *steps = steps.split_off(&first);
            !steps.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::{super::report::GroupReport, *};

    fn report(history: &[[u64; 4]], history_until: u64) -> NodeReport {
        let group = GroupReport { name: "g".into(), history: history.to_vec(), ..GroupReport::default() };
        NodeReport { groups: vec![group], history_until, ..NodeReport::default() }
    }

    #[test]
    fn each_step_of_each_member_counts_once_until_it_expires() {
        let mut history = ClusterHistory::default();
        assert_eq!(history.add("a", &mut report(&[[998, 4, 2, 1]], 998), 1_000), Some(998));
        assert_eq!(history.add("a", &mut report(&[[998, 4, 2, 1], [999, 1, 1, 0]], 999), 1_000), Some(999));
        history.add("b", &mut report(&[[5, 9, 9, 9], [998, 6, 3, 0], [9_000, 9, 9, 9]], 9_000), 1_000);
        assert_eq!(history.groups["g"], BTreeMap::from([(998, [10, 5, 1]), (999, [1, 1, 0])]));
        history.expire(999 + STEPS_MAX);
        assert_eq!(history.groups["g"].keys().collect::<Vec<_>>(), [&999]);
    }
}
