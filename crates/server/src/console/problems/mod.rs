//! The list of current problems, which the page, `larder top`, `larder status` and the metrics show.
//!
//! Each node checks itself once a second (`checks.rs`) and puts the findings in its report. This file merges the
//! members' findings, and turns them into messages.

mod checks;
mod crashes;
mod feeds;
mod full_log;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub(super) use self::checks::NodeChecks;

/// The most findings in a report, and the most problems in a list. The gravest are kept.
pub(super) const PROBLEMS_MAX: usize = 100;

const MANUAL: &str = concat!(env!("CARGO_PKG_REPOSITORY"), "/blob/main/docs");

/// In the order of the list: causes come before their effects, and what can wait comes last.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[serde(rename_all = "snake_case")]
pub(super) enum FindingKind {
    Clock,
    Registry,
    EtcdQuota,
    Recovery,
    Excluded,
    DataDir,
    Member,
    Crash,
    Silence,
    AwaitedSlots,
    LostValues,
    Sharding,
    NotReady,
    Locks,
    Fences,
    UpdatesRefused,
    RejectedQuery,
    RowsHidden,
    Origin,
    Upstream,
    NotFollowed,
    ChangeFeed,
    MissedChanges,
    Listener,
    OftenEmptied,
    TagOverflows,
    Invalidations,
    Gets,
    Writes,
    Evictions,
    Flush,
    DeadLetters,
    Copies,
    Cookies,
    Spellings,
    RedirectLoop,
    Purges,
    BufferFiles,
    Unsupported,
    SplitTransactions,
    Reload,
    Certificate,
    Unsaved,
    UnusedValues,
    /// These two say what became of a member's values in one group. They are shown as a part of its crash or silence.
    NotCopied,
    Restored,
    /// Only another version knows this kind.
    #[serde(other)]
    Other,
}

impl FindingKind {
    /// Each kind with its label in the metrics and its alert. A doubtful setting is no reason for an alert, nor is
    /// a wait that ends by itself. A purge fails because of a setting, and an invalidation waits for a member that has its
    /// own alert. etcd and Consul have their own alerts.
    const KNOWN: [(Self, &str, &str); 44] = [
        (Self::Clock, "clock", ""),
        (Self::Registry, "registry", ""),
        (Self::EtcdQuota, "etcd_quota", ""),
        (Self::Recovery, "recovery", "LarderRecoveryWaiting"),
        (Self::Excluded, "excluded", "LarderNodeNotReady"),
        (Self::DataDir, "data_dir", ""),
        (Self::Member, "member", "LarderNodeUnreachable"),
        (Self::Crash, "crash", "LarderNodeDown"),
        (Self::Silence, "silence", "LarderNodeDown"),
        (Self::AwaitedSlots, "awaited_slots", ""),
        (Self::LostValues, "lost_values", "LarderValuesLost"),
        (Self::NotReady, "not_ready", "LarderNodeNotReady"),
        (Self::Locks, "locks", ""),
        (Self::Fences, "fences", ""),
        (Self::UpdatesRefused, "updates_refused", ""),
        (Self::RejectedQuery, "rejected_query", ""),
        (Self::RowsHidden, "rows_hidden", ""),
        (Self::Origin, "origin", "LarderOriginErrors"),
        (Self::Upstream, "upstream", "LarderUpstreamErrors"),
        (Self::NotFollowed, "not_followed", "LarderQueryNotFollowed"),
        (Self::ChangeFeed, "change_feed", "LarderChangeFeedDown"),
        (Self::MissedChanges, "missed_changes", ""),
        (Self::Listener, "listener", ""),
        (Self::OftenEmptied, "often_emptied", "LarderHitRatioDropped"),
        (Self::TagOverflows, "tag_overflows", "LarderHitRatioDropped"),
        (Self::Invalidations, "invalidations", ""),
        (Self::Gets, "gets", "LarderRequestsFailing"),
        (Self::Writes, "writes", "LarderRequestsFailing"),
        (Self::Evictions, "evictions", "LarderValuesEvicted"),
        (Self::Flush, "flush", "LarderWriteBehindLagging"),
        (Self::DeadLetters, "dead_letters", "LarderDeadLetters"),
        (Self::Copies, "copies", "LarderCopiesMissing"),
        (Self::Sharding, "sharding", ""),
        (Self::Cookies, "cookies", ""),
        (Self::Spellings, "spellings", ""),
        (Self::RedirectLoop, "redirect_loop", ""),
        (Self::Purges, "purges", ""),
        (Self::BufferFiles, "buffer_files", ""),
        (Self::Unsupported, "unsupported", ""),
        (Self::SplitTransactions, "split_transactions", ""),
        (Self::Reload, "reload", "LarderReloadFailed"),
        (Self::Certificate, "certificate", "LarderCertificateExpiring"),
        (Self::Unsaved, "unsaved", ""),
        (Self::UnusedValues, "unused_values", ""),
    ];

