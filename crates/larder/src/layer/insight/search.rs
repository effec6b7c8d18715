//! Finds a URL's pages in this node's store. Their keys depend on request headers, so it has to look at every entry.

use std::time::Duration;

use http::header;
use larder_core::{Value, store::Tag};
use larder_net::sharing;
use serde_json::json;

use super::labels::read_label;
use crate::{
    layer::{
        CacheLayer,
        entry::{BodyCoding, LayerEntry},
        rule_changes::PageFit,
    },
    page_tags,
};

/// The most entries that a search returns, and the most tags of each. They keep a node's reply small.
const FOUND_MAX: usize = 100;
const TAGS_MAX: usize = 50;

/// Returns the name of the page that `value` holds, unless it is another kind of entry or from an earlier release.
#[must_use]
pub fn stored_page_name(value: &Value) -> Option<&str> {
    let (label, _) = read_label(value)?;
    matches!(LayerEntry::decode(&value.to_bytes())?, LayerEntry::Response(_)).then_some(label.name)
}

/// Describes this node's responses and indexes for a URL, a page's name, or a path on any host. `show` formats names
/// and tags. Also returns whether the search was complete. It blocks for up to `time_max`.
pub fn find_pages(
    cache: &CacheLayer,
    url: &str,
    time_max: Duration,
    show: impl Fn(&[u8]) -> String,
) -> (Vec<serde_json::Value>, bool) {
    let (host, target) = page_tags::split_url(url);
    let targets = cache.site.plain_targets(&target);
    let tags_on =
        |host: &str| Vec::from_iter(targets.iter().map(|target| Tag::of(&page_tags::of_url(host.as_bytes(), target))));
    let tags = tags_on(host);
    // A real URL matches by its tag. A page's name may be redacted, as in `/search?q=*`, so it matches by the label.
    let is_wanted = |value: &Value| {
        let has_any = |tags: &[Tag]| tags.iter().any(|tag| value.tag_list().contains(tag));
        if has_any(&tags) {
            return true;
        }
        let Some((label, _)) = read_label(value) else { return false };
        let name = label.name;
        let (its_host, its_target) = name.split_at(name.find('/').unwrap_or(0));
        let has_target = targets.iter().any(|target| target == its_target);
        match host {
            "" => has_target || has_any(&tags_on(its_host)),
            _ => its_host.eq_ignore_ascii_case(host) && has_target,
        }
    };
    let started = tokio::time::Instant::now();
    let mut found = Vec::new();
    for value in cache.group.cache().owned_values() {
        if found.len() == FOUND_MAX || started.elapsed() > time_max {
            return (found, false);
        }
        if is_wanted(&value) {
            found.extend(describe(cache, &value, &show));
        }
    }
    (found, true)
}

fn describe(cache: &CacheLayer, value: &Value, show: impl Fn(&[u8]) -> String) -> Option<serde_json::Value> {
    let (label, parent) = read_label(value).unwrap_or_default();
    let mut page = match LayerEntry::decode(&value.to_bytes())? {
        LayerEntry::Index(index) => return Some(json!({ "parent": parent, "index": index.number() })),
        LayerEntry::Response(page) if !cache.group.cache().is_invalidated_since(value, page.requested_at) => page,
        _ => return None,
    };
    if !cache.site.all().any(|rule| cache.fit(rule, &page) == PageFit::Usable && cache.adopt(rule, &mut page)) {
        return None;
    }
    let encoding = match page.coding {
        BodyCoding::Gzip { .. } => Some("gzip"),
        _ => page.headers.get(header::CONTENT_ENCODING).and_then(|encoding| encoding.to_str().ok()),
    };
    let now_ms = cache.now_ms();
    Some(json!({
        "parent": parent,
        "url": show(label.name.as_bytes()),
        "scheme": label.scheme,
        "language": label.language,
        "encoding": encoding,
        "vary": Vec::from_iter(sharing::vary(&page.headers).iter().flatten().map(ToString::to_string)),
        "status": page.status.as_u16(),
        "len": value.len(),
        "age_ms": now_ms.saturating_sub(page.freshness.generated_ms),
        "ttl_ms": page.freshness.expires_ms.saturating_sub(now_ms),
        "is_stale": !page.freshness.is_fresh(now_ms),
        "tags": Vec::from_iter(cache.response_tags(&page.headers).take(TAGS_MAX).map(&show)),
    }))
}
