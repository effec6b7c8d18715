//! [`LargestScans`] looks for each group's largest entries, a little further for each report.

use std::{collections::HashMap, sync::Arc, time::Duration};

use larder::internal::{is_page_key, stored_page_name};
use larder_core::{Group, internal::LargestEntries};
use tokio::time::Instant;

use super::text::show;

/// After this time, the remaining groups wait for the next report.
const SCAN_TIME_MAX: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct LargestScans(HashMap<Arc<str>, GroupScan>);

#[derive(Default)]
struct GroupScan {
    entries: LargestEntries,
    advanced_at: Option<Instant>,
    found: Vec<(String, u64)>,
}

impl LargestScans {
    /// Returns the largest keys of each of `groups`, with their sizes. `pages` names the proxy's group. This blocks.
    pub(super) fn advance(
        &mut self,
        groups: &[Group],
        pages: Option<&str>,
        is_masked: bool,
    ) -> Vec<Vec<(String, u64)>> {
        let started = Instant::now();
        let mut scans =
            Vec::from_iter(groups.iter().map(|group| (group, self.0.remove(group.name()).unwrap_or_default())));
        scans.sort_by_key(|(_, scan)| scan.advanced_at);
        for (group, scan) in &mut scans {
            let holds_pages = pages == Some(group.name());
            let found = scan.entries.advance(group).into_iter().filter_map(|(key, value)| {
                let is_page = holds_pages && is_page_key(key.as_bytes());
                let name = if is_page { stored_page_name(&value)?.as_bytes() } else { key.as_bytes() };
                Some((show(name, is_masked), value.len() as u64))
            });
            scan.found = found.collect();
            scan.advanced_at = Some(Instant::now());
            if started.elapsed() > SCAN_TIME_MAX {
                break;
            }
        }
        self.0 = scans.into_iter().map(|(group, scan)| (group.name().clone(), scan)).collect();
        groups.iter().map(|group| self.0[group.name()].found.clone()).collect()
    }
}