    /// Returns the address of the advice on this kind.
    fn runbook(self) -> String {
        if matches!(self, Self::Unsupported | Self::SplitTransactions) {
            return format!("{MANUAL}/redis.md#trying-an-application");
        }
        if self == Self::UnusedValues {
            return format!("{MANUAL}/operating/deploys.md#warm-restarts");
        }
        if self == Self::Unsaved {
            return format!("{MANUAL}/operating/data-directory.md#a-node-without-a-directory");
        }
        if self == Self::Sharding {
            return format!("{MANUAL}/redis.md#changing-the-setting");
        }
        if self == Self::BufferFiles {
            return format!("{MANUAL}/reference/proxy.md#slow-clients");
        }
        if self == Self::MissedChanges {
            return format!("{MANUAL}/origins/sql.md#following-changes");
        }
        if self == Self::UpdatesRefused {
            return format!("{MANUAL}/operating/postgresql.md#publishing-the-tables");
        }
        if self == Self::Listener {
            return format!("{MANUAL}/operating/postgresql.md#slots-connections-and-messages");
        }
        if self == Self::RowsHidden {
            return format!("{MANUAL}/origins/sql.md#following-a-query");
        }
        if self == Self::RejectedQuery {
            return format!("{MANUAL}/operating/runbook.md#a-migration-has-broken-a-query");
        }
        if self == Self::Spellings {
            return format!("{MANUAL}/origins/sql.md#keys-and-their-spellings");
        }
        if self == Self::Cookies {
            return format!("{MANUAL}/concepts/origins.md#private-responses");
        }
        if self == Self::RedirectLoop {
            return format!("{MANUAL}/proxy.md#a-load-balancer");
        }
        if self == Self::Purges {
            return format!("{MANUAL}/reference/proxy.md#purge-requests");
        }
        if matches!(self, Self::Excluded | Self::DataDir) {
            return format!("{MANUAL}/reference/failures.md#a-node-is-half-alive");
        }
        if self == Self::AwaitedSlots {
            return format!("{MANUAL}/reference/failures.md#limits-of-a-second-copy");
        }
        if self == Self::Invalidations {
            return format!("{MANUAL}/concepts/consistency.md#when-an-invalidation-fails");
        }
        if self == Self::Clock {
            return format!("{MANUAL}/reference/failures.md#a-clock-is-wrong");
        }
        if self == Self::Registry {
            return format!("{MANUAL}/operating/registries.md#registry-outages");
        }
        if self == Self::EtcdQuota {
            return format!("{MANUAL}/operating/registries.md#etcds-quota");
        }
        if self == Self::Fences {
            return format!("{MANUAL}/reference/locks.md#restoring-or-replacing-a-backend");
        }
        if self == Self::Locks {
            return format!("{MANUAL}/concepts/locks.md#after-a-crash");
        }
        let alert = Self::KNOWN.iter().find(|(kind, ..)| *kind == self).map_or("", |(.., alert)| alert);
        format!("{MANUAL}/operating/runbook.md#{}", alert.to_lowercase())
    }

