//! A test proxy that holds up the pages with which values move.

use futures_util::future::BoxFuture;
use larder_core::{
    PeerService, Version,
    claim::{ControlCall, ControlMessage, ControlReply},
    internal::{MoveOp, MoveReply, PageRequest},
    peer::{PeerResponse, PeerWrite, ReceivedGet},
};
use tokio::{sync::watch, time::sleep};

use super::*;

/// Wraps a node's service. The node fills each page that it is asked for, and the reply is then in transit until the
/// test releases it. Reads of single keys pass.
pub(crate) struct HeldPages {
    service: Arc<dyn PeerService>,
    is_released: watch::Sender<bool>,
}

impl HeldPages {
    pub(crate) fn of(cluster: &Cluster, index: usize) -> Arc<Self> {
        let node = &cluster.nodes[index];
        let this = Arc::new(Self { service: node.service(Protocol::Grpc), is_released: watch::Sender::new(false) });
        cluster.network.add(node.name().clone(), this.clone());
        this
    }

    /// Lets all pages through, and returns once the held ones have been stored.
    pub(crate) async fn release(&self) {
        self.is_released.send_replace(true);
        sleep(Duration::from_millis(1)).await;
    }
}

impl PeerService for HeldPages {
    fn serve_get(&self, request: ReceivedGet) -> BoxFuture<'_, Result<PeerResponse, Error>> {
        self.service.serve_get(request)
    }

    fn write(&self, request: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>> {
        self.service.write(request)
    }

    fn control(&self, request: ControlMessage) -> BoxFuture<'_, Result<ControlReply, Error>> {
        let is_fetch = matches!(request.call, ControlCall::Move { op: MoveOp::Fetch(_, PageRequest::Next { .. }), .. });
        Box::pin(async move {
            let reply = self.service.control(request).await?;
            if is_fetch && matches!(&reply, ControlReply::Move(MoveReply::Page(page, _)) if !page.entries.is_empty()) {
                self.is_released.subscribe().wait_for(|is_released| *is_released).await.unwrap();
            }
            Ok(reply)
        })
    }
}
