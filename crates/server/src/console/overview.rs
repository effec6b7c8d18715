//! Adds up a round's reports into the JSON that one viewer may see.

use std::collections::BTreeMap;

use larder::{
    internal::MissReason,
    peer::security::{Caller, Permission},
};
use larder_core::{Member, placement::Slot, stats::BOUNDS_SECONDS};
use serde_json::{Value, json};

use super::{
    changes::DEPARTURES,
    gather::{Contact, Gathering, MemberStatus, STEPS_REPEATED},
    problems,
    rankings::{GroupPart, hottest, largest, misses, page_reports, slowest},
    report::{BehindReport, FeedReport, GroupReport, LISTED_MAX, NodeReport, RedisReport},
    samples::{STEP_MS, STEPS_MAX},
    text::{escape, mask},
    totals::{GroupTotals, latency_json, redis_json, rounded},
};

/// The number of hot keys per group in an overview.
const HOT_KEYS_SHOWN: usize = 10;

/// The most locks, and the most dead letters, in an overview.
const ROWS_MAX: usize = 100;

/// How long a member stays listed after it has left, so that an operator has time to notice.
const LEFT_SHOWN_MS: u64 = 120_000;

/// The misses that more memory may avoid. A node gives the last two reasons for an evicted page that it has forgotten.
const CURABLE_MISSES: [MissReason; 3] = [MissReason::Evicted, MissReason::NotCached, MissReason::Vary];

/// A round, limited to what one caller may see.
pub(super) struct Overview<'a> {
    pub(super) round: &'a Gathering,
    pub(super) caller: &'a Caller,
    /// The name of the node that ran the round.
    pub(super) node: &'a str,
    /// Whether that node masks keys.
    pub(super) is_masked: bool,
}

