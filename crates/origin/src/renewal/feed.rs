//! [`RenewedFeed`]: moves a change feed to where the origin's name leads now, without missing a change.
//!
//! It subscribes again every minute. Usually that reaches the same place, and the new subscription is dropped.
//! Otherwise both run side by side for a while.
//!
//! If the new subscription has reached another server, the whole group is invalidated twice:
//!
//! 1. At once, because some nodes may already have loaded from that server while nobody listened there.
//! 2. When the old subscription ends, because other nodes have gone on loading from the old server until then.

use std::{pin::Pin, sync::Arc, time::Duration};

use futures_util::{FutureExt, StreamExt, future::BoxFuture, stream};
use larder_core::{
    LoadError,
    changes::{ChangeFeed, Changed, Changes, SILENCE_MAX},
    internal::{FeedServer, MOVE_TIME_MAX},
};
use larder_net::CONNECTION_AGE_MAX;
use tokio::time::{Sleep, sleep};

/// How long the old subscription to the same server stays. It has delivered all earlier changes by then, or failed.
const SAME_SERVER_OVERLAP: Duration = SILENCE_MAX.saturating_mul(2);

/// A server that reports its changes.
pub trait FeedSource: Send + Sync + 'static {
    /// Subscribes over new connections, with the guarantees of [`ChangeFeed::listen`].
    fn subscribe(&self) -> BoxFuture<'_, Result<FeedSubscription, LoadError>>;

    /// Returns why a working subscription seems to miss changes.
    fn blind_spot(&self) -> Option<String> {
        None
    }
}

/// The changes that one subscription reports.
pub struct FeedSubscription {
    pub(crate) changes: Changes,
    /// `None` if the subscription follows its servers by itself.
    pub(crate) place: Option<FeedPlace>,
}

/// Where a subscription has arrived.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct FeedPlace {
    pub(crate) address: String,
    /// Servers that share one of these have the same data, whatever their addresses. Empty if the user may not ask.
    pub(crate) server_ids: Vec<String>,
}

impl FeedPlace {
    fn server_id(&self) -> Option<&str> {
        self.server_ids.first().map(String::as_str)
    }

    fn is_other_server_than(&self, other: &Self) -> bool {
        if self.server_ids.is_empty() || other.server_ids.is_empty() {
            return self.address != other.address;
        }
        !self.server_ids.iter().any(|id| other.server_ids.contains(id))
    }
}

/// The change feed of a [`FeedSource`].
pub struct RenewedFeed(pub Arc<dyn FeedSource>);

impl ChangeFeed for RenewedFeed {
    fn listen(&self) -> BoxFuture<'_, Result<Changes, LoadError>> {
        Box::pin(async { Ok(self.listen_at_server().await?.0) })
    }

    fn listen_at_server(&self) -> BoxFuture<'_, Result<(Changes, FeedServer), LoadError>> {
        listen_to(self.0.clone()).boxed()
    }

    fn blind_spot(&self) -> Option<String> {
        self.0.blind_spot()
    }
}

pub(crate) async fn listen_to(source: Arc<dyn FeedSource>) -> Result<(Changes, FeedServer), LoadError> {
    let FeedSubscription { changes, place } = source.subscribe().await?;
    let server = FeedServer::default();
    let Some(place) = place else { return Ok((changes, server)) };
    server.set(place.server_id());
    let phase = RenewalPhase::Steady(find_successor(source.clone(), place.clone()).boxed());
    let feed = MovingFeed { source, changes, place, phase, server: server.clone() };
    Ok((stream::unfold(feed, |mut feed| async move { Some((feed.next().await?, feed)) }).boxed(), server))
}

struct MovingFeed {
    source: Arc<dyn FeedSource>,
    /// The latest subscription.
    changes: Changes,
    place: FeedPlace,
    phase: RenewalPhase,
    /// It changes only when an overlap ends, so that a listener that starts before then learns of the move.
    server: FeedServer,
}

enum RenewalPhase {
    /// Waits for a subscription at another place.
    Steady(BoxFuture<'static, (Changes, FeedPlace)>),
    Overlap {
        previous: Changes,
        end: Pin<Box<Sleep>>,
        is_new_server: bool,
    },
}

impl MovingFeed {
    async fn next(&mut self) -> Option<Result<Changed, LoadError>> {
        loop {
            let is_new_server = match &mut self.phase {
                RenewalPhase::Steady(successor) => tokio::select! {
                    change = self.changes.next() => return change,
                    (changes, place) = successor => self.start_overlap(changes, place),
                },
                RenewalPhase::Overlap { previous, end, is_new_server } => tokio::select! {
                    change = self.changes.next() => return change,
                    change = previous.next() => return change,
                    () = end => {
                        let is_new_server = *is_new_server;
                        self.end_overlap();
                        is_new_server
                    }
                },
            };
            if is_new_server {
                return Some(Ok(Changed::Everything));
            }
        }
    }

    /// Returns whether the successor has reached another server.
    fn start_overlap(&mut self, successor: Changes, place: FeedPlace) -> bool {
        let is_new_server = place.is_other_server_than(&self.place);
        if is_new_server {
            tracing::info!(address = place.address, "an origin has moved to another server, so its group is reloaded");
        }
        let end = Box::pin(sleep(if is_new_server { MOVE_TIME_MAX } else { SAME_SERVER_OVERLAP }));
        let previous = std::mem::replace(&mut self.changes, successor);
        self.phase = RenewalPhase::Overlap { previous, end, is_new_server };
        self.place = place;
        is_new_server
    }

