//! [`NodeChecks`]: decides what is wrong with this node, and since when.

use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};

use humantime::format_duration;
use larder_core::{
    ErrorKind, Excerpt, Group, MemberState,
    stats::{Failures, RequestResult},
};
use tokio::time::Instant;

use super::{
    Finding, FindingKind, FindingTopic,
    crashes::{CRASH_NOTICE_TIME, CrashWatch},
    feeds::FeedWatch,
    full_log::FullGroupLog,
};
use crate::{
    certificates::CertificateSetting,
    console::{Console, DaemonParts, text::show},
};

/// How long the states that every deploy or reconnection passes through may last.
const SETTLING_TIME: Duration = Duration::from_secs(2);

/// How long slots may lack a copy that is being filled, as after every join and drain.
const COPYING_TIME: Duration = Duration::from_secs(30);

/// How long slots may lack a member to hold their copy, as while one of two nodes restarts.
const HOLDERLESS_TIME: Duration = Duration::from_secs(5);

/// Failures are over after this time without one. A failing origin is probed more often.
const QUIET_TIME: Duration = Duration::from_secs(5);

/// How long an origin counts as failing if it has not been asked since.
const UNASKED_TIME_MAX: Duration = Duration::from_secs(60);

/// How long a purge that has failed is listed. Its pages stay old, even if later purges succeed.
const PROXY_NOTICE_TIME: Duration = Duration::from_secs(600);

/// How long evictions are listed after the last one, as in the alert.
const EVICTION_NOTICE_TIME: Duration = Duration::from_secs(300);

/// Fewer overflows of tags remove too small a part of a group to be noticed.
const TAG_OVERFLOWS_MIN: u64 = 100;

/// What a write's error says if `when_full` has rejected it. Only the text of a failure is kept.
const FULL_ERROR: &str = "the group is full";

/// A group that has rejected a write counts as full until one part in this many is free. It never fills to the last byte.
const FREE_PARTS: u64 = 10;

/// How long a write may wait beyond its group's `write_delay`.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(5);

/// How long an invalidation may be pending. A failover is over by then.
const INVALIDATION_TIME_MAX: Duration = Duration::from_secs(10);

/// How long before its end a certificate is due, as in the alert.
const RENEWAL_SECONDS: i64 = 7 * 86_400;

/// The findings of the last check, and what the next one compares with.
#[derive(Default)]
pub(in crate::console) struct NodeChecks {
    /// Each with the time at which it was first found.
    findings: BTreeMap<FindingTopic, (Instant, Finding)>,
    checked_at: Option<Instant>,
    runs: BTreeMap<FindingTopic, FailureRun>,
    certificates: BTreeMap<CertificateSetting, CertificateWatch>,
    crashes: CrashWatch,
    feeds: BTreeMap<Arc<str>, FeedWatch>,
    full_logs: BTreeMap<FindingTopic, FullGroupLog>,
}

impl NodeChecks {
    /// Returns the current findings, the gravest first.
    pub(in crate::console) fn findings(&self) -> impl Iterator<Item = &Finding> {
        use FindingKind::{ChangeFeed, Listener, Member, NotFollowed, NotReady, Recovery, Registry};
        self.findings.values().filter_map(|(found_at, finding)| {
            let may_settle = matches!(
                finding.topic.kind,
                Registry | Recovery | Member | NotReady | NotFollowed | ChangeFeed | Listener
            );
            let delay = match finding.topic.kind {
                FindingKind::Copies if finding.detail.is_some() => Some(HOLDERLESS_TIME),
                FindingKind::Copies => Some(COPYING_TIME),
                _ => may_settle.then_some(SETTLING_TIME),
            };
            delay.is_none_or(|delay| self.checked_at >= Some(*found_at + delay)).then_some(finding)
        })
    }

    pub(in crate::console) fn counts(&self) -> Vec<(&'static str, u64)> {
        let count = |kind| self.findings().filter(|finding| finding.topic.kind == kind).count() as u64;
        FindingKind::KNOWN.map(|(kind, label, _)| (label, count(kind))).into()
    }

