//! Tests of the `larder.v1.Lock` service, using a fake lock backend.

use std::time::Duration;

use larder_core::{
    lock::{LOCK_NAME_LEN_MAX, LOCK_TOKEN_LEN_MAX},
    testing::fake_locks::LockServiceFault,
};
use larder_peer::grpc::api::{AcquireRequest, ReleaseRequest, RenewRequest, lock_client::LockClient};
use larder_testkit::http::channel::Channel;
use tokio::time::timeout;
use tonic::{Code, Request};
use tonic_types::StatusExt;

use crate::cache::node::{TestServer, unwrap_error};

const TEST_TIMEOUT: Duration = Duration::from_secs(10);

async fn client(server: &TestServer) -> LockClient<Channel> {
    let uri = format!("http://{}", server.address).parse().unwrap();
    LockClient::with_origin(Channel::connect(server.address).await.0, uri)
}

fn acquire(name: &[u8], ttl_ms: u64, wait_ms: u64) -> AcquireRequest {
    AcquireRequest { name: name.to_vec().into(), ttl_ms: Some(ttl_ms), wait_ms: Some(wait_ms) }
}

fn release(name: &[u8], token: &str) -> ReleaseRequest {
    ReleaseRequest { name: name.to_vec().into(), token: token.into() }
}

fn renew(name: &[u8], token: &str) -> RenewRequest {
    RenewRequest { name: name.to_vec().into(), token: token.into() }
}

#[tokio::test]
async fn lock_can_be_acquired_renewed_and_released() {
    let server = TestServer::start().await;
    let mut client = client(&server).await;
    let name = b"\0a/\xff";
    let first = client.acquire(acquire(name, 10_000, 0)).await.unwrap().into_inner();
    assert_eq!(first.ttl_ms, 10_000);
    let held = (Code::Aborted, "lock-held".to_owned());
    assert_eq!(unwrap_error(client.acquire(acquire(name, 10_000, 0)).await), held);
    assert_eq!(client.renew(renew(name, &first.token)).await.unwrap().into_inner().ttl_ms, 10_000);
    let lost = (Code::FailedPrecondition, "lock-lost".to_owned());
    let long = "x".repeat(LOCK_TOKEN_LEN_MAX + 1);
    for token in ["another", "a b", &long] {
        assert_eq!(unwrap_error(client.renew(renew(name, token)).await), lost);
        assert_eq!(unwrap_error(client.release(release(name, token)).await), lost);
    }
    client.release(release(name, &first.token)).await.unwrap();
    assert_eq!(unwrap_error(client.release(release(name, &first.token)).await), lost);
    assert_eq!(unwrap_error(client.renew(renew(name, &first.token)).await), lost);
    let with_defaults = AcquireRequest { name: name.to_vec().into(), ttl_ms: None, wait_ms: None };
    let second = client.acquire(with_defaults).await.unwrap().into_inner();
    assert!(second.fence > first.fence && second.ttl_ms == 10_000);
}

#[tokio::test]
async fn invalid_lock_requests_are_rejected() {
    let server = TestServer::start().await;
    let mut client = client(&server).await;
    for request in
        [acquire(b"", 10_000, 0), acquire(b"a", 0, 0), acquire(b"a", 60_001, 0), acquire(b"a", 1_000, 3_600_000)]
    {
        assert_eq!(unwrap_error(client.acquire(request).await), (Code::InvalidArgument, "bad-request".into()));
    }
    let long = acquire(&[b'x'; LOCK_NAME_LEN_MAX + 1], 10_000, 0);
    assert_eq!(unwrap_error(client.acquire(long).await), (Code::ResourceExhausted, "too-large".into()));
    assert_eq!(unwrap_error(client.renew(renew(b"a", "")).await), (Code::InvalidArgument, "bad-request".into()));
    assert_eq!(unwrap_error(client.release(release(b"", "x")).await), (Code::InvalidArgument, "bad-request".into()));
}

#[tokio::test]
async fn unavailable_lock_backend_gives_a_retryable_error() {
    let server = TestServer::start().await;
    let mut client = client(&server).await;
    server.locks.set_fault(LockServiceFault::Unavailable);
    let status = client.acquire(acquire(b"a", 10_000, 0)).await.unwrap_err();
    assert!(status.get_details_retry_info().is_some());
    assert_eq!(status.code(), Code::Unavailable);
    server.locks.set_fault(LockServiceFault::Unresponsive);
    let mut request = Request::new(acquire(b"a", 10_000, 60_000));
    request.set_timeout(Duration::from_millis(200));
    let result = timeout(TEST_TIMEOUT, client.acquire(request)).await.unwrap();
    assert_eq!(result.unwrap_err().code(), Code::DeadlineExceeded);
}

#[tokio::test]
async fn cancelled_acquire_does_not_hold_the_lock() {
    let server = TestServer::start().await;
    let (mut holder, mut waiter) = (client(&server).await, client(&server).await);
    let first = holder.acquire(acquire(b"a", 60_000, 0)).await.unwrap().into_inner();
    let waiting_call = tokio::spawn(async move { waiter.acquire(acquire(b"a", 60_000, 60_000)).await });
    server.locks.wait_for_waiters(1).await;
    waiting_call.abort();
    assert!(waiting_call.await.is_err(), "it was not answered");
    holder.release(release(b"a", &first.token)).await.unwrap();
    let next = timeout(TEST_TIMEOUT, holder.acquire(acquire(b"a", 60_000, 30_000))).await.unwrap();
    assert!(next.unwrap().into_inner().fence > first.fence);
}

#[tokio::test]
async fn waiting_acquire_fails_as_draining_on_shutdown() {
    let mut server = TestServer::start().await;
    let (mut holder, mut waiter) = (client(&server).await, client(&server).await);
    holder.acquire(acquire(b"a", 60_000, 0)).await.unwrap();
    let waiting_call = tokio::spawn(async move { waiter.acquire(acquire(b"a", 60_000, 60_000)).await });
    server.locks.wait_for_waiters(1).await;
    drop(server.stop.take());
    let result = timeout(TEST_TIMEOUT, waiting_call).await.unwrap().unwrap();
    assert_eq!(unwrap_error(result), (Code::Unavailable, "draining".into()));
}
