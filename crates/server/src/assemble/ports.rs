//! [`ClientPorts`] lets the node's shutdown close the daemon's client ports at the right moment of its drain.

use std::sync::OnceLock;

use futures_util::future::BoxFuture;
use larder::internal::{DrainBudget, ServerPorts};
use larder_redis::{RedisServer, internal::redirect_last_clients};
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

#[derive(Default)]
pub(super) struct ClientPorts {
    /// Set if the daemon has a Redis port.
    pub(super) redis: OnceLock<RedisServer>,
    pub(super) close: CloseSignal,
    /// Notified once the ports have ended their requests.
    pub(super) idle: Notify,
    /// Set by the node at the end of its shutdown.
    pub(super) budget: OnceLock<DrainBudget>,
}

impl ServerPorts for ClientPorts {
    fn close(&self, until: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(server) = self.redis.get() {
                redirect_last_clients(server, until).await;
            }
            self.close.send(until);
        })
    }

    /// Each port enforces the deadline itself.
    fn wait_until_idle(&self, _until: Instant) -> BoxFuture<'_, ()> {
        Box::pin(self.idle.notified())
    }

    fn finish_within(&self, budget: DrainBudget) {
        self.budget.get_or_init(|| budget);
    }
}

/// Tells listeners to close, and gives them the deadline for their pending requests.
#[derive(Default)]
pub(super) struct CloseSignal(watch::Sender<Option<Instant>>);

impl CloseSignal {
    pub(super) fn send(&self, deadline: Instant) {
        self.0.send_replace(Some(deadline));
    }

    pub(super) async fn wait(&self) -> Instant {
        let deadline = self.0.subscribe().wait_for(Option::is_some).await.ok().and_then(|deadline| *deadline);
        // There always is one, because `self` owns the sender.
        deadline.unwrap_or_else(Instant::now)
    }
}