    fn end_overlap(&mut self) {
        self.server.set(self.place.server_id());
        self.phase = RenewalPhase::Steady(find_successor(self.source.clone(), self.place.clone()).boxed());
    }
}

async fn find_successor(source: Arc<dyn FeedSource>, current: FeedPlace) -> (Changes, FeedPlace) {
    loop {
        sleep(CONNECTION_AGE_MAX).await;
        match source.subscribe().await {
            // An unknown server may be another one behind the same load balancer, to which the loads have moved.
            Ok(FeedSubscription { changes, place: Some(place) }) if place != current || place.server_ids.is_empty() => {
                return (changes, place);
            }
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "a change feed can't renew its connection, so it keeps the old one"),
        }
    }
}

#[cfg(test)]
mod tests {
    use larder_core::Key;
    use parking_lot::Mutex;
    use tokio::{sync::mpsc, time::timeout};

    use super::*;

    /// Leads to an address and a server, or to nothing.
    #[derive(Default)]
    struct FakeSource {
        target: Mutex<Option<FeedPlace>>,
        subscribers: Mutex<Vec<(FeedPlace, mpsc::UnboundedSender<Changed>)>>,
    }

    impl FakeSource {
        fn point_to(&self, address: &str, server: &str) {
            *self.target.lock() = Some(FeedPlace { address: address.into(), server_ids: vec![server.into()] });
        }

        fn open_addresses(&self) -> Vec<String> {
            let mut subscribers = self.subscribers.lock();
            subscribers.retain(|(_, sender)| !sender.is_closed());
            subscribers.iter().map(|(place, _)| place.address.clone()).collect()
        }

        fn change_at(&self, address: &str) -> Changed {
            let change = Changed::Key(Key::copy_from(address.as_bytes()).unwrap());
            let subscribers = self.subscribers.lock();
            let (_, sender) = subscribers.iter().find(|(place, _)| place.address == address).unwrap();
            sender.send(change.clone()).unwrap();
            change
        }
    }

    impl FeedSource for FakeSource {
        fn subscribe(&self) -> BoxFuture<'_, Result<FeedSubscription, LoadError>> {
            Box::pin(async {
                let place = self.target.lock().clone().ok_or("no address")?;
                let (sender, mut receiver) = mpsc::unbounded_channel();
                self.subscribers.lock().push((place.clone(), sender));
                let changes = stream::poll_fn(move |cx| receiver.poll_recv(cx)).map(Ok).boxed();
                Ok(FeedSubscription { changes, place: Some(place) })
            })
        }
    }

    async fn listening_at(address: &str, server: &str) -> (Arc<FakeSource>, Changes) {
        let source = Arc::new(FakeSource::default());
        source.point_to(address, server);
        (source.clone(), listen_to(source).await.unwrap().0)
    }

    /// Returns what the feed reports within `time` and a moment.
    async fn reported_in(time: Duration, changes: &mut Changes) -> Vec<Changed> {
        let mut reported = Vec::new();
        let collect = async {
            loop {
                reported.push(changes.next().await.unwrap().unwrap());
            }
        };
        let _: Result<(), _> = timeout(time + Duration::from_millis(10), collect).await;
        reported
    }

    #[tokio::test(start_paused = true)]
    async fn subscription_stays_while_the_name_leads_to_the_same_place_or_nowhere() {
        let (source, mut changes) = listening_at("a", "one").await;
        assert_eq!(reported_in(3 * CONNECTION_AGE_MAX, &mut changes).await, []);
        source.target.lock().take();
        assert_eq!(reported_in(3 * CONNECTION_AGE_MAX, &mut changes).await, []);
        assert_eq!(source.open_addresses(), ["a"]);
        let change = source.change_at("a");
        assert_eq!(reported_in(Duration::ZERO, &mut changes).await, [change]);
    }

    #[tokio::test(start_paused = true)]
    async fn new_address_of_the_same_server_costs_neither_a_change_nor_the_group() {
        let (source, mut changes) = listening_at("a", "one").await;
        source.point_to("b", "one");
        assert_eq!(reported_in(CONNECTION_AGE_MAX, &mut changes).await, []);
        let late = source.change_at("a");
        assert_eq!(reported_in(SAME_SERVER_OVERLAP, &mut changes).await, [late]);
        assert_eq!(source.open_addresses(), ["b"]);
    }

    #[tokio::test(start_paused = true)]
    async fn subscription_to_an_unknown_server_is_always_replaced() {
        let source = Arc::new(FakeSource::default());
        *source.target.lock() = Some(FeedPlace { address: "a".into(), server_ids: Vec::new() });
        let mut changes = listen_to(source.clone()).await.unwrap().0;
        let first = source.subscribers.lock()[0].1.clone();
        assert_eq!(reported_in(CONNECTION_AGE_MAX + SAME_SERVER_OVERLAP, &mut changes).await, []);
        assert!(first.is_closed());
        assert_eq!(source.open_addresses(), ["a"]);
    }

    #[tokio::test(start_paused = true)]
    async fn both_servers_are_heard_during_a_move_and_the_group_is_invalidated_before_and_after() {
        let (source, mut changes) = listening_at("a", "one").await;
        source.point_to("b", "two");
        assert_eq!(reported_in(CONNECTION_AGE_MAX, &mut changes).await, [Changed::Everything]);
        for address in ["a", "b"] {
            let change = source.change_at(address);
            assert_eq!(reported_in(CONNECTION_AGE_MAX, &mut changes).await, [change]);
        }
        assert_eq!(reported_in(CONNECTION_AGE_MAX, &mut changes).await, [Changed::Everything]);
        assert_eq!(reported_in(10 * CONNECTION_AGE_MAX, &mut changes).await, []);
        assert_eq!(source.open_addresses(), ["b"]);
    }
}
