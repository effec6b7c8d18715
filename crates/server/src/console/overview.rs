//! Adds up a round's reports into the JSON that one viewer may see.

use std::collections::{BTreeMap, HashMap};

use larder::peer::security::{Caller, Permission};
use larder_core::{Member, placement::Slot, stats::BOUNDS_SECONDS};
use serde_json::{Value, json};

use super::{
    changes::DEPARTURES,
    gather::{Contact, Gathering, MemberStatus, STEPS_REPEATED},
    problems,
    report::{BehindReport, GroupReport, LISTED_MAX, NodeReport},
    samples::{BUCKETS, STEP_MS, STEPS_MAX},
    text::{escape, mask},
};

/// The number of hot keys per group in an overview.
const HOT_KEYS_SHOWN: usize = 10;

/// The most locks, and the most dead letters, in an overview.
const ROWS_MAX: usize = 100;

/// How long a member stays listed after it has left, so that an operator has time to notice.
const LEFT_SHOWN_MS: u64 = 120_000;

/// A round, limited to what one caller may see.
pub(super) struct Overview<'a> {
    pub(super) round: &'a Gathering,
    pub(super) caller: &'a Caller,
    /// The name of the node that ran the round.
    pub(super) node: &'a str,
    /// Whether that node masks keys.
    pub(super) is_masked: bool,
}

/// One group's report from one member.
type GroupPart<'a> = (&'a NodeReport, &'a GroupReport);

/// The sums over some groups or members.
#[derive(Default)]
struct GroupTotals {
    rates: [f64; 3],
    /// Failed gets per second.
    error_rate: f64,
    /// Items, bytes and capacity.
    sizes: [u64; 3],
    latency: [[u64; BUCKETS]; 3],
}

impl GroupTotals {
    fn of<'a>(groups: impl Iterator<Item = &'a GroupReport>) -> Self {
        let mut totals = Self::default();
        for group in groups {
            totals.rates.iter_mut().zip(group.rates).for_each(|(sum, rate)| *sum += rate);
            totals.error_rate += group.error_rate;
            add(&mut totals.sizes, &[group.items, group.bytes, group.capacity]);
            totals.latency.iter_mut().zip(&group.latency).for_each(|(sums, counts)| add(sums, counts));
        }
        totals
    }

    fn to_json(&self) -> Value {
        let Self { rates: [gets, hits, loads], error_rate, sizes: [items, bytes, capacity], latency } = self;
        let mut all_gets = latency[0];
        add(&mut all_gets, &latency[1]);
        json!({
            "gets_per_second": rounded(*gets),
            "hit_ratio": (*gets > 0.0).then(|| rounded((hits / gets).min(1.0))),
            "loads_per_second": rounded(*loads),
            "errors_per_second": rounded(*error_rate),
            "p99_seconds": quantile(&all_gets, 0.99),
            "items": items,
            "bytes": bytes,
            "capacity_bytes": capacity,
        })
    }
}

fn add(sums: &mut [u64], counts: &[u64]) {
    sums.iter_mut().zip(counts).for_each(|(sum, count)| *sum = sum.saturating_add(*count));
}

fn rounded(number: f64) -> f64 {
    (number * 1e4).round() / 1e4
}

/// Estimates a quantile in seconds by interpolation within its bucket, as Prometheus does.
fn quantile(counts: &[u64; BUCKETS], part: f64) -> Option<f64> {
    let mut rank = part * counts.iter().map(|count| *count as f64).sum::<f64>();
    let mut lower = 0.0;
    for (count, upper) in counts.iter().map(|count| *count as f64).zip(BOUNDS_SECONDS) {
        if count > 0.0 && rank <= count {
            return Some(lower + (upper - lower) * rank / count);
        }
        (rank, lower) = (rank - count, upper);
    }
    (counts[BUCKETS - 1] > 0).then_some(lower)
}

