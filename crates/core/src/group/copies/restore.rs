//! Brings back the values of slots that this node has taken over without a release (K2, K3).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::{StreamExt, future::join_all, stream};
use tokio::{
    task::yield_now,
    time::{Instant, sleep},
};

use super::{
    GroupCopies, call_backup, keeps_no_copies, mismatch_error,
    page::{fetch_large, page_timeout, store_entry},
};
use crate::{
    Excerpt, Version,
    message::{BackupOp, BackupReply, CopyLabel, FoundCopies, KnownCopy, PeerError, PushedEntry},
    placement::SlotSet,
    support::{Rule, is_enabled},
    types::CONCURRENT_CALLS_MAX,
};

/// How long a member has to say which copies it knows.
const FIND_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the search goes on while a member is silent, or has yet to notice the same departures as this node.
const FIND_PERIOD: Duration = Duration::from_secs(3);

/// The delay before members are asked again, and before a page is.
const RETRY_BACKOFF: Duration = Duration::from_millis(50);

/// How often a page is requested before the rest of its copy is given up.
const FETCH_TRIES_MAX: u32 = 3;

/// The members' replies. `None` stands for a member that keeps no copies of the group.
type FindReplies = BTreeMap<Arc<str>, Option<FoundCopies>>;

/// A copy that is known to be current.
struct UsableCopy {
    holder: Arc<str>,
    label: CopyLabel,
    slots: SlotSet,
}

impl GroupCopies {
    /// Stores the values of `slots`, which this node has acquired in `term` and does not serve yet.
    pub(crate) async fn restore(&self, term: Version, slots: &SlotSet) {
        let (copied, usable) = self.find_copies(term, slots).await;
        let fetches = usable.iter().map(|copy| async move { (copy, self.fetch(copy, term).await) });
        let (mut restored, mut values) = (SlotSet::default(), 0);
        for (copy, fetched) in join_all(fetches).await {
            match fetched {
                Ok(count) => (restored, values) = (restored.union(&copy.slots), values + count),
                Err(error) => tracing::warn!(holder = %Excerpt(&copy.holder), %error, "failed to fetch a copy"),
            }
        }
        let (group, lost) = (self.cache.name(), copied.difference(&restored).len());
        self.restored_slots.add(restored.len() as u64);
        self.restored_values.add(values);
        self.lost_slots.add(lost as u64);
        if !restored.is_empty() {
            tracing::info!(%group, slots = restored.len(), values, "restored values from their copies");
        }
        if lost > 0 {
            tracing::error!(
                %group,
                slots = lost,
                "values are lost, because their owner has failed together with another node or during a change of members"
            );
        }
    }