impl Overview<'_> {
    fn reports(&self) -> impl Iterator<Item = (&str, &NodeReport)> {
        self.round.members.iter().filter_map(|(name, status)| Some((&**name, status.report.as_deref()?)))
    }

    fn groups_of<'a>(&self, report: &'a NodeReport) -> impl Iterator<Item = &'a GroupReport> {
        report.groups.iter().filter(|group| self.caller.covers(group.name.as_bytes()))
    }

    /// The figures of a Redis port span its groups, so they need a token for all groups.
    fn redis_of<'a>(&self, report: &'a NodeReport) -> Option<&'a RedisReport> {
        report.redis.as_ref().filter(|_| self.caller.covers(b""))
    }

    fn totals<'a>(&self, reports: impl IntoIterator<Item = &'a NodeReport>) -> Value {
        let mut totals = GroupTotals::default();
        for report in reports {
            self.groups_of(report).for_each(|group| totals.add_group(group));
            if let Some(redis) = self.redis_of(report) {
                totals.add_redis_latency(redis);
                totals.add_redis_errors(redis, &report.groups);
            }
        }
        totals.to_json()
    }

    /// Each port has its own list, because an ordinary page takes longer than a slow command.
    fn slow_requests(&self) -> Value {
        let mut pages = Vec::new();
        let mut commands = Vec::new();
        for (node, report) in self.reports() {
            let of_member = |request| (node, report, request);
            pages.extend(self.groups_of(report).flat_map(|group| &group.pages).flat_map(|it| &it.slow).map(of_member));
            commands.extend(self.redis_of(report).into_iter().flat_map(|redis| &redis.slow).map(of_member));
        }
        let [pages, commands] =
            [pages, commands].map(|all| slowest(all.into_iter(), self.round.now_ms, self.masks_keys()));
        json!({ "pages": pages, "commands": commands })
    }

    fn groups(&self) -> BTreeMap<&str, Vec<GroupPart<'_>>> {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (_, report) in self.reports() {
            for group in self.groups_of(report) {
                groups.entry(&*group.name).or_default().push((report, group));
            }
        }
        groups
    }

    /// Returns whether keys are masked. One member that masks decides for all, since masks and keys don't add up.
    fn masks_keys(&self) -> bool {
        self.is_masked || self.reports().any(|(_, report)| report.is_masked)
    }

    /// Lists the problems of the whole cluster.
    pub(super) fn problems(&self) -> Value {
        let (is_admin, is_masked) = (self.caller.may(Permission::Admin), self.masks_keys());
        let findings = self.reports().flat_map(|(node, report)| report.findings.iter().map(move |it| (node, it)));
        problems::list(findings.filter_map(|(node, finding)| {
            let (group, mut finding) = (finding.topic.group.as_deref(), finding.clone());
            let is_covered = self.caller.covers(group.unwrap_or_default().as_bytes());
            let is_hidden = !is_admin || !is_covered || is_masked && finding.topic.may_quote_key();
            finding.detail.take_if(|_| is_hidden && finding.topic.has_private_detail());
            (is_covered || group.is_none()).then_some((node, finding))
        }))
    }

    /// Returns the body of `GET /v1/overview`.
    pub(super) fn to_json(&self) -> Value {
        let Gathering { view, now_ms, changes, .. } = self.round;
        let is_masked = self.masks_keys();
        let redis = Vec::from_iter(self.reports().filter_map(|(_, report)| self.redis_of(report)));
        let groups: Vec<Value> =
            self.groups().iter().map(|(name, parts)| group_json(name, parts, &redis, is_masked)).collect();
        let changes = changes.iter().map(|it| json!({ "at_ms": it.at_ms, "member": *it.member, "what": it.what }));
        let mut overview = json!({
            "node": self.node,
            "now_ms": now_ms,
            "problems": self.problems(),
            "view": format!("{:016x}", view.digest()),
            "is_masked": is_masked,
            "totals": self.totals(self.reports().map(|(_, report)| report)),
            "redis": redis_json(&redis),
            "slow": self.slow_requests(),
            "members": self.members(),
            "changes": changes.collect::<Vec<_>>(),
            "latency_bounds_seconds": BOUNDS_SECONDS,
            "groups": groups,
        });
        // Dead letters and the cluster's own locks contain the keys of any group. Only a token for all groups covers the
        // empty name.
        if self.caller.covers(b"") {
            overview["locks"] = self.rows(
                |report| &report.locks,
                |row| {
                    // The name of a load lock contains its key.
                    let name = row["name"].as_str().filter(|name| name.starts_with(&escape(b"\0")));
                    row["name"] = name.map_or_else(|| row["name"].clone(), |name| mask(name).into());
                },
            );
            overview["lock_count"] =
                self.reports().fold(0_u64, |sum, (_, it)| sum.saturating_add(it.lock_count)).into();
            overview["dead_letters"] = self.rows(
                |report| &report.dead_letters,
                |row| {
                    row["key"] = row["key"].as_str().map(mask).into();
                    row["reason"] = Value::Null;
                },
            );
        }
        overview
    }

    /// Lists the members' locks or dead letters, each with the name of its member: every member's first, then every
    /// member's second, and so on. `mask_row` is for the rows of members that do not mask while others do.
    fn rows(&self, of: fn(&NodeReport) -> &Vec<Value>, mask_row: fn(&mut Value)) -> Value {
        let is_masked = self.masks_keys();
        let ranks = (0..LISTED_MAX).flat_map(|rank| self.reports().map(move |member| (rank, member)));
        let rows = ranks.filter_map(|(rank, (name, report))| {
            let mut row = of(report).get(rank)?.clone();
            row["node"] = name.into();
            if is_masked && !report.is_masked {
                mask_row(&mut row);
            }
            Some(row)
        });
        rows.take(ROWS_MAX).collect()
    }

    fn members(&self) -> Vec<Value> {
        let Gathering { view, members, changes, now_ms, .. } = self.round;
        let mut rows = Vec::new();
        for (index, (name, status)) in members.iter().enumerate() {
            let member = view.members().get(index);
            let (state, detail) = self.state_of(member, status);
            let report = status.report.as_deref();
            rows.push(json!({
                "name": **name,
                "state": state,
                "detail": detail,
                "address": member.map(|member| &*member.address),
                "zone": member.map(|member| &*member.zone),
                "share": member.filter(|_| view.has_slots()).map(|_| view.slot_count(index) as f64 / Slot::all().len() as f64),
                "version": report.map(|report| &report.version),
                "uptime_s": report.map(|report| report.uptime_s),
                "totals": report.map(|report| self.totals([report])),
            }));
        }
        for change in changes.iter().filter(|change| change.at_ms + LEFT_SHOWN_MS > *now_ms) {
            if let Some((departure, _)) = DEPARTURES.iter().find(|(_, what)| change.what == *what)
                && !rows.iter().any(|row| row["name"] == *change.member)
            {
                // Scripts and older commands know a member that is gone by this state.
                rows.push(json!({ "name": *change.member, "state": "left", "departure": departure }));
            }
        }
        rows
    }

    /// Returns a word for a member's state, and an explanation if something is wrong.
    fn state_of(&self, member: Option<&Member>, status: &MemberStatus) -> (String, Option<String>) {
        let explained = |state: &str, detail: &str| (state.to_owned(), Some(detail.to_owned()));
        let Some(member) = member else { return explained("unlisted", "This node is not in its own member list.") };
        match (&status.contact, status.report.as_deref()) {
            (Contact::Unreachable(reason), _) => explained("unreachable", reason),
            (Contact::Slow, _) => explained("slow", "It has not replied in time."),
            (Contact::Unsupported, _) => explained(
                "no report",
                "It runs an older version, is embedded in a program, or uses the HTTP transport.",
            ),
            _ if member.state != larder_core::MemberState::Serving => (member.state.to_string(), None),
            (_, Some(NodeReport { unready: Some(reason), .. })) => explained("not ready", reason),
            (_, Some(report)) if report.view != self.round.view.digest() => {
                explained("other view", "Its member list differs from this node's.")
            }
            _ => (member.state.to_string(), None),
        }
    }

    /// Returns the body of `GET /v1/hotkeys`, or `None` if `only` names no group.
    pub(super) fn hot_keys(&self, n: usize, only: Option<&str>) -> Option<Value> {
        let (mut groups, is_masked) = (self.groups(), self.masks_keys());
        groups.retain(|name, _| only.is_none_or(|only| only == *name));
        if only.is_some() && groups.is_empty() {
            return None;
        }
        let groups = groups.iter().map(|(name, parts)| json!({ "name": name, "keys": hottest(parts, n, is_masked) }));
        let missing = self.round.members.iter().filter(|(_, status)| status.report.is_none()).map(|(name, _)| &**name);
        Some(json!({
            "groups": groups.collect::<Vec<_>>(),
            "is_masked": is_masked,
            "missing": missing.collect::<Vec<_>>(),
        }))
    }

    /// Returns the whole history, or only the steps from shortly before `seen_step`.
    pub(super) fn history(&self, seen_step: Option<u64>) -> Value {
        let now_step = self.round.now_ms / STEP_MS;
        let first = seen_step.unwrap_or(0).saturating_sub(STEPS_REPEATED).max(now_step.saturating_sub(STEPS_MAX));
        let groups = self.round.history.groups.iter().filter(|(name, _)| self.caller.covers(name.as_bytes()));
        let groups = groups.map(|(name, steps)| {
            let rows = steps.range(first..).map(|(step, [gets, hits, loads])| json!([step, gets, hits, loads]));
            (name.clone(), rows.collect::<Value>())
        });
        // A step is complete once every member that answers has sent it.
        let answered = self.round.members.iter().filter(|(_, status)| status.contact == Contact::Answered);
        let last = answered.filter_map(|(_, status)| Some(status.report.as_ref()?.history_until));
        let last = last.filter(|step| step.saturating_add(STEPS_MAX) >= now_step).min();
        json!({ "step_ms": STEP_MS, "steps": STEPS_MAX, "last": last, "groups": groups.collect::<Value>() })
    }

    /// Returns the index of each slot's owner among the members, or null on a ring without slots.
    pub(super) fn owners(&self) -> Value {
        let view = &self.round.view;
        if !view.has_slots() {
            return Value::Null;
        }
        Slot::all().map(|slot| view.owner(slot, &[]).and_then(|owner| view.members().position(&owner.name))).collect()
    }
}

