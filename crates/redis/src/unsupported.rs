//! [`Unsupported`] counts the uses of Redis features that Larder lacks. Many clients swallow errors, so these failures
//! would otherwise go unnoticed.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::wire::{Args, ReplyError};

/// How many names are counted apart. Each becomes the label of a metric.
const NAMES_MAX: usize = 100;

/// Longer than the name of any command of Redis or its modules.
const NAME_LEN_MAX: usize = 32;

/// Stands for further names, and for words that don't look like a command and so may be a client's data.
const OTHER: &str = "other";

/// How long a name counts as in use. It is logged again after a pause of this length.
pub(crate) const RECENT_TIME: Duration = Duration::from_secs(300);

/// What clients and monitoring tools try on their own, and do without.
const PROBES: [&str; 7] =
    ["command|docs", "client|maint_notifications", "commandlog", "latency", "module", "sentinel", "slowlog|help"];

/// Returns whether the failure of a request is neither a problem nor an error.
pub(crate) fn is_probe(request: Args<'_>) -> bool {
    let has_word =
        |(index, word): (usize, &str)| request.get(index).is_some_and(|it| it.eq_ignore_ascii_case(word.as_bytes()));
    PROBES.iter().any(|probe| probe.split('|').enumerate().all(has_word))
}

/// For each name, how often and when it was last refused.
#[derive(Default)]
pub(crate) struct Unsupported(Mutex<BTreeMap<String, (u64, Instant)>>);

impl Unsupported {
    /// Counts a request if it has failed because Larder lacks something.
    pub(crate) fn note_request(&self, request: Args<'_>, error: &ReplyError) {
        // The errors themselves may repeat the client's arguments, which must not reach the log.
        let (word_count, reason) = match error.text.split(['\'', ':']).next() {
            Some("ERR unknown subcommand ") => (2, "there is no such subcommand"),
            Some("ERR unknown command ") => (1, "there is no such command"),
            Some("ERR DB index is out of range") => (1, "there is no such database: raise redis.databases"),
            Some("ERR unsupported") => (1, error.unsupported_reason().unwrap_or_default()),
            _ => return,
        };
        let name = request[..word_count.min(request.len())].iter().map(|word| &word[..word.len().min(NAME_LEN_MAX)]);
        let name = Vec::from_iter(name).join(&b'|').to_ascii_lowercase();
        let is_name =
            name.len() < NAME_LEN_MAX && name.iter().all(|it| it.is_ascii_lowercase() || b"|._-".contains(it));
        let name = str::from_utf8(&name).ok().filter(|name| is_name && !name.is_empty()).unwrap_or(OTHER);
        if !is_probe(request) {
            self.note(name, reason);
        }
    }

    /// Counts a script under the start of its digest.
    pub(crate) fn note_script(&self, source: &[u8], reason: &str) {
        self.note(&format!("script:{}", &crate::script::digest(source)[..8]), reason);
    }

    /// Returns each name with its count, and whether it is still in use.
    pub(crate) fn counts(&self) -> Vec<(String, u64, bool)> {
        self.0.lock().iter().map(|(name, (count, at))| (name.clone(), *count, at.elapsed() < RECENT_TIME)).collect()
    }

    pub(crate) fn note(&self, name: &str, reason: &str) {
        let (mut counts, now) = (self.0.lock(), Instant::now());
        let name = if counts.len() < NAMES_MAX || counts.contains_key(name) { name } else { OTHER };
        let (count, last_at) = counts.entry(name.to_owned()).or_insert((0, now));
        let is_news = *count == 0 || now - *last_at >= RECENT_TIME;
        (*count, *last_at) = (*count + 1, now);
        drop(counts);
        if is_news {
            tracing::warn!(name, reason = %larder_core::Excerpt(reason), "a Redis client needs something that Larder lacks");
        }
    }
}
