//! Tells the peers which groups without an origin have no values on this node.
//!
//! A crashed node can't be asked what it had. Without these notices, its peers would report a loss in every such group,
//! including the Redis databases that nobody uses. A notice is sent only when it changes, and to new members.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::pending,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use larder_core::{Member, Node, membership::MEMBERS_MAX};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};

use super::{Console, is_unsupported, report::Question};

/// How soon the peers hear of a group's first value.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How long a group must stay empty to count as empty again, so that short-lived values cause no stream of notices.
const EMPTY_TIME_MIN: Duration = Duration::from_secs(2);

/// How long a peer has to confirm a notice, which is then sent again.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(1);

/// The most groups in a notice, which must fit into one question. Further groups count as having values.
const LISTED_GROUPS_MAX: usize = 200;

/// A name and an incarnation.
type PeerRun = (Arc<str>, u32);

#[derive(Clone, Serialize, Deserialize, Default, Debug)]
pub(super) struct EmptyGroupsNotice {
    member: String,
    incarnation: u32,
    /// Rises with each change, so that a late notice undoes nothing.
    number: u64,
    groups: BTreeSet<String>,
}

/// The latest notice of each run of a peer, the newest last.
#[derive(Default)]
pub(super) struct PeersEmptyGroups(Vec<EmptyGroupsNotice>);

impl PeersEmptyGroups {
    pub(super) fn hear(&mut self, notice: &EmptyGroupsNotice) {
        let is_same_run = |known: &EmptyGroupsNotice| known.is_from(&notice.member, notice.incarnation);
        if self.0.iter().any(|known| is_same_run(known) && known.number > notice.number) {
            return;
        }
        self.0.retain(|known| !is_same_run(known));
        if self.0.len() == MEMBERS_MAX {
            self.0.remove(0);
        }
        self.0.push(notice.clone());
    }

    pub(super) fn was_empty(&self, member: &Member, group: &str) -> bool {
        self.0.iter().any(|notice| notice.is_from(&member.name, member.incarnation) && notice.groups.contains(group))
    }
}

impl EmptyGroupsNotice {
    fn is_from(&self, member: &str, incarnation: u32) -> bool {
        self.member == member && self.incarnation == incarnation
    }
}

#[derive(Default)]
struct OwnEmptyGroups {
    /// When the groups that lately had values were last seen with some.
    used_at: BTreeMap<Arc<str>, Instant>,
    notice: EmptyGroupsNotice,
    /// The runs that have the notice, or are being sent it.
    told: BTreeSet<PeerRun>,
}

impl OwnEmptyGroups {
    fn check(&mut self, node: &Node) {
        self.used_at.retain(|_, at| at.elapsed() < EMPTY_TIME_MIN);
        let mut groups = BTreeSet::new();
        for group in node.groups().iter().filter(|group| !group.has_origin() && group.copies().is_none()) {
            if group.store_stats().main.items > 0 {
                self.used_at.insert(group.name().clone(), Instant::now());
            } else if !self.used_at.contains_key(group.name()) && groups.len() < LISTED_GROUPS_MAX {
                groups.insert(group.name().to_string());
            }
        }
        if groups != self.notice.groups {
            let member = node.name().to_string();
            let incarnation = node.identity().incarnation();
            self.notice = EmptyGroupsNotice { member, incarnation, number: self.notice.number + 1, groups };
            self.told.clear();
        }
    }

    /// Returns the peers that lack the notice, and counts them as told.
    fn take_untold(&mut self, node: &Node) -> Vec<PeerRun> {
        if self.notice.number == 0 {
            return Vec::new();
        }
        let view = node.view();
        // A static list has no incarnations, and its members report no crashes.
        let peers = view.members().iter().filter(|member| member.name != *node.name() && member.incarnation != 0);
        let peers: BTreeSet<_> = peers.map(|member| (member.name.clone(), member.incarnation)).collect();
        let untold = peers.difference(&self.told).cloned().collect();
        self.told = peers;
        untold
    }
}

/// Keeps the peers informed until the console is dropped.
pub(super) async fn tell_peers(console: Weak<Console>) -> ! {
    let mut own = OwnEmptyGroups::default();
    let mut calls = FuturesUnordered::new();
    let mut ticks = interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            Some(result) = calls.next() => {
                if let Err(peer) = result {
                    own.told.remove(&peer);
                }
            }
            _ = ticks.tick() => {
                let Some(console) = console.upgrade() else { pending().await };
                own.check(console.node());
                for peer in own.take_untold(console.node()) {
                    calls.push(tell(console.clone(), peer, own.notice.clone()));
                }
            }
        }
    }
}

/// Fails with the peer once it should be told again.
async fn tell(console: Arc<Console>, peer: PeerRun, notice: EmptyGroupsNotice) -> Result<(), PeerRun> {
    let deadline = Instant::now() + NOTICE_TIMEOUT;
    let Err(error) = console.ask::<()>(&peer.0, &Question::EmptyGroups(notice), deadline).await else { return Ok(()) };
    if is_unsupported(&error) {
        return Ok(());
    }
    sleep_until(deadline).await;
    Err(peer)
}
