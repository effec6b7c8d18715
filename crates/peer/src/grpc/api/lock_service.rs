//! The `larder.v1.Lock` service (`proto/larder/v1/lock.proto`).

use std::{future::Future, time::Duration};

use larder_core::{
    Error, ErrorKind, Locks,
    lock::{DEFAULT_TTL, DEFAULT_WAIT, LockName, LockRequest, LockToken},
};
use tokio::{sync::watch, time::timeout};
use tonic::{Request, Response, Status};

use super::{
    AcquireRequest, AcquireResponse, ReleaseRequest, ReleaseResponse, RenewRequest, RenewResponse,
    cache_service::split_request, lock_server::Lock,
};
use crate::grpc::{status, wire::convert::millis};

pub(super) struct GrpcLockService {
    pub(super) locks: Locks,
    /// Becomes `true` when the node starts to shut down.
    pub(super) shutting_down: watch::Receiver<bool>,
}

#[tonic::async_trait]
impl Lock for GrpcLockService {
    #[inline]
    async fn acquire(&self, request: Request<AcquireRequest>) -> Result<Response<AcquireResponse>, Status> {
        let (call, caller, AcquireRequest { name, ttl_ms, wait_ms }) = split_request(request)?;
        caller.require_lock(name.as_ref()).map_err(status::from_error)?;
        let (ttl, wait) =
            (ttl_ms.map_or(DEFAULT_TTL, Duration::from_millis), wait_ms.map_or(DEFAULT_WAIT, Duration::from_millis));
        let request =
            LockName::new(name).and_then(|name| LockRequest::new(name, ttl, wait)).map_err(status::from_error)?;
        let mut shutting_down = self.shutting_down.clone();
        let acquired = tokio::select! {
            acquired = with_timeout(call.time_left_with_wait(wait), self.locks.take_for_another(request)) => acquired,
            // The sender belongs to the listener, which outlives its connections.
            _ = shutting_down.wait_for(|shutting_down| *shutting_down) => {
                Err(Error::new(ErrorKind::Draining, "the node is leaving: request the lock from another node"))
            }
        };
        let Some(delivery) = acquired.map_err(status::from_error)? else { return Err(status::lock_held()) };
        let grant = delivery.grant();
        let (token, fence, ttl_ms) = (grant.token.as_str().to_owned(), grant.fence, millis(grant.hold.ttl));
        call.set_delivery(delivery);
        Ok(Response::new(AcquireResponse { token, fence, ttl_ms }))
    }

    #[inline]
    async fn renew(&self, request: Request<RenewRequest>) -> Result<Response<RenewResponse>, Status> {
        let (call, caller, RenewRequest { name, token }) = split_request(request)?;
        caller.require_lock(name.as_ref()).map_err(status::from_error)?;
        let (name, token) = (LockName::new(name).map_err(status::from_error)?, parse_token(token)?);
        let renewed = with_timeout(call.time_left(), self.locks.service().renew(&name, &token))
            .await
            .map_err(status::from_error)?;
        let hold = renewed.ok_or_else(status::lock_lost)?;
        Ok(Response::new(RenewResponse { ttl_ms: millis(hold.ttl) }))
    }

    #[inline]
    async fn release(&self, request: Request<ReleaseRequest>) -> Result<Response<ReleaseResponse>, Status> {
        let (call, caller, ReleaseRequest { name, token }) = split_request(request)?;
        caller.require_lock(name.as_ref()).map_err(status::from_error)?;
        let (name, token) = (LockName::new(name).map_err(status::from_error)?, parse_token(token)?);
        match with_timeout(call.time_left(), self.locks.service().release(&name, &token))
            .await
            .map_err(status::from_error)?
        {
            true => Ok(Response::new(ReleaseResponse {})),
            false => Err(status::lock_lost()),
        }
    }
}

async fn with_timeout<T>(time_left: Duration, future: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let message = "there was no answer by the deadline: allow more time, or try again later";
    timeout(time_left, future).await.unwrap_or_else(|_| Err(Error::new(ErrorKind::TimedOut, message)))
}

/// Parses a lock token. A malformed token is reported as `lock-lost`, like any other token that does not hold the lock.
fn parse_token(token: String) -> Result<LockToken, Status> {
    if token.is_empty() {
        let message = "the token is empty: pass the token that Acquire returned";
        return Err(status::from_error(Error::new(ErrorKind::Invalid, message)));
    }
    LockToken::new(token).map_err(|_| status::lock_lost())
}
