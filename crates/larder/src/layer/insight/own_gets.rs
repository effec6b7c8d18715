//! [`OwnGets`] counts the proxy's lookups. The rest of its group's gets are those of the key API's clients.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use larder_core::{Answer, Error, Outcome, group::Fill, store::Tier};

use crate::{
    layer::{CacheLayer, entry::EntryKey},
    metrics::ClientCounts,
};

/// The proxy's part of each of the group's counters.
#[derive(Default, Debug)]
pub(in crate::layer) struct OwnGets {
    /// The lookups under way, which the group may have counted already.
    open: AtomicU64,
    main_hits: SharedCount,
    hot_hits: SharedCount,
    stale_hits: SharedCount,
    misses: SharedCount,
    cluster_hits: SharedCount,
    failures: SharedCount,
}

#[derive(Default, Debug)]
struct SharedCount {
    own: AtomicU64,
    /// The highest result for the other clients, so that their count never falls.
    others: AtomicU64,
}

impl SharedCount {
    fn add(&self) {
        self.own.fetch_add(1, SeqCst);
    }
}

impl OwnGets {
    /// Counts a lookup that this node runs for another node's proxy.
    pub(in crate::layer) fn add_served(&self, is_hit: bool) {
        if is_hit {
            self.main_hits.add();
            self.cluster_hits.add();
        } else {
            self.misses.add();
        }
    }
}

/// A lookup that is under way until this is dropped.
struct OpenGet<'a>(&'a OwnGets);

impl OpenGet<'_> {
    /// Counts the result as the group does. A ticket is `None`.
    #[inline]
    fn finish(self, result: Result<Option<&Answer>, &Error>) {
        match result.ok().flatten().map(|answer| answer.outcome) {
            Some(Outcome::Hit(Tier::Hot | Tier::StandIn)) => self.0.hot_hits.add(),
            Some(Outcome::Hit(Tier::Main)) => self.0.main_hits.add(),
            Some(Outcome::Stale { .. }) => self.0.stale_hits.add(),
            Some(Outcome::Miss { .. }) | None => self.0.misses.add(),
        }
        match result {
            Ok(Some(answer)) if answer.is_cluster_hit() => self.0.cluster_hits.add(),
            Ok(_) => {}
            Err(_) => self.0.failures.add(),
        }
    }
}

impl Drop for OpenGet<'_> {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, SeqCst);
    }
}

/// The layer gets its entries only through these methods.
impl CacheLayer {
    #[inline]
    pub(in crate::layer) fn get_now(&self, key: EntryKey) -> Option<Answer> {
        let open = self.open_get();
        let answer = self.group.get_now(key.as_ref());
        if let Some(open) = open
            && answer.is_some()
        {
            open.finish(Ok(answer.as_ref()));
        }
        answer
    }

    pub(in crate::layer) async fn get(&self, key: EntryKey) -> Result<Answer, Error> {
        let open = self.open_get();
        let result = self.group.get(key.as_ref(), self.timeout).await;
        if let Some(open) = open {
            open.finish(result.as_ref().map(Some));
        }
        result
    }

    pub(in crate::layer) async fn get_or_ticket(&self, key: EntryKey) -> Result<Fill, Error> {
        let open = self.open_get();
        let result = self.group.get_or_ticket(key, self.fill_time, self.timeout).await;
        if let Some(open) = open {
            open.finish(result.as_ref().map(|fill| match fill {
                Fill::Found(answer) => Some(answer),
                Fill::Ticket(_) => None,
            }));
        }
        result
    }

    #[inline]
    fn open_get(&self) -> Option<OpenGet<'_>> {
        let own = self.shared.own_gets.as_deref()?;
        own.open.fetch_add(1, SeqCst);
        Some(OpenGet(own))
    }
}

/// Returns the counts of the proxy's group without the proxy's lookups. Successful writes are left out, because their
/// owner can't tell a client's from those of another node's proxy.
#[must_use]
pub fn key_api_counts(cache: &CacheLayer) -> ClientCounts {
    // In this order, each lookup in `all` is either still open or already among the proxy's own.
    let all = ClientCounts::of(&cache.group, None);
    let Some(own) = &cache.shared.own_gets else { return all };
    let open = own.open.load(SeqCst);
    let others = |all: u64, count: &SharedCount| {
        let at_least = all.saturating_sub(open + count.own.load(SeqCst));
        count.others.fetch_max(at_least, SeqCst).max(at_least)
    };
    ClientCounts {
        main_hits: others(all.main_hits, &own.main_hits),
        hot_hits: others(all.hot_hits, &own.hot_hits),
        stale_hits: others(all.stale_hits, &own.stale_hits),
        misses: others(all.misses, &own.misses),
        cluster_hits: others(all.cluster_hits, &own.cluster_hits),
        failed_gets: others(all.failed_gets, &own.failures),
        failed_writes: all.failed_writes,
        ..ClientCounts::default()
    }
}
