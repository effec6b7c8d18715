//! [`CrashWatch`]: remembers for a while which members stopped without a drain, and whether their values were restored.

use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};

use larder_core::{Excerpt, Member, MemberState, Node, View, internal::DepartureCause};
use tokio::time::Instant;

use super::{FindingKind, FindingTopic};
use crate::console::empty_groups::PeersEmptyGroups;

/// How long a crash, or a loss of values, stays in the list. An operator whom an alert has called must still find it.
pub(super) const CRASH_NOTICE_TIME: Duration = Duration::from_secs(600);

/// The most members with a notice. Their findings must leave room for others in a report.
const NOTICES_MAX: usize = 8;

/// The latest end of one member.
struct CrashNotice {
    at: Instant,
    member: Arc<str>,
    /// What this node saw of the end. It has seen nothing of its own previous run.
    seen: Option<SeenEnd>,
    /// For each group without an origin, the values that this node has restored, or `None` if it keeps no copies.
    groups: BTreeMap<Arc<str>, Option<u64>>,
}

struct SeenEnd {
    kind: FindingKind,
    address: Arc<str>,
    incarnation: u32,
    /// Without its quorum, this node may have been the one that was cut off.
    had_quorum: bool,
}

#[derive(Default)]
pub(super) struct CrashWatch {
    /// The view and each group's restored values at the last update.
    view: Option<Arc<View>>,
    restored: BTreeMap<Arc<str>, u64>,
    /// The latest is last.
    notices: Vec<CrashNotice>,
}

impl CrashWatch {
    /// Notes and logs what has happened since the last call. The proxy fetches its pages again, so the values of
    /// `page_group` don't count as lost.
    pub(super) fn update(&mut self, node: &Node, page_group: Option<&str>, empty_groups: &PeersEmptyGroups) {
        // A restore follows its view change, so the counters are read first. Otherwise its crash could be missing.
        let groups = node.groups().into_iter().filter(|group| !group.has_origin());
        let groups = groups.filter(|group| page_group != Some(&**group.name()) || group.copies().is_some());
        let groups: BTreeMap<_, _> = groups
            .map(|group| (group.name().clone(), group.copies().map(|copies| copies.stats().restored_values)))
            .collect();
        let view = node.view();
        let old = self.view.replace(view.clone()).unwrap_or_else(|| view.clone());
        let listed_run = |name: &str| view.members().position(name).map(|index| view.members()[index].incarnation);
        self.correct_for_returns(listed_run);
        let stays =
            |member: &Member| member.name == *node.name() || listed_run(&member.name) == Some(member.incarnation);
        for member in old.members().iter().filter(|member| !stays(member)) {
            let kind = match node.departure_cause(member) {
                Some(DepartureCause::Gone) => FindingKind::Crash,
                Some(DepartureCause::Silent) => FindingKind::Silence,
                Some(DepartureCause::Orderly) | None => continue,
            };
            let owned = groups.iter().filter(|(group, _)| owned_keys(node, &old, member, group));
            let owned = owned.filter(|(group, _)| !was_empty(node, empty_groups, member, group));
            let groups = owned.map(|(name, restored)| (name.clone(), restored.map(|_| 0))).collect();
            let had_quorum = node.check_quorum().is_ok();
            let seen =
                Some(SeenEnd { kind, address: member.address.clone(), incarnation: member.incarnation, had_quorum });
            self.add(CrashNotice { at: Instant::now(), member: member.name.clone(), seen, groups });
        }
        let restored = groups.into_iter().filter_map(|(name, restored)| Some((name, restored?))).collect();
        self.count_restored(restored, node.name());
    }

    /// Corrects the notices of processes that are listed again. Such a process has not crashed, although a firewall may
    /// have refused connections to it. If this node had lost its quorum, the silence was most likely its own.
    fn correct_for_returns(&mut self, listed_run: impl Fn(&str) -> Option<u32>) {
        self.notices.retain_mut(|notice| match &mut notice.seen {
            Some(seen) if listed_run(&notice.member) == Some(seen.incarnation) => {
                seen.kind = FindingKind::Silence;
                seen.had_quorum
            }
            _ => true,
        });
    }

    fn add(&mut self, notice: CrashNotice) {
        let member = Excerpt(&notice.member);
        match notice.seen.as_ref().map(|seen| seen.kind) {
            Some(FindingKind::Crash) => tracing::warn!(%member, "a member has crashed"),
            Some(_) => tracing::warn!(%member, "a member fell silent and was removed: it may be paused or cut off"),
            None => {}
        }
        for (group, _) in notice.groups.iter().filter(|(_, restored)| restored.is_none()) {
            tracing::warn!(%member, %group, "the member's values are lost, because the group has no origin and no copies");
        }
        self.notices.retain(|earlier| earlier.member != notice.member);
        self.notices.drain(..self.notices.len().saturating_sub(NOTICES_MAX - 1));
        self.notices.push(notice);
    }

