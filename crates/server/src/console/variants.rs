//! The inspector for the proxy's group, which finds the variants of a page by its URL.

use std::{collections::HashSet, time::Duration};

use futures_util::future::join_all;
use larder::internal::find_pages;
use larder_core::{Error, ErrorKind};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{
    Console,
    report::Question,
    text::{mask, show},
};

/// How long a member searches its store, and how long the viewer's node waits for it.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(2);
const REPLY_TIME_MAX: Duration = Duration::from_secs(5);

/// The most entries that are taken from a member's reply. No node sends more.
const ENTRIES_MAX: usize = 100;

/// One member's responses and indexes for a URL.
#[derive(Serialize, Deserialize, Default)]
#[serde(default)]
pub(super) struct FoundPages {
    entries: Vec<Value>,
    is_complete: bool,
    is_masked: bool,
}

impl Console {
    pub(super) async fn find_own_pages(&self, group: &str, url: String) -> Result<FoundPages, Error> {
        let layer = self.proxy_of(group).and_then(|proxy| proxy.settings.current().layer.clone());
        let layer = layer.ok_or_else(|| Error::new(ErrorKind::Invalid, "this node has no proxy for the group"))?;
        let is_masked = self.masks_keys();
        let search = move || find_pages(&layer, &url, SEARCH_TIME_MAX, |name| show(name, is_masked));
        let (entries, is_complete) = self.off_workers(search).await?;
        Ok(FoundPages { entries, is_complete, is_masked })
    }

    /// Returns the fields that `GET /v1/inspect` has only for pages.
    pub(super) async fn inspect_page(&self, group: &str, url: &str) -> Value {
        let view = self.node().view();
        let question = Question::Pages { group: group.to_owned(), url: url.to_owned() };
        let deadline = Instant::now() + REPLY_TIME_MAX;
        let asks = view.members().iter().map(|member| self.ask::<FoundPages>(&member.name, &question, deadline));
        let replies = Vec::from_iter(join_all(asks).await.into_iter().map(Result::unwrap_or_default));
        let is_masked = self.masks_keys() || replies.iter().any(|reply| reply.is_masked);
        let mut entries = Vec::new();
        let mut incomplete = Vec::new();
        for (member, reply) in view.members().iter().zip(replies) {
            if !reply.is_complete {
                incomplete.push(&*member.name);
            }
            for mut entry in reply.entries.into_iter().filter(Value::is_object).take(ENTRIES_MAX) {
                entry["node"] = json!(*member.name);
                if is_masked && !reply.is_masked {
                    mask_names(&mut entry);
                }
                entries.push(entry);
            }
        }
        if incomplete.is_empty() {
            remove_unreachable(&mut entries);
        }
        entries.retain(|entry| entry["index"].is_null());
        for entry in entries.iter_mut().filter_map(Value::as_object_mut) {
            entry.remove("parent");
        }
        json!({ "variants": entries, "incomplete": incomplete })
    }
}

fn mask_names(entry: &mut Value) {
    entry["url"] = entry["url"].as_str().map(mask).into();
    entry["tags"] = entry["tags"].as_array().into_iter().flatten().filter_map(Value::as_str).map(mask).collect();
}

/// A `POST` removes only a page's index. Its variants stay in memory, but no request can find them.
fn remove_unreachable(entries: &mut Vec<Value>) {
    loop {
        let indexes: HashSet<u64> = entries.iter().filter_map(|entry| entry["index"].as_u64()).collect();
        let len = entries.len();
        entries.retain(|entry| entry["parent"].as_u64().is_some_and(|parent| parent == 0 || indexes.contains(&parent)));
        if entries.len() == len {
            return;
        }
    }
}