    const fn action(self) -> &'static str {
        match self {
            Self::Recovery => {
                "Start those members with their data_dir. If it is lost, run `larder takeover` on each node that waits."
            }
            Self::Excluded => {
                "Check the firewall for its cluster port in both directions, its clock and its certificate. It returns by itself once connections succeed."
            }
            Self::DataDir => {
                "Make its data_dir writable again, and restart it if its journal has failed. It keeps serving gets, but its vote can replace only a member that has crashed."
            }
            Self::Member => {
                "Start it, or remove it from the member list. If it is running, check the network and the logs."
            }
            Self::Crash => {
                "Read the member's last log lines, and check whether it ran out of memory. This notice ends after 10 minutes."
            }
            Self::Silence => {
                "Check the member's machine and the network: it may be paused, cut off or down. This notice ends after 10 minutes."
            }
            Self::AwaitedSlots => {
                "Start the members that have stopped. If absent nodes are still running, repair the network and don't restart them: they may have the only values. Saved values wait for two minutes, or for as long as a static list has the member. Other slots start empty after 30 seconds."
            }
            Self::LostValues => {
                "Look in the logs for two nodes that failed together, a network split without `min_members`, or saved values that were dropped. Clients must write the values again. This notice ends after 10 minutes."
            }
            Self::Copies => {
                "Don't stop any node until this clears. Each copy needs another member that keeps copies of the group, and has room in its `capacity`."
            }
            Self::Clock => {
                "Synchronize all clocks with NTP. Once they agree, the nodes recover without a restart. This notice ends 10 minutes after a clock was set back."
            }
            Self::Registry => {
                "Check the service, the network and the nodes' credentials. Strong groups and locks that rely on it fail meanwhile. Don't restart nodes: they can't join without their registry."
            }
            Self::EtcdQuota => {
                "Start etcd with `--auto-compaction-retention=1h`. Then compact it, defragment it and disarm its alarm. Don't restart nodes until then: they can't join again."
            }
            Self::NotReady => "Fix the cause. Until then, load balancers send this node no traffic.",
            Self::Locks => "Wait, and let clients retry. Restarting nodes can only prolong the wait.",
            Self::Fences => {
                "The nodes raise the fences themselves, so keep one running until a lock is granted. Check the jobs that held locks: they may have run twice. This notice ends after 10 minutes."
            }
            Self::UpdatesRefused => {
                "The application's writes to that table fail until it is cured. `larder explain` also gives the cause and the cure."
            }
            Self::RowsHidden => {
                "Values are cached as if that table were empty. Create a policy for SELECT that applies to Larder's role."
            }
            Self::RejectedQuery => {
                "Undo the migration, or correct the group's statements and restart the nodes in turn. The other groups are not affected."
            }
            Self::Origin => {
                "Check the origin, and the group's settings for it. Don't restart nodes: they hold the cache."
            }
            Self::Upstream => {
                "Check the application and `proxy.upstream`. Don't restart nodes or purge: they hold its pages."
            }
            Self::NotFollowed => {
                "Cached values only cover an outage meanwhile. Do what the cause says. If none is given, finish the deploy, or check whether the database is overloaded."
            }
            Self::MissedChanges => {
                "Changed rows stay cached until they expire. Repair the trigger, or use `follow` instead."
            }
            Self::Listener => "Do what the cause says. If the only listener crashes, the group is emptied.",
            Self::OftenEmptied => {
                "Run `larder explain` to see what a change to each table invalidates. To narrow that, compare a column of the table with a part of the key or with a joined column, using `=`."
            }
            Self::TagOverflows => {
                "Spread such invalidations over more time, or invalidate one wider tag. This notice ends 5 minutes after the last one."
            }
            Self::ChangeFeed => {
                "Check the origin and its permissions. While the feed is down, stale values stay cached until they expire."
            }
            Self::Gets | Self::Writes => {
                "Read the error for the cause. If an origin or a member is also failing, fix that first."
            }
            Self::Evictions => {
                "Raise the group's `capacity` and run `larder reload` on every node, or add nodes. With `when_full = \"reject\"`, new writes fail instead, and a node evicts only beyond 2.25 times the capacity. This notice ends 5 minutes after the last eviction."
            }
            Self::Flush => {
                "Check that the origin keeps up. After an outage, allow 30 s for the retries. Keep the data_dir."
            }
            Self::DeadLetters => {
                "Run `larder dead-letters list --cluster` and fix the cause. Then `retry --all`, and `drop` the rest."
            }
            Self::Unsupported => {
                "The log has the reasons. If keys live on different nodes, set `sharded = false` for their group. Otherwise keep that part of the application on Redis. This notice ends 5 minutes after the last one."
            }
            Self::SplitTransactions => {
                "This is harmless if a library only wraps a pipeline in MULTI. If other clients must never see a part of it, give its keys one {hash tag}, or set `sharded = false` for their group. This notice ends 5 minutes after the last one."
            }
            Self::Invalidations => {
                "Bring the unreachable member back, or remove it. Clients may get old values until then. Don't kill the nodes that list this: only a graceful stop hands their invalidations on."
            }
            Self::BufferFiles => {
                "Slow clients can occupy the application. Set TMPDIR to a writable directory with room, or set `proxy.buffer_files = 0`."
            }
            Self::Spellings => {
                "If the group writes or listens, it does not cache such keys. Otherwise an invalidation covers only the spelling that it names. Compare the key directly with a column in `select` and `delete`, or set the group's `one_spelling` if your clients use only one."
            }
            Self::Cookies => {
                "If the response is the same for everyone, as with a load balancer's cookie, list the cookie in the origin's `ignore_cookies`. Otherwise have the origin send `Cache-Control: private`. This notice ends 5 minutes after the last one."
            }
            Self::RedirectLoop => {
                "If the sender is your load balancer, list it in `proxy.trusted_proxies`, so that the application learns that visitors use HTTPS. This notice ends 10 minutes after the last one."
            }
            Self::Purges => {
                "Visitors may get old pages: purge them with `larder invalidate`. If the sender is your application, list it in `proxy.purge_from`, and have it send URLs, directories or tags for the host that visitors use. This notice ends 10 minutes after the last one."
            }
            Self::Sharding => "Give all nodes the same setting, and restart those that you change.",
            Self::Reload => "Fix the cause and run `larder reload`. Until then, a restart may fail too.",
            Self::Certificate => "Renew it. The node picks up the new files without a restart.",
            Self::Unsaved => {
                "Set `node.data_dir` to a writable directory, and restart the node. That restart still loses the values. If they need not outlast one, set the group's `warm_restart = false`."
            }
            Self::UnusedValues => {
                "Add those groups again, or the flag such as `--redis` that has defined them. To drop their values, start the node once with `--drop-unused-values`."
            }
            Self::NotCopied | Self::Restored | Self::Other => "Ask that node.",
        }
    }
}

