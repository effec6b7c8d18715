//! This node's replies to the console's questions.

use std::time::Duration;

use bytes::Bytes;
use larder::{Change, origin::journal::DeadLetter};
use larder_core::{Error, Excerpt, Group, Moment, internal::copy_stats, lock::HeldLock, store::Tier};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{
    Console,
    problems::PROBLEMS_MAX,
    report::{BehindReport, GroupReport, HOT_KEYS_MAX, LISTED_MAX, NodeReport, Question, encode},
    text::show,
};
use crate::http::DeadLetterApi;

// The next two limits keep a report under `REPORT_LEN_MAX`, even with the largest number of groups.

/// The bytes that the hot keys of all groups may take in a report.
const HOT_KEYS_LEN_MAX: usize = 256 << 10;

/// The most rows of history in a report. The next reports bring the rest.
const HISTORY_ROWS_MAX: usize = 15_000;

/// How long a report waits for the journal's dead letters. It is well within the time that a round waits for a member.
const JOURNAL_TIME_MAX: Duration = Duration::from_millis(300);

impl Console {
    pub(super) async fn reply_to(&self, question: &Question) -> Result<Bytes, Error> {
        let letters = DeadLetterApi { node: self.node(), journal: self.journal.as_ref() };
        match question {
            Question::State { history_after } => encode(&self.describe_node(*history_after).await),
            Question::Entry { group, key } => encode(&self.describe_entry(group, key)),
            Question::DeadLetter { id, is_retry } => encode(&letters.settle(*id, *is_retry).await?),
            Question::DeadLetters { after, len_max } => encode(&letters.page(*after, *len_max).await?),
        }
    }

    async fn describe_node(&self, history_after: u64) -> NodeReport {
        let (node, is_masked) = (self.node(), self.masks_keys());
        let unready = self.api.check_ready().err().map(|problem| problem.detail().to_owned());
        let mut dead_letters = Vec::new();
        if let Some(journal) = self.journal.as_ref().filter(|journal| journal.stats().held.dead_letters > 0) {
            // The groups still report how many dead letters there are.
            match timeout(JOURNAL_TIME_MAX, journal.dead_letters(0, LISTED_MAX)).await {
                Ok(Ok(letters)) => dead_letters.extend(letters.iter().map(|letter| describe_letter(letter, is_masked))),
                Ok(Err(error)) => tracing::debug!(%error, "a console report omits the dead letters"),
                Err(_) => tracing::debug!("a console report omits the dead letters, because the journal is slow"),
            }
        }
        let open = node.groups();
        let mut groups: Vec<GroupReport> = open.iter().map(describe_group).collect();
        add_hot_keys(&open, &mut groups, is_masked);
        let mut samples = self.samples.lock();
        samples.sample_if_due(node);
        let history_until = samples.page_end(history_after, HISTORY_ROWS_MAX);
        for (group, report) in open.iter().zip(&mut groups) {
            (report.rates, report.error_rate, report.latency) = samples.recent(group);
            report.history = samples.history(group.name(), history_after, history_until);
        }
        drop(samples);
        let locks = self.held_locks();
        NodeReport {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_s: self.started.elapsed().as_secs(),
            view: node.view().digest(),
            unready,
            findings: self.checks.lock().findings().take(PROBLEMS_MAX).cloned().collect(),
            is_masked,
            groups,
            history_until,
            lock_count: locks.len() as u64,
            locks: locks.iter().take(LISTED_MAX).map(|lock| describe_lock(lock, is_masked)).collect(),
            dead_letters,
        }
    }

    /// Returns the locks that this node reports, those with the most waiters first. No other node reports them.
    fn held_locks(&self) -> Vec<HeldLock> {
        let mut locks = self.node().kept_locks();
        // The owner of a cluster lock reports it. Only the holder's node knows a lock of an external service.
        if let Some(external) = self.daemon.get().and_then(|daemon| daemon.external_locks.as_ref()) {
            locks.extend(external.held());
        }
        locks.sort_by(|one, other| other.waiters.cmp(&one.waiters).then_with(|| one.name.cmp(&other.name)));
        locks
    }

