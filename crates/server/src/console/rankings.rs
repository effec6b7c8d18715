//! Merges the members' lists for one group: hot keys, largest entries, slow requests and the reasons for misses.

use std::collections::HashMap;

use larder::internal::MissReason;
use serde_json::{Value, json};

use super::{
    report::{GroupReport, NodeReport},
    text::mask,
    totals::rounded,
};
use crate::proxy::{
    advice::{ListedNames, explain_miss, suggest_settings},
    ranking::highest,
    traffic::{EXAMPLES_LISTED, NAMES_LISTED, PagesReport, SlowRequest, keep_slowest},
};

/// The number of a group's largest entries in an overview.
const LARGEST_SHOWN: usize = 10;

/// One group's report from one member.
pub(super) type GroupPart<'a> = (&'a NodeReport, &'a GroupReport);

/// Returns the proxies' reports. There are none unless the group holds pages.
pub(super) fn page_reports<'a>(parts: &[GroupPart<'a>]) -> impl Iterator<Item = (&'a NodeReport, &'a PagesReport)> {
    parts.iter().filter_map(|(report, group)| Some((*report, group.pages.as_ref()?)))
}

/// Adds up each key's rate over the members, and returns the `n` hottest keys.
pub(super) fn hottest(parts: &[GroupPart<'_>], n: usize, is_masked: bool) -> Vec<Value> {
    let mut rates = HashMap::<String, f64>::new();
    for (report, group) in with_names(parts) {
        for (key, rate) in &group.hot_keys {
            *rates.entry(shown(key, report, is_masked)).or_default() += rate;
        }
    }
    highest(rates, n).iter().map(|(key, rate)| json!({ "key": key, "gets_per_second": rounded(*rate) })).collect()
}

/// Lists the largest entries. Of a page's variants, the largest stands for all.
pub(super) fn largest(parts: &[GroupPart<'_>], is_masked: bool) -> Vec<Value> {
    let mut lens = HashMap::<String, f64>::new();
    for (report, group) in with_names(parts) {
        for (key, len) in &group.largest {
            let longest = lens.entry(shown(key, report, is_masked)).or_default();
            *longest = longest.max(*len as f64);
        }
    }
    highest(lens, LARGEST_SHOWN).iter().map(|(key, len)| json!({ "key": key, "len": *len as u64 })).collect()
}

/// Lists the slowest of the requests, each of which comes with its member's name and report.
pub(super) fn slowest<'a>(
    requests: impl Iterator<Item = (&'a str, &'a NodeReport, &'a SlowRequest)>,
    now_ms: u64,
    is_masked: bool,
) -> Vec<SlowRequest> {
    let mut requests = Vec::from_iter(requests.map(|(node, report, request)| SlowRequest {
        node: node.to_owned(),
        key: request.key.as_ref().map(|key| shown(key, report, is_masked)),
        ..request.clone()
    }));
    keep_slowest(&mut requests, now_ms);
    requests
}

/// Ranks the reasons for the proxy's misses, each with its share of all requests.
pub(super) fn misses(parts: &[GroupPart<'_>], is_masked: bool) -> Vec<Value> {
    let mut rows = Vec::from_iter(MissReason::ALL.iter().filter_map(|(reason, _)| miss_row(parts, *reason, is_masked)));
    rows.sort_by(|(one, _), (other, _)| other.total_cmp(one));
    rows.into_iter().map(|(_, row)| row).collect()
}

fn miss_row(parts: &[GroupPart<'_>], reason: MissReason, is_masked: bool) -> Option<(f64, Value)> {
    let mut requests = 0.0;
    let mut count = 0.0;
    let mut examples = HashMap::<String, f64>::new();
    let mut names = HashMap::<String, f64>::new();
    let mut listed = ListedNames::default();
    for (report, pages) in page_reports(parts) {
        listed.add(&pages.listed);
        requests += pages.requests;
        let Some(misses) = pages.misses.iter().find(|misses| misses.reason == reason.label()) else { continue };
        count += misses.count;
        for (page, count) in misses.examples.iter().take(EXAMPLES_LISTED) {
            *examples.entry(shown(page, report, is_masked)).or_default() += count;
        }
        for (name, count) in misses.names.iter().take(NAMES_LISTED) {
            *names.entry(name.clone()).or_default() += count;
        }
    }
    if count <= 0.0 {
        return None;
    }
    let share = |count: f64| rounded((count / requests).min(1.0));
    let names = highest(names, NAMES_LISTED);
    let involved = Vec::from_iter(names.iter().map(|(name, _)| &**name));
    let (summary, action) = explain_miss(reason, &involved);
    let row = json!({
        "reason": reason.label(),
        "share": share(count),
        "summary": summary,
        "action": action,
        "settings": suggest_settings(reason, &involved, &listed),
        "names": Vec::from_iter(names.iter().map(|(name, count)| json!({ "name": name, "share": share(*count) }))),
        "examples": Vec::from_iter(highest(examples, EXAMPLES_LISTED).into_iter().map(|(page, _)| page)),
    });
    Some((count, row))
}

/// Leaves out the members that know pages only by their hashes, because they are older or have no proxy.
fn with_names<'a>(parts: &[GroupPart<'a>]) -> impl Iterator<Item = GroupPart<'a>> {
    let holds_pages = page_reports(parts).next().is_some();
    parts.iter().copied().filter(move |(_, group)| group.pages.is_some() == holds_pages)
}

/// Masks the key of a member that does not mask while others do.
fn shown(key: &str, report: &NodeReport, is_masked: bool) -> String {
    if is_masked && !report.is_masked { mask(key) } else { key.to_owned() }
}