    /// Checks the node again.
    pub(in crate::console) fn repeat(&mut self, console: &Console, daemon: &DaemonParts) {
        let (node, last) = (console.node(), mem::take(self));
        self.checked_at = Some(Instant::now());
        let mut check = NodeCheck { last, next: self, now_ms: node.clock().wall_ms() };
        check.members(console);
        check.crashes(console);
        check.reload(daemon);
        check.certificates(console, daemon);
        check.redis_clients(daemon);
        check.upstream(daemon);
        check.purges(daemon);
        check.buffer_files(daemon);
        check.redirect_loop(daemon);
        check.fences(daemon);
        check.registry(console, daemon);
        check.etcd_quota(daemon);
        check.unused_values(daemon);
        let mut other_letters = console.journal.as_ref().map_or(0, |journal| journal.stats().held.dead_letters);
        for group in node.groups() {
            check.query(&group, daemon);
            check.requests(&group);
            check.feed(&group);
            check.tag_overflows(&group);
            check.unsaved(&group, daemon);
            check.losses(&group);
            check.invalidations(&group);
            // The proxy fetches an evicted page again.
            if console.proxy().is_none_or(|proxy| *proxy.group != **group.name()) {
                check.evictions(&group);
            }
            match group.cache().check_sharding() {
                Ok(()) => check.copies(&group),
                // The advice on missing copies, to stop no node, would keep the group down.
                Err(error) => check.found(FindingKind::Sharding.of_group(&group), 1, Some(error.message().to_owned())),
            }
            other_letters = other_letters.saturating_sub(check.records(&group, daemon));
        }
        if other_letters > 0 {
            check.found(FindingKind::DeadLetters.of_node(), other_letters, None);
        }
    }
}

impl FindingKind {
    fn of_node(self) -> FindingTopic {
        FindingTopic { kind: self, group: None, member: None }
    }

    fn of_group(self, group: &Group) -> FindingTopic {
        FindingTopic { group: Some(group.name().to_string()), ..self.of_node() }
    }

    fn of_member(self, name: &str) -> FindingTopic {
        FindingTopic { member: Some(name.to_owned()), ..self.of_node() }
    }
}

/// A check in progress. What it does not carry over from `last` is forgotten.
struct NodeCheck<'a> {
    last: NodeChecks,
    next: &'a mut NodeChecks,
    now_ms: u64,
}