    /// Credits newly restored values to the latest crash. If this node has seen none, they are those of its own
    /// previous run, whose crash its peers report.
    fn count_restored(&mut self, restored: BTreeMap<Arc<str>, u64>, own_name: &Arc<str>) {
        self.notices.retain(|notice| notice.at.elapsed() < CRASH_NOTICE_TIME);
        let before = mem::replace(&mut self.restored, restored.clone());
        for (group, count) in restored {
            let new @ 1.. = count.saturating_sub(before.get(&group).copied().unwrap_or(0)) else { continue };
            if self.notices.is_empty() {
                self.add(CrashNotice {
                    at: Instant::now(),
                    member: own_name.clone(),
                    seen: None,
                    groups: BTreeMap::new(),
                });
            }
            if let Some(latest) = self.notices.last_mut() {
                *latest.groups.entry(group).or_default().get_or_insert(0) += new;
            }
        }
    }

    /// Returns the topic, count and detail of each finding.
    pub(super) fn findings(&self) -> impl Iterator<Item = (FindingTopic, u64, Option<String>)> {
        self.notices.iter().flat_map(|notice| {
            let topic = |kind, group: Option<&str>| FindingTopic {
                kind,
                group: group.map(str::to_owned),
                member: Some(notice.member.to_string()),
            };
            let end =
                notice.seen.iter().map(move |seen| (topic(seen.kind, None), 1, Some(format!("at {}", seen.address))));
            end.chain(notice.groups.iter().map(move |(group, restored)| {
                let kind = if restored.is_some() { FindingKind::Restored } else { FindingKind::NotCopied };
                (topic(kind, Some(group)), restored.unwrap_or(0), None)
            }))
        })
    }
}

/// Returns whether `member` had no values of a group. Its notice may have missed the very first ones, so it does not
/// count once this node has some too.
fn was_empty(node: &Node, notices: &PeersEmptyGroups, member: &Member, group: &str) -> bool {
    notices.was_empty(member, group) && node.group(group).is_ok_and(|group| group.store_stats().main.items == 0)
}

/// Returns whether `member` has owned keys of a group in the `old` view.
fn owned_keys(node: &Node, old: &View, member: &Member, group: &str) -> bool {
    if node.group(group).is_ok_and(|group| group.cache().is_unsharded()) {
        return old.owner(node.place(group, &[]).slot, &[]).is_some_and(|owner| owner.name == member.name);
    }
    member.weight > 0 && member.state != MemberState::Joining
}

#[cfg(test)]
mod tests {
    use super::*;

    fn crash_of(member: &str, had_quorum: bool) -> CrashNotice {
        let seen = SeenEnd { kind: FindingKind::Crash, address: "host:1".into(), incarnation: 1, had_quorum };
        CrashNotice { at: Instant::now(), member: member.into(), seen: Some(seen), groups: BTreeMap::new() }
    }

    #[test]
    fn process_that_is_listed_again_has_not_crashed() {
        let kinds = |had_quorum, listed_run| {
            let mut watch = CrashWatch::default();
            watch.add(crash_of("c", had_quorum));
            watch.correct_for_returns(|_| listed_run);
            watch.findings().map(|(topic, ..)| topic.kind).collect::<Vec<_>>()
        };
        assert_eq!(kinds(true, Some(1)), [FindingKind::Silence]);
        assert_eq!(kinds(false, Some(1)), []);
        assert_eq!(kinds(false, Some(2)), [FindingKind::Crash]);
        assert_eq!(kinds(false, None), [FindingKind::Crash]);
    }

    #[tokio::test(start_paused = true)]
    async fn restored_values_count_for_the_latest_crash_until_its_notice_ends() {
        let mut watch = CrashWatch::default();
        let count = |watch: &mut CrashWatch, total| {
            watch.count_restored([("g".into(), total)].into(), &"a".into());
            let restored = watch.findings().filter(|(topic, ..)| topic.kind == FindingKind::Restored);
            restored.map(|(topic, count, _)| format!("{count} of {}", topic.member.unwrap())).collect::<Vec<_>>()
        };
        assert_eq!(count(&mut watch, 5), ["5 of a"]);
        tokio::time::advance(CRASH_NOTICE_TIME / 2).await;
        watch.add(crash_of("c", true));
        assert_eq!(count(&mut watch, 12), ["5 of a", "7 of c"]);
        tokio::time::advance(CRASH_NOTICE_TIME / 2).await;
        assert_eq!(count(&mut watch, 12), ["7 of c"]);
        tokio::time::advance(CRASH_NOTICE_TIME / 2).await;
        count(&mut watch, 12);
        assert_eq!(watch.findings().count(), 0);
    }
}
