//! The task that keeps the roster up to date, and the extra exchanges by which it checks a suspected peer.

use std::{net::SocketAddr, sync::Arc};

use chitchat::NodeState;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::{
    EXCHANGE_FANOUT, EXCHANGE_TIME_MAX, GOSSIP_INTERVAL, GossipState,
    metadata::{self, GossipId},
    roster::{Observation, PROBE_INTERVAL},
};

/// Refreshes the member list on every gossip round, whenever a node's metadata changes, and after each exchange with
/// the suspected peers.
pub(super) async fn watch_roster(shared: Arc<GossipState>) {
    let mut rounds = interval(GOSSIP_INTERVAL);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let ended = shared.handle.termination_watcher();
    tokio::pin!(ended);
    let mut had_suspects = false;
    loop {
        let suspects = shared.roster.lock().0.suspect_addresses();
        let has_suspects = !suspects.is_empty();
        if has_suspects && !had_suspects {
            // Fetch a dead peer's last heartbeats now. Each one that arrives later delays the verdict.
            shared.contact(shared.random_live_peers());
        }
        had_suspects = has_suspects;
        shared.contact(suspects);
        tokio::select! {
            _ = rounds.tick() => {}
            () = sleep(PROBE_INTERVAL), if has_suspects => {}
            () = shared.changed.notified() => {}
            ended = &mut ended => {
                tracing::error!(?ended, "gossip has stopped and peers will remove this node: restart it");
                return;
            }
        }
        shared.refresh_members().await;
        shared.resolve_name_conflict().await;
    }
}

impl GossipState {
    /// Exchanges state with a few random live peers.
    pub(super) async fn exchange_with_peers(&self) {
        let live = self.random_live_peers();
        let mut exchanges = self.counters.exchanges.subscribe();
        let target = *exchanges.borrow_and_update() + live.len() as u64;
        self.contact(live);
        let completed = exchanges.wait_for(|exchanges| *exchanges >= target);
        // A peer that has just crashed will not respond.
        let _in_time = timeout(EXCHANGE_TIME_MAX, completed).await;
    }

    /// Leaves out the suspected peers, for which an exchange would wait in vain.
    fn random_live_peers(&self) -> Vec<SocketAddr> {
        let (mut live, suspects) = {
            let roster = &self.roster.lock().0;
            (roster.live_addresses(), roster.suspect_addresses())
        };
        live.retain(|address| !suspects.contains(address));
        self.rng.lock().shuffle(&mut live);
        live.truncate(EXCHANGE_FANOUT);
        live
    }

    fn contact(&self, peers: Vec<SocketAddr>) {
        for address in peers {
            // Fails only if gossip has stopped, which cannot be fixed here.
            let _best_effort = self.handle.gossip(address);
        }
    }
}

pub(super) fn observe(state: &NodeState) -> Observation {
    let id = state.chitchat_id();
    let announcement = metadata::decode(&id.node_id, state.get(metadata::KEY));
    let gossip_id =
        GossipId { name: id.node_id.clone(), started_ms: id.generation_id, gossip_address: id.gossip_advertise_addr };
    Observation { id: gossip_id, heartbeat: state.heartbeat().into(), announcement }
}
