//! The etcd RPCs shared by membership and locks, as methods of [`EtcdClient`].

use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::time::timeout;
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
            let request = stream::iter([LeaseKeepAliveRequest { id: lease }]).chain(stream::pending());
            let responses = LeaseClient::new(connection).lease_keep_alive(request).await?;
            let response = responses.into_inner().message().await?;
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
            let request = stream::iter([create.clone()]).chain(stream::pending());
            async move { WatchClient::new(connection).watch(request).await }
        };
        let mut responses = self.call(rpc).await?.into_inner();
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