    /// Describes this node's entry for a key. The value is left out, because `admin` does not imply `read`.
    fn describe_entry(&self, group: &str, key: &[u8]) -> Value {
        let node = self.node();
        let Some(hit) = node.group(group).ok().and_then(|group| group.inspect(key)) else { return Value::Null };
        let (meta, now) = (hit.meta(), node.clock().now());
        json!({
            "tier": match meta.tier {
                Tier::Main => "main",
                Tier::Hot => "hot",
                Tier::StandIn => "stand_in",
            },
            "version": meta.version.to_string(),
            "age_ms": node.clock().wall_ms().saturating_sub(meta.load_start.wall_ms()),
            "ttl_ms": (meta.fresh_until != Moment::NEVER).then(|| millis(meta.fresh_until.since(now))),
            "is_stale": meta.fresh_until <= now,
            "len": hit.bytes().map(<[u8]>::len),
        })
    }
}

fn describe_group(group: &Group) -> GroupReport {
    let (store, now_ms) = (group.store_stats(), group.node().clock().wall_ms());
    let curve = group.miss_ratio_curve();
    GroupReport {
        name: group.name().to_string(),
        items: store.items(),
        // The group's own store shrinks to leave room for the copies.
        bytes: store.bytes() + copy_stats(group).map_or(0, |copies| copies.held_bytes),
        capacity: group.config().capacity_bytes,
        curve: curve.points.iter().map(|point| (point.capacity_bytes, (point.hit_ratio * 1e4).round() / 1e4)).collect(),
        curve_gets: curve.gets,
        behind: group.record_stats().map(|stats| BehindReport {
            pending: stats.pending,
            pending_bytes: stats.pending_bytes,
            oldest_ms: stats.oldest_ms.map_or(0, |oldest| now_ms.saturating_sub(oldest)),
            flushed: stats.flushed,
            dead_letters: stats.dead_letters,
        }),
        ..GroupReport::default()
    }
}

/// Adds every group's hottest key, then every group's second, and so on while there is room.
fn add_hot_keys(groups: &[Group], reports: &mut [GroupReport], is_masked: bool) {
    let hot_keys: Vec<_> = groups.iter().map(|group| group.hot_keys(HOT_KEYS_MAX)).collect();
    let mut room = HOT_KEYS_LEN_MAX;
    for rank in 0..HOT_KEYS_MAX {
        for (hot, report) in hot_keys.iter().zip(&mut *reports).filter_map(|(keys, to)| Some((keys.get(rank)?, to))) {
            let key = show(hot.key.as_bytes(), is_masked);
            // JSON may double the key's length, and adds the rate.
            let Some(rest) = room.checked_sub(2 * key.len() + 32) else { continue };
            room = rest;
            report.hot_keys.push((key, hot.gets_per_second));
        }
    }
}

fn describe_lock(lock: &HeldLock, is_masked: bool) -> Value {
    let HeldLock { name, holder, fence, ttl_left, waiters } = lock;
    // The name of a load lock contains its key.
    let name = show(name.as_bytes(), is_masked && name.as_bytes().starts_with(b"\0"));
    json!({ "name": name, "holder": **holder, "fence": fence, "ttl_ms": millis(*ttl_left), "waiters": waiters })
}

fn describe_letter(letter: &DeadLetter, is_masked: bool) -> Value {
    let DeadLetter { id, record, reason, buried_ms } = letter;
    let len = match &record.change {
        Change::Put(value) => Some(value.len()),
        Change::Delete => None,
    };
    json!({
        "id": id,
        "group": &*record.id.place.group,
        "key": show(record.id.place.key.as_bytes(), is_masked),
        "len": len,
        // An origin's message may quote the key.
        "reason": (!is_masked).then(|| Excerpt(reason).to_string()),
        "buried_ms": buried_ms,
    })
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