fn group_json(name: &str, parts: &[GroupPart<'_>], redis: &[&RedisReport], is_masked: bool) -> Value {
    let mut totals = GroupTotals::of(parts.iter().map(|(_, group)| *group));
    // Commands are not timed by group, so each database in use shows the latency of the whole port.
    if totals.requests_per_second() > 0.0 && parts.iter().any(|(_, group)| group.serves_redis) {
        redis.iter().for_each(|redis| totals.add_redis_latency(redis));
    }
    let latency = totals.latency.each_ref().map(latency_json);
    let behind = parts.iter().filter_map(|(_, group)| group.behind).reduce(|sum, part| BehindReport {
        pending: sum.pending.saturating_add(part.pending),
        pending_bytes: sum.pending_bytes.saturating_add(part.pending_bytes),
        oldest_ms: sum.oldest_ms.max(part.oldest_ms),
        flushed: sum.flushed.saturating_add(part.flushed),
        dead_letters: sum.dead_letters.saturating_add(part.dead_letters),
    });
    json!({
        "name": name,
        "totals": totals.to_json(),
        "latency": { "hits": latency[0], "misses": latency[1], "origin": latency[2], "redis": latency[3] },
        "hot_keys": hottest(parts, HOT_KEYS_SHOWN, is_masked),
        "largest": largest(parts, is_masked),
        "holds_pages": page_reports(parts).next().is_some(),
        "misses": misses(parts, is_masked),
        "curve": merge_curves(parts),
        "write_behind": behind,
        "feed": parts.iter().filter_map(|(_, group)| group.feed.clone()).reduce(FeedReport::merge),
    })
}

/// Merges the members' curves, whose points are the same multiples of each member's capacity. The hit ratios are
/// weighted by the members' gets.
fn merge_curves(parts: &[GroupPart<'_>]) -> Vec<Value> {
    let groups = || parts.iter().map(|(_, group)| *group);
    let Some(busiest) = groups().max_by(|one, other| one.curve_gets.total_cmp(&other.curve_gets)) else {
        return Vec::new();
    };
    let measured = || groups().filter(|group| group.curve_gets > 0.0 && group.curve.len() == busiest.curve.len());
    let gets: f64 = measured().map(|group| group.curve_gets).sum();
    let capacity = GroupTotals::of(groups()).capacity() as f64;
    let hits_at = |index: usize| measured().map(|group| group.curve[index].1 * group.curve_gets).sum::<f64>();

    // The proxy's curve is about lookups. It tells only how another capacity would change the real hit ratio.
    let requests: f64 = page_reports(parts).map(|(_, pages)| pages.requests).sum();
    let reasons = || page_reports(parts).flat_map(|(_, pages)| &pages.misses);
    let missed: f64 = reasons().map(|misses| misses.count).sum();
    let is_curable = |label: &str| CURABLE_MISSES.iter().any(|reason| reason.label() == label);
    let curable: f64 = reasons().filter(|misses| is_curable(&misses.reason)).map(|misses| misses.count).sum();
    let ratio_at = |index| match busiest.curve.iter().position(|(bytes, _)| *bytes == busiest.capacity) {
        Some(now) if requests > 0.0 => {
            let gained = (hits_at(index) - hits_at(now)) * requests / gets;
            (requests - missed + gained.min(curable)) / requests
        }
        _ => hits_at(index) / gets,
    };
    // Rare reasons are no longer reported once the traffic has ended, and would look like hits.
    let has_traffic = if requests > 0.0 { requests >= 1.0 && gets > 0.0 } else { gets > 0.0 };
    let points = busiest.curve.iter().enumerate().filter(|_| has_traffic).map(|(index, (bytes, _))| {
        let factor = *bytes as f64 / busiest.capacity.max(1) as f64;
        let hit_ratio = rounded(ratio_at(index).clamp(0.0, 1.0));
        json!({ "factor": rounded(factor), "capacity_bytes": (factor * capacity) as u64, "hit_ratio": hit_ratio })
    });
    points.collect()
}

#[cfg(test)]
mod tests {
    use super::{
        super::{history::ClusterHistory, report::decode},
        *,
    };

    #[test]
    fn curves_are_weighted_by_gets() {
        let group = |ratio, curve_gets| GroupReport {
            capacity: 100,
            curve: vec![(200, ratio)],
            curve_gets,
            ..GroupReport::default()
        };
        let (node, groups) = (NodeReport::default(), [group(0.9, 300.0), group(0.5, 100.0), group(0.0, 0.0)]);
        let merged = merge_curves(&groups.each_ref().map(|group| (&node, group)));
        assert_eq!(merged, [json!({ "factor": 2.0, "capacity_bytes": 600, "hit_ratio": 0.8 })]);
    }

    #[test]
    fn proxy_gains_no_more_than_the_misses_that_memory_can_cure() {
        let misses = json!([{ "reason": "private", "count": 30 }, { "reason": "evicted", "count": 20 }]);
        let group = json!({
            "capacity": 100,
            "curve": [[50, 0.5], [100, 0.6], [200, 0.7], [400, 1.0]],
            "curve_gets": 200,
            "pages": { "requests": 100, "misses": misses },
        });
        let group: GroupReport = serde_json::from_value(group).unwrap();
        let merged = merge_curves(&[(&NodeReport::default(), &group)]);
        assert_eq!([0, 1, 2, 3].map(|index| merged[index]["hit_ratio"].as_f64().unwrap()), [0.4, 0.5, 0.6, 0.7]);
    }

    #[test]
    fn fuzz_reports() {
        let report = r#"{"groups":[{"name":"g","rates":[9,8,1],"items":3,"capacity":100,"latency":[[5,1],[],[2]],
            "history":[[99,9,8,1]],"hot_keys":[["k",2.5]],"curve":[[50,0.5],[100,0.9]],"curve_gets":9,
            "largest":[["k",5]],"holders":1,"pages":{"requests":4,"misses":[{"reason":"cookie","count":2,"names":[["a",1]]}]},
            "behind":{"pending":18446744073709551615}}],"history_until":99,"locks":[{"name":"a"}]}"#;
        for case in larder_core::testing::fuzz::cases(&[report], 3_000) {
            let Ok(mut report) = decode(&case.bytes).and_then(NodeReport::checked) else { continue };
            ClusterHistory::default().add("a", &mut report, 100);
            for group in &report.groups {
                let shown = group_json(&group.name, &[(&report, group); 2], &[], true);
                assert!(shown["hot_keys"].as_array().unwrap().iter().all(|hot| hot["key"] != "k"));
            }
        }
    }

    #[test]
    fn a_key_adds_up_even_if_only_some_members_mask_it() {
        let group = |key: String, rate| GroupReport { hot_keys: vec![(key, rate)], ..GroupReport::default() };
        let (plain, masking) = (NodeReport::default(), NodeReport { is_masked: true, ..NodeReport::default() });
        let groups = [group("k".into(), 3.0), group(mask("k"), 4.0), group("other".into(), 5.0)];
        let parts = [(&plain, &groups[0]), (&masking, &groups[1]), (&plain, &groups[2])];
        assert_eq!(hottest(&parts, 1, true), [json!({ "key": mask("k"), "gets_per_second": 7.0 })]);
    }
}
