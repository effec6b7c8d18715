//! [`RedisChanges`]: a feed of external key changes, based on Redis client tracking.
//!
//! Unlike keyspace notifications, broadcast tracking reports `FLUSHALL` and needs no server setting. A server with
//! notifications turned off would look like one whose keys never change.
//!
//! `primaries.rs` finds the servers, `tracker.rs` maintains a connection to each, and `inbox.rs` queues their changes.

mod inbox;
mod primaries;
mod tracker;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::{
    FutureExt, StreamExt,
    future::{BoxFuture, try_join_all},
    stream,
};
use larder_core::{
    LoadError,
    changes::{ChangeFeed, Changed, Changes},
    internal::FeedServer,
};
use larder_net::keys::install_provider_if_missing;
use tokio::{task::JoinSet, time::sleep};

use self::{
    inbox::Inbox,
    primaries::{Discovery, Primaries},
    tracker::KeyTracker,
};
use super::{RedisConfig, servers::RedisServers};
use crate::{
    ConfigError,
    renewal::feed::{FeedSource, FeedSubscription, listen_to},
};

/// How often to poll Sentinel or the cluster for primaries. Changes on a new primary can be noticed this much later.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of servers per feed. Redis Cluster is designed for up to this many.
const SERVERS_MAX: usize = 1_000;

/// A change feed for a [`RedisOrigin`](super::RedisOrigin). Works with a single server, Sentinel or Redis Cluster.
///
/// Requires Redis 6 or later and the `+client|tracking` permission. Redis also reports Larder's own writes, and keys
/// with the same prefix in other databases. A flush or a change of primaries is reported as [`Changed::Everything`].
///
/// # Examples
///
/// ```no_run
/// use std::sync::Arc;
///
/// use larder_core::Group;
/// use larder_origin::{RedisChanges, RedisConfig};
///
/// # async fn example(users: Group) -> Result<(), larder_origin::ConfigError> {
/// let changes = RedisChanges::new(&RedisConfig::new("redis://127.0.0.1").prefix("users:"))?;
/// tokio::spawn(users.follow_feed(Arc::new(changes)));
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct RedisChanges {
    discovery: Arc<Discovery>,
    is_tls: bool,
    prefix: Arc<str>,
}

impl RedisChanges {
    /// Creates a feed for the servers and key prefix in `config`, without connecting.
    ///
    /// # Errors
    ///
    /// Fails if `url`, `sentinel`, `ca_file`, `cert_file` or `key_file` is invalid.
    pub fn new(config: &RedisConfig) -> Result<Self, ConfigError> {
        let servers = RedisServers::from_config(config)?;
        let is_tls = servers.is_tls();
        Ok(Self { discovery: Arc::new(Discovery::new(servers)), is_tls, prefix: config.prefix.as_str().into() })
    }
}

/// Omits the URL, which may contain secrets.
impl std::fmt::Debug for RedisChanges {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RedisChanges").field("prefix", &self.prefix).finish_non_exhaustive()
    }
}

impl ChangeFeed for RedisChanges {
    fn listen(&self) -> BoxFuture<'_, Result<Changes, LoadError>> {
        Box::pin(async { Ok(self.listen_at_server().await?.0) })
    }

    fn listen_at_server(&self) -> BoxFuture<'_, Result<(Changes, FeedServer), LoadError>> {
        listen_to(Arc::new(self.clone())).boxed()
    }
}

impl FeedSource for RedisChanges {
    fn subscribe(&self) -> BoxFuture<'_, Result<FeedSubscription, LoadError>> {
        Box::pin(async move {
            if self.is_tls {
                install_provider_if_missing();
            }
            let inbox = Arc::new(Inbox::default());
            let mut subscription = Subscription { feed: self.clone(), inbox: inbox.clone(), trackers: BTreeMap::new() };
            let primaries = self.discovery.find().await?;
            let address = self.discovery.look_up_single_server().await?;
            subscription.track(&primaries).await?;
            let place = match address.zip(subscription.trackers.values().next()) {
                Some((address, tracker)) => Some(tracker.place(address).await?),
                None => None,
            };
            let mut task = JoinSet::new();
            task.spawn(async move {
                let Err(error) = subscription.follow(primaries).await;
                subscription.inbox.fail(error.to_string());
            });
            // The task and its connections end with the first error, or when the stream is dropped.
            let changes = stream::unfold(Some((inbox, task)), |open| async move {
                let (inbox, task) = open?;
                let next = inbox.next().await;
                let open = next.is_ok().then_some((inbox, task));
                Some((next, open))
            });
            Ok(FeedSubscription { changes: changes.boxed(), place })
        })
    }
}

/// The connections behind one stream of changes.
struct Subscription {
    feed: RedisChanges,
    inbox: Arc<Inbox>,
    /// One tracker per server, keyed by address.
    trackers: BTreeMap<String, KeyTracker>,
}

impl Subscription {
    /// Follows failovers and new primaries until a server can't be tracked.
    async fn follow(&mut self, mut known: Primaries) -> Result<!, LoadError> {
        let mut index = 0;
        loop {
            sleep(DISCOVERY_INTERVAL).await;
            // Rotate among the cluster's nodes, because a partitioned node never learns that it was replaced.
            index = (index + 1) % self.trackers.len().max(1);
            let tracker = self.trackers.values().nth(index).ok_or("the Redis origin has no primary")?;
            let found = self.feed.discovery.refresh(tracker).await?;
            if let Some(found) = found.filter(|found| !found.keys().eq(known.keys())) {
                self.track(&found).await?;
                // A new primary may have taken writes before it was tracked, or lack the last writes of the old one.
                self.inbox.push(Changed::Everything);
                known = found;
            }
        }
    }

    /// Connects to the primaries that are not tracked yet.
    ///
    /// In a cluster a former primary redirects loads. Behind Sentinels it answers them, so it stays tracked:
    ///
    /// 1. The Sentinels promote a replica. Larder's nodes are still connected to the former primary.
    /// 2. A key changes at the new primary and is invalidated. Its owner loads the old value again from the former primary.
    /// 3. The Sentinels demote the former primary and close its connections, the tracker's too.
    /// 4. The stream fails, and the next listener invalidates the whole group, the old value included.
    async fn track(&mut self, primaries: &Primaries) -> Result<(), LoadError> {
        if matches!(*self.feed.discovery, Discovery::Cluster { .. }) {
            self.trackers.retain(|address, _| primaries.contains_key(address));
        }
        let new: Vec<_> = primaries.iter().filter(|(address, _)| !self.trackers.contains_key(*address)).collect();
        if self.trackers.len() + new.len() > SERVERS_MAX {
            return Err(format!("the Redis origin has more than {SERVERS_MAX} primaries: turn listen off").into());
        }
        let starts: Vec<_> =
            new.iter().map(|(_, server)| KeyTracker::start(server, &self.feed.prefix, &self.inbox)).collect();
        let started = try_join_all(starts).await?;
        self.trackers.extend(new.into_iter().map(|(address, _)| address.clone()).zip(started));
        Ok(())
    }
}