impl NodeCheck<'_> {
    fn found(&mut self, topic: FindingTopic, count: u64, detail: Option<String>) {
        let earlier = self.last.findings.get(&topic).map(|(found_at, finding)| (*found_at, finding.since_ms));
        let (found_at, since_ms) = earlier.unwrap_or((Instant::now(), self.now_ms));
        let detail = detail.map(|detail| Excerpt(detail).to_string());
        let finding = Finding { topic: topic.clone(), since_ms, count, detail, is_group_full: false };
        self.next.findings.insert(topic, (found_at, finding));
    }

    fn redis_clients(&mut self, daemon: &DaemonParts) {
        let stats = daemon.redis.stats();
        let recent = stats.unsupported.iter().filter(|(name, _)| stats.recently_unsupported.contains(name));
        if !stats.recently_unsupported.is_empty() {
            let count = recent.map(|(_, count)| count).sum();
            self.found(FindingKind::Unsupported.of_node(), count, Some(stats.recently_unsupported.join(", ")));
        }
        if let Some(commands) = stats.recently_split {
            self.found(
                FindingKind::SplitTransactions.of_node(),
                stats.split_transactions,
                Some(format!("the latest was {commands}")),
            );
        }
    }

    fn upstream(&mut self, daemon: &DaemonParts) {
        let Some((failures, successes, latest)) = daemon.proxy.as_ref().map(|it| it.upstream_health()) else { return };
        self.follow_run(FindingKind::Upstream.of_node(), failures, Some(successes), || latest);
    }

    fn buffer_files(&mut self, daemon: &DaemonParts) {
        if let Some(cause) = daemon.proxy.as_ref().and_then(|proxy| proxy.buffer_failure()) {
            self.found(FindingKind::BufferFiles.of_node(), 1, Some(cause));
        }
    }

    fn redirect_loop(&mut self, daemon: &DaemonParts) {
        if let Some(cause) = daemon.proxy.as_ref().and_then(|proxy| proxy.redirect_loop(PROXY_NOTICE_TIME)) {
            self.found(FindingKind::RedirectLoop.of_node(), 1, Some(cause));
        }
    }

    fn fences(&mut self, daemon: &DaemonParts) {
        let Some(rollback) = daemon.fence_rollbacks.as_ref().and_then(|latest| *latest.borrow()) else { return };
        if rollback.noticed_at.elapsed() < CRASH_NOTICE_TIME {
            let detail = format!("fences had reached {}", rollback.from);
            self.found(FindingKind::Fences.of_node(), 1, Some(detail));
        }
    }

    /// The membership and the lock service each ask their server regularly, even on an idle node.
    fn registry(&mut self, console: &Console, daemon: &DaemonParts) {
        let of_locks = daemon.lock_failure.as_ref().and_then(|latest| latest.borrow().clone());
        let failures = Vec::from_iter(console.node().registry_failure().into_iter().chain(of_locks));
        if !failures.is_empty() {
            self.found(FindingKind::Registry.of_node(), 1, Some(failures.join("; ")));
        }
    }

    fn etcd_quota(&mut self, daemon: &DaemonParts) {
        if daemon.etcd_quota.as_ref().is_some_and(|quota| quota.is_full()) {
            self.found(FindingKind::EtcdQuota.of_node(), 1, None);
        }
    }

    fn purges(&mut self, daemon: &DaemonParts) {
        let Some((failures, latest)) = daemon.proxy.as_ref().map(|it| it.failed_purges(PROXY_NOTICE_TIME)) else {
            return;
        };
        let topic = FindingKind::Purges.of_node();
        let mut run = self.last.runs.remove(&topic).unwrap_or_default();
        run.add_new(failures);
        if let count @ 1.. = run.end_after(PROXY_NOTICE_TIME) {
            let detail = latest.describe(|subject| show(subject.as_bytes(), daemon.masks_keys));
            self.found(topic.clone(), count, Some(detail));
        }
        self.next.runs.insert(topic, run);
    }

    fn members(&mut self, console: &Console) {
        let (node, view) = (console.node(), console.node().view());
        for member in view.members().iter().filter(|member| member.state != MemberState::Draining) {
            if view.peer(&member.name).is_some_and(|peer| peer.unreached_for().is_some()) {
                self.found(FindingKind::Member.of_member(&member.name), 1, Some(format!("at {}", member.address)));
            }
        }
        for (name, reason) in node.excluded_members() {
            self.found(FindingKind::Excluded.of_member(&name), 1, Some(reason));
        }
        let journal_failure = console.journal.as_ref().and_then(|journal| journal.failure());
        let needs_restart =
            journal_failure.map(|_| "its journal has failed, and only a restart opens it again".to_owned());
        if let Some(error) = needs_restart.or_else(|| node.consent_log_failure()) {
            self.found(FindingKind::DataDir.of_member(node.name()), 1, Some(error));
        }
        if let Some(detail) = node.identity().clock_problem().or_else(|| node.membership_clock_problem()) {
            self.found(FindingKind::Clock.of_node(), 1, Some(detail));
        }
        let waiting = node.pending_takeover();
        if !waiting.without.is_empty() {
            let detail = format!("unflushed writes may be on {}", waiting.without.join(", "));
            self.found(FindingKind::Recovery.of_node(), waiting.slots as u64, Some(detail));
        }
        if let Some((slots, left)) = node.refused_locks() {
            let detail = format!("for at most {} s more", left.as_secs() + 1);
            self.found(FindingKind::Locks.of_node(), slots as u64, Some(detail));
        }
        if let Some(reason) = console.api.check_ready().err().filter(|it| it.kind() != ErrorKind::Draining.into()) {
            self.found(FindingKind::NotReady.of_member(node.name()), 1, Some(reason.detail().to_owned()));
        }
    }

    fn crashes(&mut self, console: &Console) {
        let mut crashes = mem::take(&mut self.last.crashes);
        crashes.update(console.node(), console.proxy().map(|proxy| proxy.group.as_str()), &console.empty_groups.lock());
        crashes.findings().for_each(|(topic, count, detail)| self.found(topic, count, detail));
        self.next.crashes = crashes;
    }

    /// Lists the slots that lack a copy, with the reason if they can't get one.
    fn copies(&mut self, group: &Group) {
        let Some(stats) = group.copies().map(|copies| copies.stats()) else { return };
        if stats.slots_without_copy > 0 {
            let view = group.node().view();
            let weighted = || view.members().iter().filter(|member| member.weight > 0);
            let holders = || weighted().filter_map(|member| view.peer(&member.name));
            let reason = if holders().next().is_none() {
                "there is no other member"
            } else if holders().all(|peer| peer.unreached_for().is_some()) {
                "no other member can be reached"
            } else if group.node().check_quorum().is_err() {
                "this node lacks its quorum"
            } else {
                "the other members have copies = 1, or have no room in the group's capacity"
            };
            let detail = (stats.slots_without_backup > 0).then(|| format!("no member can hold a copy: {reason}"));
            self.found(FindingKind::Copies.of_group(group), stats.slots_without_copy as u64, detail);
        }
    }

    /// Lists the slots whose values wait for absent nodes, and those that were lately lost.
    fn losses(&mut self, group: &Group) {
        let stats = group.saving().stats();
        if stats.awaited_slots > 0 {
            let missing = stats.missing_members.join(", ");
            let detail = (!missing.is_empty()).then(|| format!("saved values wait for {missing}"));
            self.found(FindingKind::AwaitedSlots.of_group(group), stats.awaited_slots as u64, detail);
        }
        let topic = FindingKind::LostValues.of_group(group);
        let mut run = self.last.runs.remove(&topic).unwrap_or_default();
        run.add_new(stats.lost_slots);
        if let len @ 1.. = run.end_after(CRASH_NOTICE_TIME) {
            self.found(topic.clone(), len, None);
        }
        self.next.runs.insert(topic, run);
    }

    /// Lists and logs the evictions of a group whose settings show that it is more than a cache.
    fn evictions(&mut self, group: &Group) {
        if !group.cache().rejects_when_full() && group.copies().is_none() {
            return;
        }
        let topic = FindingKind::Evictions.of_group(group);
        let mut run = self.last.runs.remove(&topic).unwrap_or_default();
        let mut log = self.last.full_logs.remove(&topic).unwrap_or_default();
        let new = run.add_new(group.store_stats().main.evictions.capacity);
        log.add_evictions(group.name(), new);
        if let len @ 1.. = run.end_after(EVICTION_NOTICE_TIME) {
            self.found(topic.clone(), len, None);
        }
        self.next.runs.insert(topic.clone(), run);
        self.next.full_logs.insert(topic, log);
    }

    fn reload(&mut self, daemon: &DaemonParts) {
        if let Some(failure) = daemon.reload.last_failure() {
            self.found(FindingKind::Reload.of_node(), 1, Some(failure.to_string().replace('\n', "; ")));
        }
    }

    fn certificates(&mut self, console: &Console, daemon: &DaemonParts) {
        let own = CertificateSetting { group: None, key: "security.cert" };
        let own = console.api.security().stats().expiry_seconds.map(|seconds_left| (own, seconds_left));
        let mut due: BTreeMap<Option<String>, Vec<String>> = BTreeMap::new();
        for (setting, seconds_left) in own.into_iter().chain(daemon.certificates.seconds_left()) {
            let mut watch = self.last.certificates.remove(&setting).unwrap_or_default();
            if watch.is_due(seconds_left) {
                let end = match u64::try_from(seconds_left) {
                    Ok(left) => {
                        format!("expires in {}", format_duration(Duration::from_secs(left.next_multiple_of(60))))
                    }
                    Err(_) => "has expired".to_owned(),
                };
                let detail = format!("{}: the certificate or its CA {end}", setting.key);
                due.entry(setting.group.clone()).or_default().push(detail);
            }
            self.next.certificates.insert(setting, watch);
        }
        for (group, details) in due {
            let topic = FindingTopic { group, ..FindingKind::Certificate.of_member(console.node().name()) };
            self.found(topic, details.len() as u64, Some(details.join("; ")));
        }
    }

    fn query(&mut self, group: &Group, daemon: &DaemonParts) {
        if let Some(error) = daemon.groups.upgrade().and_then(|groups| groups.rejection(group.name())) {
            self.found(FindingKind::RejectedQuery.of_group(group), 1, Some(error.to_string()));
        }
    }

    fn unsaved(&mut self, group: &Group, daemon: &DaemonParts) {
        let Some(cause) = &daemon.data_dir_failure else { return };
        let is_meant_to_be_saved = daemon.groups.upgrade().is_some_and(|groups| groups.restarts_warm(group.name()));
        let items = group.store_stats().items();
        if is_meant_to_be_saved && !group.cache().is_reproducible() && items > 0 {
            self.found(FindingKind::Unsaved.of_group(group), items, Some(cause.clone()));
        }
    }

    fn unused_values(&mut self, daemon: &DaemonParts) {
        let groups = daemon.groups.upgrade().map(|groups| groups.unopened()).unwrap_or_default();
        if !groups.is_empty() {
            self.found(FindingKind::UnusedValues.of_node(), groups.len() as u64, Some(groups.join(", ")));
        }
    }

    fn requests(&mut self, group: &Group) {
        self.failures(FindingKind::Gets.of_group(group), &group.counters().failed_requests().gets, None);
        self.writes(group);
        if let Some(failures) = group.origin().failures() {
            let calls = [&group.stats().origin_load, &group.stats().origin_load_many, &group.stats().origin_write];
            let successes = calls.iter().map(|calls| calls.results.of(RequestResult::Ok).sum()).sum();
            self.failures(FindingKind::Origin.of_group(group), failures, Some(successes));
        }
        if let Some(names) = group.origin().blocking_cookies() {
            self.found(FindingKind::Cookies.of_group(group), 1, Some(format!("the latest has set {names}")));
        }
        if let Some(reason) = group.origin().unknown_spellings() {
            self.found(FindingKind::Spellings.of_group(group), 1, Some(reason.to_owned()));
        }
    }

    fn feed(&mut self, group: &Group) {
        let mut watch = self.last.feeds.remove(group.name()).unwrap_or_default();
        watch.check(group).into_iter().for_each(|(kind, cause)| self.found(kind.of_group(group), 1, cause));
        self.next.feeds.insert(group.name().clone(), watch);
    }

    fn tag_overflows(&mut self, group: &Group) {
        let topic = FindingKind::TagOverflows.of_group(group);
        let mut run = self.last.runs.remove(&topic).unwrap_or_default();
        run.add_new(group.cache().mark_overflows());
        if let len @ TAG_OVERFLOWS_MIN.. = run.end_after(EVICTION_NOTICE_TIME) {
            self.found(topic.clone(), len, None);
        }
        self.next.runs.insert(topic, run);
    }

    fn invalidations(&mut self, group: &Group) {
        let backlog = group.courier().stats();
        if backlog.is_full || backlog.age > INVALIDATION_TIME_MAX + group.config().hot_lease {
            let detail = backlog.is_full.then(|| "the backlog is full, so new invalidations are refused".to_owned());
            self.found(FindingKind::Invalidations.of_group(group), backlog.pending, detail);
        }
    }

    /// Lists failed writes. Rejected ones are logged too, and stay listed for as long as the group is full.
    fn writes(&mut self, group: &Group) {
        let topic = FindingKind::Writes.of_group(group);
        let failures = &group.counters().failed_requests().writes;
        if !group.cache().rejects_when_full() {
            return self.failures(topic, failures, None);
        }
        let mut run = self.last.runs.remove(&topic).unwrap_or_default();
        let mut log = self.last.full_logs.remove(&topic).unwrap_or_default();
        let new = run.add_new(failures.sum());
        let latest = failures.latest();
        let is_rejection = latest.contains(FULL_ERROR);
        log.add_rejections(group.name(), if is_rejection { new } else { 0 });
        let quiet_time = if is_rejection && is_full(group) { Duration::MAX } else { QUIET_TIME };
        if let len @ 1.. = run.end_after(quiet_time) {
            self.found(topic.clone(), len, Some(latest));
            self.next.findings.entry(topic.clone()).and_modify(|(_, finding)| finding.is_group_full = is_rejection);
        }
        self.next.runs.insert(topic.clone(), run);
        self.next.full_logs.insert(topic, log);
    }

    fn failures(&mut self, topic: FindingTopic, failures: &Failures, successes: Option<u64>) {
        self.follow_run(topic, failures.sum(), successes, || failures.latest());
    }

    fn follow_run(
        &mut self,
        topic: FindingTopic,
        failures: u64,
        successes: Option<u64>,
        latest: impl FnOnce() -> String,
    ) {
        let mut run = self.last.runs.remove(&topic).unwrap_or_default();
        if let count @ 1.. = run.update(failures, successes) {
            self.found(topic.clone(), count, Some(latest()));
        }
        self.next.runs.insert(topic, run);
    }

    /// Checks a write-behind group, and returns the number of its dead letters.
    fn records(&mut self, group: &Group, daemon: &DaemonParts) -> u64 {
        let Some(stats) = group.record_stats() else { return 0 };
        let age = Duration::from_secs(stats.oldest_ms.map_or(0, |oldest| self.now_ms.saturating_sub(oldest)) / 1_000);
        let write_delay = daemon.groups.upgrade().and_then(|groups| groups.write_delay(group.name()));
        if write_delay.is_some_and(|delay| age >= delay + FLUSH_TIME_MAX) {
            let detail = format!("the oldest has waited {}", format_duration(age));
            self.found(FindingKind::Flush.of_group(group), stats.pending, Some(detail));
        }
        if stats.dead_letters > 0 {
            self.found(FindingKind::DeadLetters.of_group(group), stats.dead_letters, None);
        }
        stats.dead_letters
    }
}