/// What a problem is about. Findings of the same topic are one problem, over time and across nodes.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct FindingTopic {
    kind: FindingKind,
    pub(super) group: Option<String>,
    member: Option<String>,
}

impl FindingTopic {
    /// Returns whether the detail may quote a key or the configuration.
    pub(super) const fn has_private_detail(&self) -> bool {
        use FindingKind::{Certificate, Clock, Copies, Crash, Locks, Member, Recovery, Silence};
        !matches!(self.kind, Clock | Recovery | Member | Crash | Silence | Copies | Locks | Certificate)
    }

    /// Returns whether a private detail may quote a key.
    pub(super) const fn may_quote_key(&self) -> bool {
        use FindingKind::{AwaitedSlots, Listener, NotFollowed, OftenEmptied, RowsHidden, UpdatesRefused};
        self.group.is_some()
            && !matches!(self.kind, AwaitedSlots | UpdatesRefused | RowsHidden | NotFollowed | Listener | OftenEmptied)
    }
}

/// A problem as one node sees it.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub(super) struct Finding {
    pub(super) topic: FindingTopic,
    since_ms: u64,
    /// The number of requests, writes or slots that are affected.
    count: u64,
    /// The latest error, or other particulars.
    pub(super) detail: Option<String>,
    /// Whether the latest failed write was rejected for lack of room. Unlike the detail, any token may see this.
    #[serde(default)]
    is_group_full: bool,
}