impl Overview<'_> {
    fn reports(&self) -> impl Iterator<Item = (&str, &NodeReport)> {
        self.round.members.iter().filter_map(|(name, status)| Some((&**name, status.report.as_deref()?)))
    }

    fn groups_of<'a>(&self, report: &'a NodeReport) -> impl Iterator<Item = &'a GroupReport> {
        report.groups.iter().filter(|group| self.caller.covers(group.name.as_bytes()))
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
            let is_hidden = !is_admin || !is_covered || is_masked && group.is_some();
            finding.detail.take_if(|_| is_hidden && finding.topic.has_private_detail());
            (is_covered || group.is_none()).then_some((node, finding))
        }))
    }

    /// Returns the body of `GET /v1/overview`.
    pub(super) fn to_json(&self) -> Value {
        let Gathering { view, now_ms, changes, .. } = self.round;
        let is_masked = self.masks_keys();
        let groups: Vec<Value> = self.groups().iter().map(|(name, parts)| group_json(name, parts, is_masked)).collect();
        let changes = changes.iter().map(|it| json!({ "at_ms": it.at_ms, "member": *it.member, "what": it.what }));
        let mut overview = json!({
            "node": self.node,
            "now_ms": now_ms,
            "problems": self.problems(),
            "view": format!("{:016x}", view.digest()),
            "is_masked": is_masked,
            "totals": GroupTotals::of(self.reports().flat_map(|(_, report)| self.groups_of(report))).to_json(),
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
                "totals": report.map(|report| GroupTotals::of(self.groups_of(report)).to_json()),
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

fn group_json(name: &str, parts: &[GroupPart<'_>], is_masked: bool) -> Value {
    let totals = GroupTotals::of(parts.iter().map(|(_, group)| *group));
    let latency = totals.latency.each_ref().map(|counts| {
        json!({ "counts": counts, "p50_seconds": quantile(counts, 0.5), "p99_seconds": quantile(counts, 0.99) })
    });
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
        "latency": { "hits": latency[0], "misses": latency[1], "origin": latency[2] },
        "hot_keys": hottest(parts, HOT_KEYS_SHOWN, is_masked),
        "curve": merge_curves(parts),
        "write_behind": behind,
    })
}

/// Adds up each key's rate over the members, and returns the `n` hottest keys.
fn hottest(parts: &[GroupPart<'_>], n: usize, is_masked: bool) -> Vec<Value> {
    let mut rates = HashMap::<String, f64>::new();
    for (report, group) in parts {
        for (key, rate) in &group.hot_keys {
            *rates.entry(if is_masked && !report.is_masked { mask(key) } else { key.clone() }).or_default() += rate;
        }
    }
    let mut rates: Vec<_> = rates.into_iter().collect();
    rates.sort_by(|one, other| other.1.total_cmp(&one.1).then_with(|| one.0.cmp(&other.0)));
    rates.iter().take(n).map(|(key, rate)| json!({ "key": key, "gets_per_second": rounded(*rate) })).collect()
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
    let capacity: f64 = groups().map(|group| group.capacity as f64).sum();
    let points = busiest.curve.iter().enumerate().filter(|_| gets > 0.0).map(|(index, (bytes, _))| {
        let factor = *bytes as f64 / busiest.capacity.max(1) as f64;
        let hits: f64 = measured().map(|group| group.curve[index].1 * group.curve_gets).sum();
        json!({ "factor": rounded(factor), "capacity_bytes": (factor * capacity) as u64, "hit_ratio": rounded(hits / gets) })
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
    fn quantiles_are_interpolated_within_their_bucket() {
        let mut counts = [0; BUCKETS];
        assert_eq!(quantile(&counts, 0.99), None);
        // 90 up to 10 µs, and 10 between 0.5 ms and 1 ms.
        (counts[0], counts[6]) = (90, 10);
        assert!((quantile(&counts, 0.99).unwrap() - 0.000_95).abs() < 1e-9);
        counts[BUCKETS - 1] = 100;
        assert_eq!(quantile(&counts, 0.99), Some(10.0));
    }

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
    fn fuzz_reports() {
        let report = r#"{"groups":[{"name":"g","rates":[9,8,1],"items":3,"capacity":100,"latency":[[5,1],[],[2]],
            "history":[[99,9,8,1]],"hot_keys":[["k",2.5]],"curve":[[50,0.5],[100,0.9]],"curve_gets":9,
            "behind":{"pending":18446744073709551615}}],"history_until":99,"locks":[{"name":"a"}]}"#;
        for case in larder_core::testing::fuzz::cases(&[report], 3_000) {
            let Ok(mut report) = decode(&case.bytes).and_then(NodeReport::checked) else { continue };
            ClusterHistory::default().add("a", &mut report, 100);
            for group in &report.groups {
                let shown = group_json(&group.name, &[(&report, group); 2], true);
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
