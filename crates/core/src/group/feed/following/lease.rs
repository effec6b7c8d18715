//! [`QueryLease`]: extends the time for which a followed group may serve from its cache (T8).
//!
//! After a *gap*, the group may have missed changes. It takes no lease until it has dropped its entries, and has fetched
//! the decoder's marks, which apply to the entries that other members may still send it.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{FOLLOW_LEASE, STALL_TIME};
use crate::{
    Moment,
    group::{cache::LocalCache, marks::GroupMarks, origin_calls::OriginCalls, parts::GroupParts},
    support::{Rule, is_enabled},
};

pub(super) struct QueryLease {
    cache: Arc<LocalCache>,
    marks: Arc<GroupMarks>,
    origin: Arc<OriginCalls>,
    own_name: Arc<str>,
    state: Mutex<LeaseState>,
    /// Notified when a decoder has confirmed while there is a gap.
    can_catch_up: Notify,
}

#[derive(Default)]
struct LeaseState {
    last: Option<Confirmation>,
    was_ever_held: bool,
    /// The end of the latest lease, even if that was revoked, or if this node has only offered it to others.
    latest_end: Moment,
    gaps_opened: u64,
    gaps_closed: u64,
}

/// A decoder's word that this node has the invalidations of all commits before `as_of`.
#[derive(Clone)]
pub(super) struct Confirmation {
    pub(super) decoder: Arc<str>,
    pub(super) server: u64,
    pub(super) as_of: Moment,
}

impl QueryLease {
    pub(super) fn new(parts: &GroupParts) -> Self {
        Self {
            cache: parts.cache.clone(),
            marks: parts.marks.clone(),
            origin: parts.origin.clone(),
            own_name: parts.cluster.name().clone(),
            state: Mutex::default(),
            can_catch_up: Notify::new(),
        }
    }

    pub(super) fn accept(&self, confirmation: Confirmation) {
        let mut state = self.state.lock();
        let end = confirmation.as_of + FOLLOW_LEASE;
        state.latest_end = state.latest_end.max(end);
        let last = state.last.as_ref();
        let is_new_server = last.is_none_or(|last| last.server != confirmation.server);
        if is_new_server {
            // During a switchover, two decoders may each have their own server for a while.
            let is_loyal_to = |last: &Confirmation| {
                last.decoder != confirmation.decoder && self.cache.now().since(last.as_of) < STALL_TIME
            };
            if last.is_some_and(is_loyal_to) {
                return;
            }
            self.origin.query_feed().inspect(|feed| feed.cache_only_from(confirmation.server));
            // This node may have cached rows of the former server since the new decoder has invalidated the group.
            if last.is_some() {
                self.open_gap_in(&mut state);
            }
        }
        state.last = Some(confirmation);
        if state.gaps_closed < state.gaps_opened {
            return self.can_catch_up.notify_one();
        }
        // So far, the marks have not been raised past this node's own loads.
        if !std::mem::replace(&mut state.was_ever_held, true) {
            self.cache.loads().detach_all(|_| true);
        }
        self.cache.follow_lease().extend_to(end);
    }

    pub(super) fn open_gap(&self) {
        if is_enabled(Rule::T9Gap) {
            self.open_gap_in(&mut self.state.lock());
        }
    }

    fn open_gap_in(&self, state: &mut LeaseState) {
        state.gaps_opened += 1;
        self.revoke();
    }

    pub(super) fn revoke(&self) {
        self.cache.follow_lease().revoke();
    }

    pub(super) fn was_ever_held(&self) -> bool {
        self.state.lock().was_ever_held
    }

    pub(super) fn may_serve(&self) -> bool {
        self.cache.now() < self.state.lock().latest_end
    }

    /// Returns the age beyond which the group is known to have applied all commits.
    pub(super) fn lag(&self) -> Option<Duration> {
        let end = self.cache.follow_lease().end();
        (end != Moment::default()).then(|| self.cache.now().since(end.before(FOLLOW_LEASE)))
    }

    /// Waits for a gap, and makes one attempt to close it. The next confirmation starts another if that fails.
    pub(super) async fn catch_up(&self) -> bool {
        self.can_catch_up.notified().await;
        let (last, gaps, has_entries) = {
            let state = self.state.lock();
            (
                state.last.clone().filter(|_| state.gaps_closed < state.gaps_opened),
                state.gaps_opened,
                state.was_ever_held,
            )
        };
        let Some(Confirmation { decoder, .. }) = last else { return false };
        let has_marks = decoder == self.own_name || self.marks.catch_up_with(&decoder).await;
        let reason = "it may have missed changes, or the origin has another server";
        let is_closed = has_marks && (!has_entries || self.cache.drop_all_entries(reason).await);
        if is_closed {
            self.state.lock().gaps_closed = gaps;
        }
        is_closed
    }
}