impl Finding {
    const fn action(&self) -> &'static str {
        if self.is_group_full {
            "Raise the group's `capacity` and run `larder reload` on every node, or delete keys. If a node is down, bring it back. Reads and deletes still work."
        } else {
            self.topic.kind.action()
        }
    }

    fn summary(&self) -> String {
        let FindingTopic { kind, group, member } = &self.topic;
        let name = group.as_deref().or(member.as_deref()).unwrap_or_default();
        let counted = |noun| format!("{} {noun}{}", self.count, if self.count == 1 { "" } else { "s" });
        match kind {
            FindingKind::Recovery => format!("Write-behind can't serve {} until other members answer", counted("slot")),
            FindingKind::Clock => "A node's clock is wrong, or was until recently".to_owned(),
            FindingKind::Registry => "The registry or the lock service is unavailable".to_owned(),
            FindingKind::EtcdQuota => "etcd has reached its quota, so it accepts no new locks or members".to_owned(),
            FindingKind::Member => format!("The member {name} can't be reached"),
            FindingKind::Excluded => format!("The member {name} has lost its keys, because connections with it fail"),
            FindingKind::DataDir => format!("The member {name} can't write to its data_dir"),
            FindingKind::Crash => format!("The member {name} has crashed"),
            FindingKind::Silence => format!("The member {name} fell silent and was removed"),
            FindingKind::NotCopied => format!("its values of {name}"),
            FindingKind::Restored => format!("{} of {name}", counted("value")),
            FindingKind::AwaitedSlots => {
                format!("The group {name} refuses {} until absent nodes return", counted("slot"))
            }
            FindingKind::LostValues => format!("The group {name} has lost the values of {}", counted("slot")),
            FindingKind::Copies => format!("The group {name} has {} without a copy", counted("slot")),
            FindingKind::Sharding => {
                format!("The group {name} refuses all requests, because nodes disagree on how it is sharded")
            }
            FindingKind::NotReady => format!("The member {name} is not ready"),
            FindingKind::Locks => {
                format!("Cluster locks are refused in {} until earlier locks have expired", counted("slot"))
            }
            FindingKind::Fences => "The lock service has lost data, as when it is restored or replaced".to_owned(),
            FindingKind::UpdatesRefused => format!("PostgreSQL refuses to update a table that {name} follows"),
            FindingKind::RowsHidden => format!("Row security hides all rows of a table from {name}"),
            FindingKind::RejectedQuery => format!("A query of {name} no longer fits its database"),
            FindingKind::Origin => format!("The origin of {name} has failed {}", counted("request")),
            FindingKind::Upstream => format!("The proxy's upstream has failed {}", counted("request")),
            FindingKind::NotFollowed => {
                format!("The query of {name} is not followed, so every get asks the database")
            }
            FindingKind::MissedChanges => format!("The change feed of {name} seems to miss changes"),
            FindingKind::Listener => format!("A node can't listen to the changes of {name}, which is still followed"),
            FindingKind::OftenEmptied => format!("Changed rows keep emptying the whole group {name}"),
            FindingKind::TagOverflows => {
                format!("Tags of {name} were invalidated so fast that entries with other tags were removed too")
            }
            FindingKind::ChangeFeed => format!("The change feed of {name} is down"),
            FindingKind::Gets => format!("{} of {name} failed", counted("get")),
            FindingKind::Writes if self.is_group_full => {
                format!("The group {name} is full, and {} failed", counted("write"))
            }
            FindingKind::Writes => format!("{} to {name} failed", counted("write")),
            FindingKind::Evictions => {
                format!("The full group {name} has evicted {} that can't be loaded again", counted("value"))
            }
            FindingKind::Flush => format!("The flush of {name} is overdue, with {}", counted("pending write")),
            FindingKind::DeadLetters if group.is_none() => format!("Former groups have {}", counted("dead letter")),
            FindingKind::DeadLetters => format!("The group {name} has {}", counted("dead letter")),
            FindingKind::Unsupported => {
                format!("Redis clients have sent {} that Larder does not support", counted("request"))
            }
            FindingKind::SplitTransactions => {
                format!("Redis clients have sent {} that ran key by key", counted("transaction"))
            }
            FindingKind::Invalidations => format!("The group {name} has {}", counted("undelivered invalidation")),
            FindingKind::Spellings => format!("Several spellings of a key may match one row in {name}"),
            FindingKind::Cookies => {
                format!("Responses from the origin of {name} are not cached, because they set a cookie")
            }
            FindingKind::RedirectLoop => "Pages redirect to themselves, because of `proxy.trusted_proxies`".to_owned(),
            FindingKind::Purges => format!("The proxy could not carry out {}", counted("purge")),
            FindingKind::BufferFiles => "The proxy can't write its temporary files".to_owned(),
            FindingKind::Reload => "The last reload of the configuration failed".to_owned(),
            FindingKind::Certificate if group.is_some() => {
                format!("The certificate for the origin of {name} needs renewal")
            }
            FindingKind::Certificate => format!("The certificate of {name} needs renewal"),
            FindingKind::Unsaved => {
                format!("A restart would lose {} of {name}, because there is no data directory", counted("value"))
            }
            FindingKind::UnusedValues => {
                format!("The node {name} keeps the saved values of {} that it does not have", counted("group"))
            }
            FindingKind::Other => "A node with another version reports a problem".to_owned(),
        }
    }
}