fn is_full(group: &Group) -> bool {
    let used = group.store_stats().main.bytes + group.copies().map_or(0, |copies| copies.stats().held_bytes);
    let capacity = group.config().capacity_bytes;
    capacity.saturating_sub(used) < capacity / FREE_PARTS
}

/// Follows a counter of failures, to tell when they begin and end.
#[derive(Default)]
struct FailureRun {
    /// The counters at the last update.
    failures: u64,
    successes: Option<u64>,
    /// The failures of the current run, and the time of the last.
    len: u64,
    failed_at: Option<Instant>,
    /// Whether anything has succeeded since about then.
    has_succeeded: bool,
}

impl FailureRun {
    /// Returns the length of the run, or 0 if it is over. If `successes` are counted, it takes one to end a run early.
    fn update(&mut self, failures: u64, successes: Option<u64>) -> u64 {
        self.add_new(failures);
        let before = mem::replace(&mut self.successes, successes).unwrap_or(0);
        self.has_succeeded |= successes.is_none_or(|successes| successes > before);
        self.end_after(if self.has_succeeded { QUIET_TIME } else { UNASKED_TIME_MAX })
    }

    /// Returns how many of the `failures` are new.
    fn add_new(&mut self, failures: u64) -> u64 {
        let new = failures.saturating_sub(mem::replace(&mut self.failures, failures));
        if new > 0 {
            (self.len, self.failed_at, self.has_succeeded) = (self.len + new, Some(Instant::now()), false);
        }
        new
    }

