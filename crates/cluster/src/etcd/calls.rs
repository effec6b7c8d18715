//! The etcd RPCs shared by membership and locks, as methods of [`EtcdClient`].

use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use tokio::{sync::oneshot, time::timeout};
use tonic::{Code, Status};

use super::{
    client::EtcdClient,
    proto::{
        Event, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
        LeaseRevokeRequest, RangeRequest, RangeResponse, TxnRequest, TxnResponse, WatchCreateRequest, WatchRequest,
        kv_client::KvClient, lease_client::LeaseClient, watch_client::WatchClient, watch_request::RequestUnion,
    },
};

/// How long a watch runs before it is recreated, in case etcd has silently dropped it.
const WATCH_TIME_MAX: Duration = Duration::from_secs(60);

impl EtcdClient {
    /// Creates a lease, rounding `ttl` up to whole seconds.
    pub(crate) async fn grant(&self, ttl: Duration) -> Result<LeaseGrantResponse, Status> {
        let ttl = i64::try_from(ttl.as_millis().div_ceil(1_000)).unwrap_or(i64::MAX);
        let request = LeaseGrantRequest { ttl, id: 0 };
        let rpc = |connection| async move { LeaseClient::new(connection).lease_grant(request).await };
        Ok(self.call(rpc).await?.into_inner())
    }

    /// Renews a lease. Returns `None` if it no longer exists.
    pub(crate) async fn keep_alive(&self, lease: i64) -> Result<Option<LeaseKeepAliveResponse>, Status> {
        let rpc = |connection| async move {
            let (requests, open) = open_stream(LeaseKeepAliveRequest { id: lease });
            let mut responses = LeaseClient::new(connection).lease_keep_alive(requests).await?.into_inner();
            let response = responses.message().await?;
            // etcd counts a cancelled call as failed, so end the requests and wait until it has ended the responses.
            drop(open);
            if let Err(status) = responses.trailers().await {
                // The lease is renewed all the same. etcd's gRPC proxy ends every such call with an error.
                tracing::trace!(%status, "a stream of renewals has ended with an error");
            }
            response.ok_or_else(|| Status::unavailable("etcd closed the stream of renewals"))
        };
        match self.call(rpc).await {
            Ok(response) => Ok(Some(response).filter(|response| response.ttl > 0)),
            Err(status) if status.code() == Code::NotFound => Ok(None),
            Err(status) => Err(status),
        }
    }

    /// Revokes a lease and deletes its keys. Succeeds if the lease has already expired.
    pub(crate) async fn revoke(&self, lease: i64) -> Result<(), Status> {
        let rpc = |connection| async move {
            LeaseClient::new(connection).lease_revoke(LeaseRevokeRequest { id: lease }).await
        };
        match self.call(rpc).await {
            Err(status) if status.code() != Code::NotFound => Err(status),
            _ => Ok(()),
        }
    }

    /// Reads a key range, limiting the response to `len_max` bytes.
    pub(crate) async fn range(&self, request: RangeRequest, len_max: usize) -> Result<RangeResponse, Status> {
        let rpc = |connection| {
            let request = request.clone();
            async move { KvClient::new(connection).max_decoding_message_size(len_max).range(request).await }
        };
        Ok(self.call(rpc).await?.into_inner())
    }

    /// Executes a transaction.
    pub(crate) async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        let rpc = |connection| {
            let request = request.clone();
            async move { KvClient::new(connection).txn(request).await }
        };
        Ok(self.call(rpc).await?.into_inner())
    }

    /// Waits for an event that matches the predicate. May return spuriously, so the caller must re-read the keys.
    pub(crate) async fn watch(
        &self,
        create: WatchCreateRequest,
        is_relevant: impl Fn(&Event) -> bool,
    ) -> Result<(), Status> {
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let rpc = |connection| {
            let (requests, open) = open_stream(create.clone());
            async move { Ok((WatchClient::new(connection).watch(requests).await?.into_inner(), open)) }
        };
        // etcd never ends a watch by itself. Dropping both directions cancels it, which does not count as a failure.
        let (mut responses, _open) = self.call(rpc).await?;
        let event = async {
            while let Some(response) = responses.message().await? {
                // The compacted history may have contained a matching event.
                if response.events.iter().any(&is_relevant) || response.compact_revision > 0 {
                    return Ok(());
                }
                if response.canceled {
                    return Err(Status::unavailable(format!("etcd ended a watch: {}", response.cancel_reason)));
                }
            }
            Err(Status::unavailable("etcd closed a watch"))
        };
        timeout(WATCH_TIME_MAX, event).await.unwrap_or(Ok(()))
    }
}

/// Returns a stream of one request, which stays open until the sender is dropped.
///
/// The stream must not end at once, because etcd's gRPC proxy then abandons the call. But it must end, because the
/// connection keeps a call, on both sides, for as long as it may have more requests.
fn open_stream<T: Send + 'static>(request: T) -> (impl Stream<Item = T> + Send, oneshot::Sender<()>) {
    let (open, closed) = oneshot::channel();
    (stream::iter([request]).chain(stream::pending()).take_until(closed), open)
}