/// Merges findings, each with the name of its node, into the list of problems.
pub(super) fn list<'a>(findings: impl Iterator<Item = (&'a str, Finding)>) -> Value {
    let mut merged = BTreeMap::new();
    for (node, finding) in findings {
        let (count, since_ms, detail) = (finding.count, finding.since_ms, finding.detail.clone());
        let (sum, nodes) = merged.entry(finding.topic.clone()).or_insert((Finding { count: 0, ..finding }, Vec::new()));
        (sum.count, sum.since_ms) = (sum.count.saturating_add(count), sum.since_ms.min(since_ms));
        sum.detail = sum.detail.take().or(detail);
        nodes.push(node);
    }
    let not_copied = merged.keys().filter(|topic| topic.kind == FindingKind::NotCopied);
    let lost_members: Vec<_> = not_copied.map(|topic| topic.member.clone()).collect();
    tell_outcomes(&mut merged);
    let problems = merged.into_iter().take(PROBLEMS_MAX).map(|(topic, (finding, nodes))| {
        let mut action = finding.action().to_owned();
        if matches!(topic.kind, FindingKind::Crash | FindingKind::Silence) && lost_members.contains(&topic.member) {
            action.insert_str(0, "Set `copies = 2` for the groups that have lost values. ");
        }
        json!({
            "kind": topic.kind,
            "group": topic.group,
            "member": topic.member,
            "nodes": nodes,
            "since_ms": finding.since_ms,
            "summary": finding.summary(),
            "detail": finding.detail,
            "action": action,
            "runbook": topic.kind.runbook(),
        })
    });
    problems.collect()
}

