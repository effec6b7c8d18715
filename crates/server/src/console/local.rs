//! This node's replies to the console's questions.

use std::time::Duration;

use bytes::Bytes;
use larder::{internal::is_page_key, origin::journal::DeadLetter, untyped::Change};
use larder_core::{
    Error, Excerpt, Group, Moment,
    lock::HeldLock,
    store::{Hit, Tier},
};
use larder_redis::RedisStats;
use serde_json::{Value, json};
use tokio::{task::spawn_blocking, time::timeout};

use super::{
    Console,
    problems::PROBLEMS_MAX,
    report::{
        BehindReport, FeedReport, GroupReport, HOT_KEYS_MAX, LISTED_MAX, NodeReport, Question, RedisReport, encode,
    },
    text::{mask, show},
};
use crate::{
    http::DeadLetterApi,
    proxy::{
        advice::ListedNames,
        ranking::highest,
        traffic::{PagesReport, SlowRequest, keep_slowest},
    },
};

// The next three limits keep a report under `REPORT_LEN_MAX`, even with the largest number of groups.

/// The bytes that the hot keys of all groups may take in a report, and those of the largest entries.
const HOT_KEYS_LEN_MAX: usize = 256 << 10;
const LARGEST_LEN_MAX: usize = 64 << 10;

/// The most rows of history in a report. The next reports bring the rest.
const HISTORY_ROWS_MAX: usize = 15_000;

/// How long a report waits for the journal's dead letters. It is well within the time that a round waits for a member.
const JOURNAL_TIME_MAX: Duration = Duration::from_millis(300);

impl Console {
    pub(super) async fn reply_to(&self, question: &Question) -> Result<Bytes, Error> {
        let letters = DeadLetterApi { node: self.node(), journal: self.journal.as_ref() };
        match question {
            Question::State { history_after } => encode(&self.describe_node(*history_after).await),
            Question::Entry { group, key, .. } => encode(&self.describe_entries(group, key)),
            Question::Pages { group, url } => encode(&self.find_own_pages(group, url.clone()).await?),
            Question::DeadLetter { id, is_retry } => encode(&letters.settle(*id, *is_retry).await?),
            Question::DeadLetters { after, len_max } => encode(&letters.page(*after, *len_max).await?),
            Question::EmptyGroups(notice) => {
                self.empty_groups.lock().hear(notice);
                encode(&())
            }
            Question::HasQuery { id } => {
                let groups = self.daemon.get().and_then(|daemon| daemon.groups.upgrade());
                encode(&groups.is_some_and(|groups| groups.has_query(id)))
            }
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
        let largest = within_room(&self.largest_entries(open.clone()).await, LARGEST_LEN_MAX);
        let hot_keys =
            within_room(&Vec::from_iter(open.iter().map(|group| self.own_hot_keys(group))), HOT_KEYS_LEN_MAX);
        let mut samples = self.samples.lock();
        let ports = self.port_stats();
        samples.sample_if_due(node, &ports);
        let history_until = samples.page_end(history_after, HISTORY_ROWS_MAX);
        let with_redis = self.daemon.get().filter(|daemon| daemon.has_redis_port);
        let groups = open.iter().zip(hot_keys).zip(largest).map(|((group, hot_keys), largest)| GroupReport {
            hot_keys,
            largest,
            history: samples.history(group.name(), history_after, history_until),
            serves_redis: with_redis.is_some_and(|daemon| daemon.redis.serves(group.name())),
            pages: self.describe_pages(group),
            ..describe_group(group, samples.recent(group, &ports))
        });
        let groups = groups.collect();
        let redis = ports.redis.as_ref().map(|stats| self.describe_redis(stats, samples.recent_redis(stats)));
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
            redis,
        }
    }

    fn own_hot_keys(&self, group: &Group) -> Vec<(String, f64)> {
        let shown = |key: &[u8], rate| (show(key, self.masks_keys()), rate);
        let mut keys = group.hot_keys(HOT_KEYS_MAX);
        let mut pages = Vec::new();
        if let Some(proxy) = self.proxy_of(group.name()) {
            keys.retain(|hot| !is_page_key(hot.key.as_bytes()));
            pages = proxy.traffic.hot_pages(HOT_KEYS_MAX);
        }
        let keys = keys.iter().map(|hot| shown(hot.key.as_bytes(), hot.gets_per_second));
        highest(keys.chain(pages.iter().map(|(page, rate)| shown(page.as_bytes(), *rate))), HOT_KEYS_MAX)
    }

    async fn largest_entries(&self, groups: Vec<Group>) -> Vec<Vec<(String, u64)>> {
        let pages = self.proxy().map(|proxy| proxy.group.clone());
        let is_masked = self.masks_keys();
        let nothing = vec![Vec::new(); groups.len()];
        let mut scans = self.largest.clone().lock_owned().await;
        spawn_blocking(move || scans.advance(&groups, pages.as_deref(), is_masked)).await.unwrap_or(nothing)
    }

