//! The problems of a group that learns of its origin's changes.

use std::collections::VecDeque;

use larder::internal::ClientCounts;
use larder_core::{Group, internal::QueryHazard};

use super::FindingKind;

/// The number of checks over which a hit ratio is judged. There is one each second.
const CHECKS_COMPARED: usize = 30;

/// A migration or a nightly job empties a group once or twice, and a few gets say nothing about a hit ratio.
const EMPTYINGS_MIN: u64 = 3;
const GETS_MIN: u64 = 10;

/// The last readings of a group's gets, of its hits, and of how often a table's changes have emptied it.
#[derive(Default)]
pub(super) struct FeedWatch(VecDeque<[u64; 3]>);

impl FeedWatch {
    /// Returns each problem with its cause, if that is known.
    pub(super) fn check(&mut self, group: &Group) -> Vec<(FindingKind, Option<String>)> {
        let feed = group.feed();
        let mut found = Vec::from_iter(match (feed.following().map(|it| it.is_followed), feed.failure()) {
            (Some(false), cause) => Some((FindingKind::NotFollowed, cause)),
            (Some(true), cause @ Some(_)) => Some((FindingKind::Listener, cause)),
            (None, cause @ Some(_)) => Some((FindingKind::ChangeFeed, cause)),
            (_, None) => None,
        });
        found.extend(feed.blind_spot().map(|cause| (FindingKind::MissedChanges, Some(cause))));
        found.extend(feed.hazards().into_iter().map(|hazard| match hazard {
            QueryHazard::UpdatesRefused(cause) => (FindingKind::UpdatesRefused, Some(cause)),
            QueryHazard::RowsHidden(cause) => (FindingKind::RowsHidden, Some(cause)),
        }));
        let Some(counters) = feed.counters() else { return found };
        let (clients, (emptyings, table)) = (ClientCounts::of(group, None), counters.emptyings().unwrap_or_default());
        if let Some(percent) = self.ruined_hit_percent([clients.gets(), clients.cluster_hits, emptyings]) {
            let cause = format!("{percent}% of its gets are hits, and the last such change was in the table {table}");
            found.push((FindingKind::OftenEmptied, Some(cause)));
        }
        found
    }

    /// Adds a reading. Returns the hit ratio if it is below one half while the group is emptied again and again.
    fn ruined_hit_percent(&mut self, reading: [u64; 3]) -> Option<u64> {
        self.0.push_back(reading);
        let oldest = if self.0.len() > CHECKS_COMPARED { self.0.pop_front()? } else { self.0[0] };
        let [gets, hits, emptyings] = [0, 1, 2].map(|index| reading[index].saturating_sub(oldest[index]));
        (emptyings >= EMPTYINGS_MIN && gets >= GETS_MIN && 2 * hits < gets).then(|| 100 * hits / gets)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_low_hit_ratio_with_repeated_emptying_is_listed_until_it_has_passed() {
        for (reading, expected) in
            [([100, 20, 3], Some(20)), ([100, 50, 90], None), ([100, 0, 2], None), ([9, 0, 9], None)]
        {
            let mut watch = FeedWatch::default();
            assert_eq!(watch.ruined_hit_percent([0; 3]), None);
            for _ in 0..CHECKS_COMPARED {
                assert_eq!(watch.ruined_hit_percent(reading), expected, "{reading:?}");
            }
            assert_eq!(watch.ruined_hit_percent(reading), None);
        }
    }
}