/// Makes one problem of all findings about a member's end, whose detail says what became of its values.
fn tell_outcomes(merged: &mut BTreeMap<FindingTopic, (Finding, Vec<&str>)>) {
    use FindingKind::{Crash, NotCopied, Restored, Silence};
    let outcomes = merged.values().filter(|(it, _)| matches!(it.topic.kind, NotCopied | Restored));
    let outcomes: Vec<Finding> = outcomes.map(|(outcome, _)| outcome.clone()).collect();
    // A node that had no connection to a killed member has only noticed its silence.
    let crashed: Vec<_> = merged.keys().filter(|topic| topic.kind == Crash).map(|it| it.member.clone()).collect();
    merged.retain(|topic, _| match topic.kind {
        NotCopied | Restored => false,
        Silence => !crashed.contains(&topic.member),
        _ => true,
    });
    for (topic, (finding, _)) in merged.iter_mut().filter(|(topic, _)| matches!(topic.kind, Crash | Silence)) {
        for (kind, heading) in [(NotCopied, "lost, without copies"), (Restored, "restored from copies")] {
            let own = outcomes.iter().filter(|it| it.topic.kind == kind && it.topic.member == topic.member);
            let parts: Vec<String> = own.map(Finding::summary).collect();
            if !parts.is_empty() {
                finding.detail.get_or_insert_default().extend(["; ", heading, ": ", &parts.join(", ")]);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn findings_of_one_topic_are_one_problem_and_causes_come_first() {
        let findings = [("a", "gets", 9), ("b", "gets", 7), ("b", "origin", 8), ("c", "from_a_later_version", 1)];
        let problems = list(findings.into_iter().map(|(node, kind, since_ms)| {
            let finding = json!({ "topic": { "kind": kind, "group": "g" }, "since_ms": since_ms, "count": 2 });
            (node, serde_json::from_value(finding).unwrap())
        }));
        assert_eq!([0, 1, 2].map(|index| &problems[index]["kind"]), ["origin", "gets", "other"]);
        let gets = ["summary", "nodes", "since_ms"].map(|field| problems[1][field].clone());
        assert_eq!(gets, [json!("4 gets of g failed"), json!(["a", "b"]), json!(7)]);
    }

    #[test]
    fn copies_are_advised_only_after_a_crash_that_lost_values_without_them() {
        for (outcome, is_advised) in [(FindingKind::NotCopied, true), (FindingKind::Restored, false)] {
            let problems = list([FindingKind::Crash, outcome].into_iter().map(|kind| {
                let finding = json!({ "topic": { "kind": kind, "member": "b" }, "since_ms": 1, "count": 1 });
                ("a", serde_json::from_value(finding).unwrap())
            }));
            assert_eq!(problems[0]["action"].as_str().unwrap().contains("copies = 2"), is_advised);
        }
    }

    #[test]
    fn each_kind_has_one_name_and_an_alert() {
        let rules = include_str!("../../../../../dashboards/alerts.yaml");
        for (kind, label, alert) in FindingKind::KNOWN {
            let has_alert = rules.contains(&format!("- alert: {alert}\n"));
            assert!(
                json!(kind) == label
                    && has_alert
                        == !matches!(
                            kind,
                            FindingKind::Locks
                                | FindingKind::Clock
                                | FindingKind::Registry
                                | FindingKind::EtcdQuota
                                | FindingKind::Fences
                                | FindingKind::AwaitedSlots
                                | FindingKind::DataDir
                                | FindingKind::Invalidations
                                | FindingKind::Purges
                                | FindingKind::BufferFiles
                                | FindingKind::Cookies
                                | FindingKind::Sharding
                                | FindingKind::Spellings
                                | FindingKind::UpdatesRefused
                                | FindingKind::RejectedQuery
                                | FindingKind::RowsHidden
                                | FindingKind::MissedChanges
                                | FindingKind::Listener
                                | FindingKind::RedirectLoop
                                | FindingKind::Unsupported
                                | FindingKind::Unsaved
                                | FindingKind::UnusedValues
                                | FindingKind::SplitTransactions
                        ),
                "{kind:?}"
            );
        }
    }
}