    /// Returns the slots that have had a copy, and the copies that may be used.
    async fn find_copies(&self, term: Version, slots: &SlotSet) -> (SlotSet, Vec<UsableCopy>) {
        let until = Instant::now() + FIND_PERIOD;
        loop {
            let view = self.cluster.view();
            let others: Vec<_> = view.peers().map(|peer| peer.member().name.clone()).collect();
            let ask = |name: Arc<str>| async move {
                let op = BackupOp::Find { term, slots: slots.clone() };
                match call_backup(&self.cluster, &self.cache, &name, op, FIND_TIMEOUT).await {
                    Ok(BackupReply::Found(found)) => Some((name, Some(found))),
                    Err(error) if keeps_no_copies(&error) => Some((name, None)),
                    Ok(_) | Err(_) => None,
                }
            };
            let own = (self.cluster.name().clone(), Some(self.holder.find(term, slots)));
            let replies =
                stream::iter(others).map(ask).buffer_unordered(CONCURRENT_CALLS_MAX).collect::<Vec<_>>().await;
            let replies: FindReplies = replies.into_iter().flatten().chain([own]).collect();
            // A member without weight holds no copies.
            let is_complete =
                view.members().iter().all(|member| member.weight == 0 || replies.contains_key(&member.name));
            let (copied, offers) = latest_copies(&replies, slots);
            let is_usable =
                |(copy, owner): &(UsableCopy, Arc<str>)| is_complete && is_vouched_for(copy, owner, &replies);
            // A cluster that starts has no copies, and must not wait for the members that are not up yet.
            let is_settled = copied.is_empty() && replies.len() > 1 || is_complete && offers.iter().all(is_usable);
            if is_settled || until <= Instant::now() || view.peers().all(|peer| peer.refuses_connections()) {
                return (copied, offers.into_iter().filter(is_usable).map(|(copy, _)| copy).collect());
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    /// Stores the values of a copy, and returns how many there were.
    async fn fetch(&self, copy: &UsableCopy, term: Version) -> Result<u64, PeerError> {
        let (mut next, mut count, mut tries) = (Some(0), 0, 1);
        self.cache.store().pool_spare_capacity();
        while let Some(position) = next {
            match self.fetch_page(copy, term, position).await {
                Ok((stored, end)) => (next, count, tries) = (end, count + stored, 1),
                Err(error) if tries == FETCH_TRIES_MAX => return Err(error),
                Err(_) => {
                    tries += 1;
                    sleep(RETRY_BACKOFF).await;
                }
            }
            yield_now().await;
        }
        Ok(count)
    }

    async fn fetch_page(
        &self,
        copy: &UsableCopy,
        term: Version,
        position: u32,
    ) -> Result<(u64, Option<u32>), PeerError> {
        let UsableCopy { holder, label, slots } = copy;
        let store = |entry: &PushedEntry| {
            // The caller drops what was stored for a slot that has been claimed meanwhile.
            let slot = self.cache.slot_of(&entry.key);
            u64::from(slots.contains(slot) && store_entry(&self.cache, self.cache.store(), entry, self.cache.now()))
        };
        if self.ownership.slots().held_since(slots, term).is_empty() {
            return Err(PeerError::not_sent("another node has served the slots"));
        }
        if holder == self.cluster.name() {
            let (page, next) = self.holder.page(*label, slots, position).map_err(PeerError::Remote)?;
            let large = page.large.iter().filter_map(|key| self.holder.peek(label.id, key));
            let large = large.filter_map(|hit| self.cache.describe(&hit, None, self.cache.now()));
            let entries: Vec<_> = page.entries.into_iter().chain(large).collect();
            self.holder.hand_in(&entries);
            return Ok((entries.iter().map(store).sum(), next));
        }
        let op = BackupOp::Fetch { label: *label, slots: slots.clone(), position };
        let BackupReply::Page(page, next) =
            call_backup(&self.cluster, &self.cache, holder, op, page_timeout(0)).await?
        else {
            return Err(mismatch_error());
        };
        let peer = self.cluster.link_to(holder).ok_or_else(|| PeerError::not_sent("the holder has left"))?;
        let mut count = page.entries.iter().map(store).sum();
        let mut large = fetch_large(&self.cache, peer, *label, page.large);
        while let Some(fetched) = large.next().await {
            count += fetched?.1.as_ref().map_or(0, store);
        }
        Ok((count, next))
    }
}

/// Returns those of `slots` whose last copy was that of a run that has ended. For each, it also returns the latest copy with the name of its owner,
/// if its holder offers it. An earlier copy won't do (K2):
///
/// 1. The owner can't reach the holder, and begins a copy on another member.
/// 2. It acknowledges a write, and crashes.
/// 3. The first holder takes the slot over, and still has the older value.
fn latest_copies(replies: &FindReplies, slots: &SlotSet) -> (SlotSet, Vec<(UsableCopy, Arc<str>)>) {
    let found = replies.iter().filter_map(|(name, found)| Some((name, found.as_ref()?)));
    let mut known: Vec<_> = found.flat_map(|(name, found)| found.copies.iter().map(move |copy| (name, copy))).collect();
    known.sort_by_key(|(_, copy)| (copy.label, copy.offered_for.is_some()));
    if is_enabled(Rule::K2) {
        known.reverse();
    }
    let (mut decided, mut copied, mut offers) = (SlotSet::default(), SlotSet::default(), Vec::new());
    for (holder, KnownCopy { label, slots: known, offered_for }) in known {
        let slots = known.intersection(slots).difference(&decided);
        decided = decided.union(&slots);
        // A running owner has kept the slots or passed them on, and its later writes have gone the same way.
        if replies.values().flatten().any(|found| found.incarnation == label.id.incarnation()) {
            continue;
        }
        copied = copied.union(&slots);
        if let Some(owner) = offered_for.clone().filter(|_| !slots.is_empty()) {
            offers.push((UsableCopy { holder: holder.clone(), label: *label, slots }, owner));
        }
    }
    (copied, offers)
}

/// Returns whether every run but the copy's `owner` that could know a later copy has replied (K3).
fn is_vouched_for(copy: &UsableCopy, owner: &Arc<str>, replies: &FindReplies) -> bool {
    let incarnation_of = |name: &Arc<str>| replies.get(name).map(|found| found.as_ref().map(|found| found.incarnation));
    let has_replied = |(name, incarnation): &(Arc<str>, u32)| {
        name == owner
            || incarnation_of(name).is_some_and(|replied| replied.is_none_or(|it| [0, it].contains(incarnation)))
    };
    let witnesses = replies.get(&copy.holder).into_iter().flatten().flat_map(|found| &found.witnesses);
    witnesses.into_iter().all(has_replied) || !is_enabled(Rule::K3)
}