    /// Ends the run if its last failure is `quiet_time` ago, and returns its length.
    fn end_after(&mut self, quiet_time: Duration) -> u64 {
        if self.failed_at.is_some_and(|at| at.elapsed() >= quiet_time) {
            self.len = 0;
        }
        self.len
    }
}

/// Learns from renewals how long certificates live, because an issuer such as SPIRE never grants a week.
#[derive(Default, Clone, Copy)]
struct CertificateWatch {
    seconds_left: Option<i64>,
    /// The seconds that were left after the last renewal.
    life: Option<i64>,
}

impl CertificateWatch {
    fn is_due(&mut self, seconds_left: i64) -> bool {
        // A smaller gain is a correction of the clock.
        if self.seconds_left.replace(seconds_left).is_some_and(|before| seconds_left > before + before.abs() / 4) {
            self.life = Some(seconds_left);
        }
        // Issuers renew with a half or a third of the life left.
        seconds_left < self.life.map_or(RENEWAL_SECONDS, |life| RENEWAL_SECONDS.min(life / 4))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn failures_end_after_a_success_and_a_quiet_time_or_after_a_minute() {
        let mut run = FailureRun::default();
        for (seconds, failures, successes, len) in [
            (1, 0, 5, 0),
            (1, 2, 5, 2),
            (59, 2, 5, 2),
            (1, 2, 5, 0),
            (1, 3, 5, 1),
            (1, 4, 5, 2),
            (4, 4, 6, 2),
            (1, 4, 6, 0),
        ] {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            assert_eq!(run.update(failures, Some(successes)), len, "{failures} and {successes} after {seconds} s");
        }
    }

    #[test]
    fn short_lived_certificate_is_due_only_when_its_renewal_is_late() {
        let mut watch = CertificateWatch::default();
        let is_due = [1_800, 1_801, 3_600, 1_200, 899, -1].map(|seconds_left| watch.is_due(seconds_left));
        assert_eq!(is_due, [true, true, false, false, true, true]);
    }
}
