//! Finds the cluster: contacts the seeds, and saves peer addresses to use as seeds after a restart.

use std::{path::PathBuf, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use larder_core::{Error, ErrorKind};
use tokio::{
    net::lookup_host,
    task::spawn_blocking,
    time::{sleep, timeout},
};

use super::{GossipConfig, GossipState, saved_peers::SavedPeers};

/// How often to contact seeds, without and with live peers. Contacting them even with live peers heals a partition
/// whose sides have forgotten each other.
const SEED_INTERVAL_ALONE: Duration = Duration::from_millis(500);
const SEED_INTERVAL: Duration = Duration::from_secs(2);

/// The timeout for resolving a seed's host name.
const SEED_LOOKUP_TIME_MAX: Duration = Duration::from_secs(2);

/// The maximum number of seeds contacted concurrently.
pub(super) const SEED_FANOUT_MAX: usize = 16;

/// Loads the saved peer addresses and uses them as seeds, unless other seeds are configured. Configured seeds take
/// priority because they determine which cluster to join.
pub(super) async fn load_saved_peers(config: &mut GossipConfig, directory: PathBuf) -> Result<SavedPeers, Error> {
    let saved_peers = spawn_blocking(move || SavedPeers::read(&directory)).await;
    let saved_peers = saved_peers
        .map_err(|error| Error::new(ErrorKind::Invalid, format!("the saved peer addresses can't be read: {error}")))?;
    if config.seeds.iter().all(|seed| seed.parse() == Ok(config.advertise)) {
        config.seeds.extend(saved_peers.seeds());
    }
    Ok(saved_peers)
}

/// Saves the peers' gossip addresses whenever they change.
pub(super) async fn save_peers_on_change(shared: Arc<GossipState>, mut saved_peers: SavedPeers) {
    let mut members = shared.members.subscribe();
    // `shared` owns the sender, so the channel stays open.
    while members.changed().await.is_ok() {
        let (addresses, left) = shared.roster.lock().0.peer_addresses();
        if !saved_peers.update(addresses, &left) {
            continue;
        }
        let written = spawn_blocking(move || {
            saved_peers.write();
            saved_peers
        });
        // Fails only when the runtime shuts down.
        let Ok(returned) = written.await else { return };
        saved_peers = returned;
    }
}

/// Contacts the seeds periodically: all of them (up to a limit) while there are no live peers, otherwise one at a time.
pub(super) async fn contact_seeds(shared: Arc<GossipState>, mut seeds: Vec<String>) {
    seeds.retain(|seed| seed.parse() != Ok(shared.id.gossip_address));
    if seeds.is_empty() {
        return;
    }
    loop {
        let is_alone = shared.roster.lock().0.live_count() == 0;
        shared.rng.lock().shuffle(&mut seeds);
        let count = if is_alone { seeds.len().min(SEED_FANOUT_MAX) } else { 1 };
        let contacts = stream::iter(&seeds[..count]).for_each_concurrent(None, |seed| shared.contact_seed(seed));
        contacts.await;
        sleep(if is_alone { SEED_INTERVAL_ALONE } else { SEED_INTERVAL }).await;
    }
}

impl GossipState {
    async fn contact_seed(&self, seed: &str) {
        let found = match timeout(SEED_LOOKUP_TIME_MAX, lookup_host(seed)).await {
            Ok(Ok(found)) => found,
            Ok(Err(error)) => return tracing::debug!(seed, %error, "can't resolve a seed"),
            Err(_) => return tracing::debug!(seed, "timed out resolving a seed"),
        };
        for address in found.filter(|address| *address != self.id.gossip_address).take(SEED_FANOUT_MAX) {
            let _best_effort = self.handle.gossip(address);
        }
    }
}