    fn describe_pages(&self, group: &Group) -> Option<PagesReport> {
        let proxy = self.proxy_of(group.name())?;
        let mut report = proxy.traffic.report(ListedNames::of(&proxy.settings.current().config));
        if self.masks_keys() {
            let examples = report.misses.iter_mut().flat_map(|misses| &mut misses.examples).map(|(page, _)| page);
            let slow = report.slow.iter_mut().filter_map(|request| request.key.as_mut());
            examples.chain(slow).for_each(|page| *page = mask(page));
        }
        Some(report)
    }

    fn describe_redis(&self, stats: &RedisStats, recent: RedisReport) -> RedisReport {
        let mut slow = Vec::from_iter(stats.slow_commands.iter().map(|command| SlowRequest {
            at_ms: command.wall_ms,
            duration_us: command.duration.as_micros() as u64,
            verb: command.name.clone(),
            key: command.key.as_ref().map(|key| show(key, self.masks_keys())),
            detail: match command.other_commands {
                0 => format!("from {}", command.client_address),
                others => format!("from {}, with {others} more", command.client_address),
            },
            ..SlowRequest::default()
        }));
        keep_slowest(&mut slow, self.node().clock().wall_ms());
        RedisReport { connections: stats.connections, wrong_passwords: stats.wrong_passwords, slow, ..recent }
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

    /// Replies to [`Question::Entry`]. A node can have both a hot copy and the second copy of one key.
    fn describe_entries(&self, group: &str, key: &[u8]) -> Value {
        let Ok(group) = self.node().group(group) else { return Value::Null };
        let own = group.cache().inspect(key).map(|hit| {
            let tier = match hit.meta().tier {
                Tier::Main => "main",
                Tier::Hot => "hot",
                Tier::StandIn => "stand_in",
            };
            let mut entry = self.describe_entry(&hit, tier);
            if group.feed().following().is_some_and(|following| !following.is_followed) {
                entry["is_stale"] = true.into();
                entry["is_served"] = (!group.config().stale_if_error.is_zero()).into();
            }
            entry
        });
        let backup =
            group.copies().and_then(|copies| copies.peek_held(key)).map(|hit| self.describe_entry(&hit, "backup"));
        own.into_iter().chain(backup).collect()
    }

    /// The value is left out, because `admin` does not imply `read`.
    fn describe_entry(&self, hit: &Hit, tier: &str) -> Value {
        let node = self.node();
        let (meta, now) = (hit.meta(), node.clock().now());
        json!({
            "tier": tier,
            "version": meta.version.to_string(),
            "age_ms": node.identity().cluster_clock().wall_ms().saturating_sub(meta.load_start.wall_ms()),
            "ttl_ms": (meta.fresh_until != Moment::NEVER).then(|| millis(meta.fresh_until.since(now))),
            "is_stale": meta.fresh_until <= now,
            "len": hit.value_len(),
        })
    }
}

fn describe_group(group: &Group, recent: GroupReport) -> GroupReport {
    let (store, now_ms) = (group.store_stats(), group.node().clock().wall_ms());
    let curve = group.miss_ratio_curve();
    let copies = group.copies().map(|copies| copies.stats());
    GroupReport {
        name: group.name().to_string(),
        items: store.items(),
        // The group's own store shrinks to leave room for the copies.
        bytes: store.bytes() + copies.as_ref().map_or(0, |copies| copies.held_bytes),
        capacity: group.config().capacity_bytes,
        saved_bytes: store.saved_bytes,
        holders: group.cache().is_unsharded().then_some(if copies.is_some() { 2 } else { 1 }),
        curve: curve.points.iter().map(|point| (point.capacity_bytes, (point.hit_ratio * 1e4).round() / 1e4)).collect(),
        curve_gets: curve.gets,
        behind: group.record_stats().map(|stats| BehindReport {
            pending: stats.pending,
            pending_bytes: stats.pending_bytes,
            oldest_ms: stats.oldest_ms.map_or(0, |oldest| now_ms.saturating_sub(oldest)),
            flushed: stats.flushed,
            dead_letters: stats.dead_letters,
        }),
        feed: group.feed().following().zip(group.feed().counters()).map(|(following, counters)| FeedReport {
            is_followed: following.is_followed,
            listeners: following.is_listener.into(),
            lag_ms: following.lag.and_then(|lag| lag.as_millis().try_into().ok()),
            changes: counters.changes.sum(),
            invalidations: [&counters.keys, &counters.parts, &counters.groups].map(|counter| counter.sum()),
            table: counters.emptyings().map(|(_, table)| Excerpt(table).to_string()),
            rates: recent.feed.as_ref().map(|feed| feed.rates).unwrap_or_default(),
        }),
        ..recent
    }
}

/// Keeps every group's first key, then every group's second, and so on while they fit into `room` bytes.
fn within_room<T: Copy>(lists: &[Vec<(String, T)>], mut room: usize) -> Vec<Vec<(String, T)>> {
    let mut kept = vec![Vec::new(); lists.len()];
    for rank in 0..HOT_KEYS_MAX {
        for (list, kept) in lists.iter().zip(&mut kept) {
            let Some((key, figure)) = list.get(rank) else { continue };
            // JSON may double the key's length, and adds the figure.
            let Some(rest) = room.checked_sub(2 * key.len() + 32) else { continue };
            room = rest;
            kept.push((key.clone(), *figure));
        }
    }
    kept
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
