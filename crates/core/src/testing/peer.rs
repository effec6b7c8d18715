//! Contract tests that every [`Transport`] must pass, including the fake one.
//!
//! To run them, implement [`TransportFixture`] and pass it to
//! [`peer_transport_contract!`](crate::peer_transport_contract).

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all, pending};
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

use crate::{
    Error, ErrorKind, KEY_LEN_MAX, Key, Member, PeerClient, PeerService, Transport, Value, Version,
    message::{Condition, PeerError, PeerGet, PeerMeta, PeerResponse, PeerWrite, ReceivedGet, ReceiverRole, WriteOp},
    ports::transport::{SendDecision, oneshot_requester},
};

/// Timeout for operations that should complete immediately.
pub(super) const TEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for requests that are expected to time out.
pub(super) const SHORT_TIMEOUT: Duration = Duration::from_millis(100);
/// The largest value tested, in bytes. Larger than a socket's buffers.
const VALUE_LEN_MAX: usize = 1 << 20;

/// Provides the transport under test and starts servers for it.
pub trait TransportFixture: Sync {
    /// A handle to a running server.
    type Node: RunningNode;

    /// Returns the transport under test.
    fn transport(&self) -> Arc<dyn Transport>;

    /// Starts a server that passes all requests to `service`.
    fn start(&self, service: Arc<dyn PeerService>) -> impl Future<Output = Self::Node> + Send;
}

/// A node that can be reached over the transport.
pub trait RunningNode: Send + Sync {
    /// Returns the address that the node listens on.
    fn address(&self) -> String;

    /// Breaks all open connections. The node still accepts new ones.
    fn break_connections(&self) -> impl Future<Output = ()> + Send;

    /// Breaks all open connections and stops listening.
    fn stop(self) -> impl Future<Output = ()> + Send;
}

/// Generates the transport contract tests. `$bench` creates each test's [`TransportFixture`].
#[macro_export]
#[doc(hidden)]
macro_rules! peer_transport_contract {
    ($bench:expr) => {
        $crate::contract_tests! { $crate::testing::peer, tokio::test, $bench,
            keys_arrive_unchanged
            value_metadata_is_preserved
            not_found_is_not_an_error
            an_error_keeps_its_kind_and_message
            a_value_over_the_limit_is_refused
            role_and_deadline_are_preserved
            send_is_reported_once_before_the_request_arrives
            #[ignore = "needs an idle machine"]
            requests_to_an_unresponsive_node_time_out
            requests_to_a_stopped_node_fail_as_not_sent
            interrupted_get_is_retried_or_fails_as_unreachable
            broken_idle_connection_is_replaced
            responses_are_matched_to_their_requests
            cancelled_request_does_not_affect_others
            writes_arrive_unchanged
            write_errors_are_preserved
            writes_are_delivered_at_most_once
        }
    };
}

/// Returns a deadline that a passing test never reaches.
#[must_use]
pub fn deadline() -> Instant {
    Instant::now() + TEST_TIMEOUT
}

/// Returns a get request for `key` in group `g`, addressed to its owner.
///
/// # Panics
///
/// Panics if `key` is empty or too long.
pub fn get_request(key: impl Into<Bytes>) -> PeerGet {
    let key = Key::new(key).expect("1 to 1024 bytes");
    PeerGet { group: "g".into(), key, role: ReceiverRole::Owner, value_len_max: VALUE_LEN_MAX, deadline: deadline() }
}

/// Sends a get, calling `on_send` with its deadline just before the transport writes it.
pub fn get_with_send_hook<L>(
    link: &Arc<dyn PeerClient>,
    request: PeerGet,
    mut on_send: L,
) -> impl Future<Output = Result<PeerResponse, PeerError>> + use<L>
where
    L: FnMut(Instant) -> SendDecision + Send + 'static,
{
    let deadline = request.deadline;
    let (requester, response) = oneshot_requester(request, move || on_send(deadline));
    link.clone().send_get(Box::new(requester));
    response
}

/// Returns an unconditional write request for `key` in group `g`.
///
/// # Panics
///
/// Panics if `key` is empty or too long.
pub fn write(key: &'static str, op: WriteOp) -> PeerWrite {
    let key = Key::new(key).expect("1 to 1024 bytes");
    PeerWrite {
        group: "g".into(),
        key,
        op,
        condition: Condition::Always,
        idempotency_key: None,
        deadline: deadline(),
        trace: None,
    }
}

/// Returns a response with `value` and no metadata or lease.
pub fn found(value: impl Into<Value>) -> PeerResponse {
    PeerResponse::Found { value: Some(value.into()), meta: None, lease: None }
}

/// A peer service that returns each key as its value and rejects all writes.
pub struct EchoNode;

impl PeerService for EchoNode {
    fn serve_get(&self, request: ReceivedGet) -> BoxFuture<'_, Result<PeerResponse, Error>> {
        Box::pin(async move { Ok(found(request.key.to_bytes())) })
    }

    fn write(&self, _: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>> {
        Box::pin(async { Err(Error::new(ErrorKind::ReadOnly, "an echo takes no writes")) })
    }
}

/// A peer service that handles gets with a closure.
pub struct GetHandler<F>(pub F);

impl<F, Fut> PeerService for GetHandler<F>
where
    F: Fn(ReceivedGet) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<PeerResponse, Error>> + Send + 'static,
{
    fn serve_get(&self, request: ReceivedGet) -> BoxFuture<'_, Result<PeerResponse, Error>> {
        Box::pin((self.0)(request))
    }

    fn write(&self, write: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>> {
        EchoNode.write(write)
    }
}

/// A peer service that handles writes with a closure.
pub struct WriteHandler<F>(pub F);

impl<F, Fut> PeerService for WriteHandler<F>
where
    F: Fn(PeerWrite) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<Option<Version>, Error>> + Send + 'static,
{
    fn serve_get(&self, request: ReceivedGet) -> BoxFuture<'_, Result<PeerResponse, Error>> {
        EchoNode.serve_get(request)
    }

    fn write(&self, write: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>> {
        Box::pin((self.0)(write))
    }
}

pub(super) async fn start_and_connect<B: TransportFixture>(
    fixture: &B,
    service: impl PeerService,
) -> (B::Node, Arc<dyn PeerClient>) {
    let node = fixture.start(Arc::new(service)).await;
    let link = fixture.transport().link(&Member::new("b", node.address())).expect("an address that was just bound");
    (node, link)
}

pub(super) fn sample_version() -> Version {
    "0193a5c8e00000010000002a".parse().expect("24 hexadecimal digits")
}

fn expect_value(response: Result<PeerResponse, PeerError>) -> Value {
    match response {
        Ok(PeerResponse::Found { value: Some(value), .. }) => value,
        other => panic!("expected a value: {other:?}"),
    }
}

pub(super) fn expect_remote_error<T: std::fmt::Debug>(outcome: Result<T, PeerError>) -> Error {
    match outcome {
        Err(PeerError::Remote(error)) => error,
        other => panic!("expected the other node's error: {other:?}"),
    }
}

/// Keys arrive unchanged, even with bytes that protocols tend to escape or normalize.
pub async fn keys_arrive_unchanged(fixture: &impl TransportFixture) {
    let (_node, link) = start_and_connect(fixture, EchoNode).await;
    let every_byte: Vec<u8> = (0..=255).collect();
    let odd: [&[u8]; 21] = [
        b" ",
        b"a b",
        b"a+b",
        b"%",
        b"%2F",
        b"%252F",
        b".",
        b"..",
        b"/",
        b"//",
        b"/x//y/",
        b"../../etc",
        b"./a",
        b"?q=1",
        b"#f",
        b"\0",
        b"\r\nHost: x",
        b"\xff\xfe",
        "größe".as_bytes(),
        &[0xff; KEY_LEN_MAX],
        &every_byte,
    ];
    for key in odd {
        let response = link.get(get_request(key.to_vec())).await;
        assert_eq!(expect_value(response)[..], *key, "{}", key.escape_ascii());
    }
}

/// A response preserves the value's content type, version, age and remaining TTL.
pub async fn value_metadata_is_preserved(fixture: &impl TransportFixture) {
    let metas = [
        None,
        Some(PeerMeta {
            version: sample_version(),
            age: Duration::from_millis(61_234),
            ttl_left: None,
            load_start: Default::default(),
        }),
        Some(PeerMeta {
            version: Version::ZERO,
            age: Duration::ZERO,
            ttl_left: Some(Duration::ZERO),
            load_start: Default::default(),
        }),
        Some(PeerMeta {
            version: sample_version(),
            age: Duration::ZERO,
            ttl_left: Some(Duration::from_millis(1_501)),
            load_start: Default::default(),
        }),
    ];
    for meta in metas {
        for value in [Value::from(""), Value::from("{}").with_content_type("application/json; charset=utf-8")] {
            let expected = PeerResponse::Found { value: Some(value), meta, lease: None };
            let response = expected.clone();
            let (_node, link) =
                start_and_connect(fixture, GetHandler(move |_| std::future::ready(Ok(response.clone())))).await;
            assert_eq!(link.get(get_request("k")).await.expect("an answer"), expected);
        }
    }
}

/// "Not found" is a successful response and keeps its metadata.
pub async fn not_found_is_not_an_error(fixture: &impl TransportFixture) {
    let meta = PeerMeta {
        version: sample_version(),
        age: Duration::from_millis(7),
        ttl_left: Some(Duration::from_secs(5)),
        load_start: Default::default(),
    };
    for meta in [None, Some(meta)] {
        let expected = PeerResponse::Found { value: None, meta, lease: None };
        let response = expected.clone();
        let (_node, link) =
            start_and_connect(fixture, GetHandler(move |_| std::future::ready(Ok(response.clone())))).await;
        assert_eq!(link.get(get_request("k")).await.expect("an answer"), expected);
    }
}

/// Errors of every kind keep their kind, message and retry delay.
pub async fn an_error_keeps_its_kind_and_message(fixture: &impl TransportFixture) {
    for kind in ErrorKind::ALL {
        for retry_after in [None, Some(Duration::from_secs(3))] {
            let expected = Error::new(kind, format!("it was {kind:?}: größer"));
            let expected = retry_after.map_or(expected.clone(), |after| expected.with_retry_after(after));
            let error = expected.clone();
            let (_node, link) =
                start_and_connect(fixture, GetHandler(move |_| std::future::ready(Err(error.clone())))).await;
            let error = expect_remote_error(link.get(get_request("k")).await);
            assert_eq!((error.kind(), error.message()), (kind, expected.message()));
            assert_eq!(error.retry_after(), retry_after);
        }
    }
}

/// A value exactly at the size limit is accepted, and one byte more is rejected.
pub async fn a_value_over_the_limit_is_refused(fixture: &impl TransportFixture) {
    let long = |len: usize| Value::new(vec![b'v'; len]);
    let handler = GetHandler(move |request: ReceivedGet| {
        let over = usize::from(request.key.as_bytes() == b"over");
        std::future::ready(Ok(found(long(VALUE_LEN_MAX + over))))
    });
    let (_node, link) = start_and_connect(fixture, handler).await;
    assert_eq!(expect_value(link.get(get_request("fits")).await), long(VALUE_LEN_MAX));
    assert!(expect_remote_error(link.get(get_request("over")).await).is_too_large());
    assert_eq!(expect_value(link.get(get_request("fits")).await), long(VALUE_LEN_MAX));
}

/// The receiver sees the role it was addressed in and, to within the round-trip time, the deadline.
pub async fn role_and_deadline_are_preserved(fixture: &impl TransportFixture) {
    let seen: Arc<Mutex<Option<ReceivedGet>>> = Arc::default();
    let server_seen = seen.clone();
    let (_node, link) = start_and_connect(
        fixture,
        GetHandler(move |request| {
            server_seen.lock().replace(request);
            std::future::ready(Ok(found("v")))
        }),
    )
    .await;
    for role in [ReceiverRole::Owner, ReceiverRole::StandIn, ReceiverRole::OwnerByStandIn] {
        let asked = Instant::now();
        let deadline = asked + Duration::from_secs(5);
        let key = Key::new("k").expect("a key");
        let request = PeerGet { group: "users".into(), role, key, deadline, value_len_max: VALUE_LEN_MAX };
        link.get(request).await.expect("an answer");
        let elapsed = asked.elapsed() + Duration::from_millis(1);
        let request = seen.lock().take().expect("the request arrived");
        assert_eq!((request.asked_as, &*request.group), (role, "users"));
        assert!(request.deadline <= deadline + elapsed && request.deadline + elapsed >= deadline);
    }
}

/// The transport reports each send once, before the request arrives. Callers may join a flight only until that moment
/// (G2).
pub async fn send_is_reported_once_before_the_request_arrives(fixture: &impl TransportFixture) {
    let send_count = Arc::new(AtomicUsize::new(0));
    let server_count = send_count.clone();
    let (_node, link) = start_and_connect(
        fixture,
        GetHandler(move |_| {
            let send_count = server_count.load(Ordering::SeqCst);
            std::future::ready(Ok(found(send_count.to_string())))
        }),
    )
    .await;
    for asked in 1..=20 {
        let hook_count = send_count.clone();
        let get = get_with_send_hook(&link, get_request("k"), move |until| {
            hook_count.fetch_add(1, Ordering::SeqCst);
            SendDecision::Send(until)
        });
        assert_eq!(expect_value(get.await)[..], *asked.to_string().as_bytes());
        assert_eq!(send_count.load(Ordering::SeqCst), asked);
    }
}

/// Gets and writes to an unresponsive node time out at their deadline.
pub async fn requests_to_an_unresponsive_node_time_out(fixture: &impl TransportFixture) {
    let (_node, silent) = start_and_connect(fixture, GetHandler(|_| pending())).await;
    let asked = Instant::now();
    let mut get = get_request("k");
    get.deadline = asked + SHORT_TIMEOUT;
    let response = timeout(TEST_TIMEOUT, silent.get(get)).await.expect("it ends by its deadline");
    assert!(matches!(response, Err(PeerError::TimedOut)), "{response:?}");
    assert!(asked.elapsed() >= SHORT_TIMEOUT);

    let (_node, silent) = start_and_connect(fixture, WriteHandler(|_| pending())).await;
    let mut put = write("k", WriteOp::Delete);
    put.deadline = Instant::now() + SHORT_TIMEOUT;
    let outcome = timeout(TEST_TIMEOUT, silent.write(put)).await.expect("it ends by its deadline");
    assert!(matches!(outcome, Err(PeerError::TimedOut)), "{outcome:?}");
}

/// Requests to a stopped node fail as "not sent", so a write can safely be retried elsewhere.
pub async fn requests_to_a_stopped_node_fail_as_not_sent(fixture: &impl TransportFixture) {
    fn assert_not_sent<T: std::fmt::Debug>(outcome: &Result<T, PeerError>) {
        assert!(matches!(outcome, Err(PeerError::Unreachable { sent: false, .. })), "{outcome:?}");
    }
    let (node, link) = start_and_connect(fixture, EchoNode).await;
    link.probe(deadline()).await.expect("the node is reachable");
    node.stop().await;
    assert_not_sent(&link.get(get_request("k")).await);
    assert_not_sent(&link.write(write("k", WriteOp::Delete)).await);
    assert_not_sent(&link.probe(deadline()).await);
}

/// If the connection breaks during a get, the transport either retries or reports the node as unreachable.
pub async fn interrupted_get_is_retried_or_fails_as_unreachable(fixture: &impl TransportFixture) {
    let arrived = Arc::new(Notify::new());
    let server_arrived = arrived.clone();
    let asked = AtomicUsize::new(0);
    let (node, link) = start_and_connect(
        fixture,
        GetHandler(move |_| {
            let first = asked.fetch_add(1, Ordering::SeqCst) == 0;
            let server_arrived = server_arrived.clone();
            async move {
                if first {
                    server_arrived.notify_one();
                    pending::<()>().await;
                }
                Ok(found("again"))
            }
        }),
    )
    .await;
    let cut = async {
        arrived.notified().await;
        node.break_connections().await;
    };
    match timeout(TEST_TIMEOUT, async { tokio::join!(link.get(get_request("k")), cut).0 })
        .await
        .expect("the get completes")
    {
        Err(PeerError::Unreachable { sent: true, .. }) => {}
        response => assert_eq!(expect_value(response)[..], *b"again"),
    }
}

/// If an idle connection breaks, the next request reconnects transparently.
pub async fn broken_idle_connection_is_replaced(fixture: &impl TransportFixture) {
    let (node, link) = start_and_connect(fixture, EchoNode).await;
    for _ in 0..20 {
        expect_value(link.get(get_request("k")).await);
        node.break_connections().await;
    }
    expect_value(link.get(get_request("k")).await);
}

/// Each of a thousand concurrent requests receives its own response.
pub async fn responses_are_matched_to_their_requests(fixture: &impl TransportFixture) {
    let (_node, link) = start_and_connect(
        fixture,
        GetHandler(|request: ReceivedGet| async move {
            let key = request.key.to_bytes();
            for _ in 0..key.iter().map(|&byte| usize::from(byte)).sum::<usize>() % 7 {
                tokio::task::yield_now().await;
            }
            Ok(found(key))
        }),
    )
    .await;
    let check_get = |number: usize| {
        let link = link.clone();
        async move {
            let key = format!("key {number}");
            assert_eq!(expect_value(link.get(get_request(key.clone())).await)[..], *key.as_bytes());
        }
    };
    join_all((0..1_000).map(check_get)).await;
}

/// Later requests still receive the right response after one is cancelled.
pub async fn cancelled_request_does_not_affect_others(fixture: &impl TransportFixture) {
    let arrived = Arc::new(Notify::new());
    let server_arrived = arrived.clone();
    let (_node, link) = start_and_connect(
        fixture,
        GetHandler(move |request: ReceivedGet| {
            let server_arrived = server_arrived.clone();
            async move {
                if request.key.as_bytes() == b"slow" {
                    server_arrived.notify_one();
                    pending::<()>().await;
                }
                Ok(found(request.key.to_bytes()))
            }
        }),
    )
    .await;
    for round in 0..20 {
        let key = format!("key {round}");
        tokio::select! {
            _ = link.get(get_request("slow")) => panic!("it is never answered"),
            () = arrived.notified() => {}
        }
        assert_eq!(expect_value(link.get(get_request(key.clone())).await)[..], *key.as_bytes());
    }
}

/// A write keeps its condition, TTL and content type, and the reply carries its version.
pub async fn writes_arrive_unchanged(fixture: &impl TransportFixture) {
    let seen: Arc<Mutex<Option<PeerWrite>>> = Arc::default();
    let server_seen = seen.clone();
    let (_node, link) = start_and_connect(
        fixture,
        WriteHandler(move |write| {
            server_seen.lock().replace(write);
            std::future::ready(Ok(Some(sample_version())))
        }),
    )
    .await;
    let put = |value: Value, ttl| WriteOp::Put { value, ttl };
    let json = Value::from("{}").with_content_type("application/json");
    let ops = [
        put(json, None),
        put(Value::from("v").with_content_type("text/plain"), Some(Duration::from_secs(90))),
        put(Value::new(vec![7; VALUE_LEN_MAX]).with_content_type("x/y"), Some(Duration::from_millis(1_250))),
        put(Value::from("").with_content_type("x/y"), Some(Duration::from_millis(3))),
        WriteOp::Delete,
    ];
    for op in ops {
        for condition in [Condition::Always, Condition::IfVersion(sample_version()), Condition::IfAbsent] {
            let expected = PeerWrite { condition, ..write("a b/%2F", op.clone()) };
            assert_eq!(link.write(expected.clone()).await.expect("the write succeeds"), Some(sample_version()));
            let received = seen.lock().take().expect("it arrived");
            assert_eq!((received.op, received.condition), (expected.op, expected.condition));
            assert_eq!((received.group, received.key), (expected.group, expected.key));
        }
    }
}

/// A write error keeps its kind, message and retry delay.
pub async fn write_errors_are_preserved(fixture: &impl TransportFixture) {
    for kind in ErrorKind::ALL {
        let (_node, link) = start_and_connect(
            fixture,
            WriteHandler(move |_| {
                std::future::ready(Err(Error::new(kind, "it failed").with_retry_after(Duration::from_secs(1))))
            }),
        )
        .await;
        let error = expect_remote_error(link.write(write("k", WriteOp::Delete)).await);
        assert_eq!((error.kind(), error.message()), (kind, "it failed"));
        assert_eq!(error.retry_after(), Some(Duration::from_secs(1)));
    }
}

/// A write is never delivered twice, whether the connection breaks before or during it.
pub async fn writes_are_delivered_at_most_once(fixture: &impl TransportFixture) {
    let arrived = Arc::new(Notify::new());
    let server_arrived = arrived.clone();
    let done = Arc::new(AtomicUsize::new(0));
    let server_done = done.clone();
    let (node, link) = start_and_connect(
        fixture,
        WriteHandler(move |write: PeerWrite| {
            server_done.fetch_add(1, Ordering::SeqCst);
            let server_arrived = server_arrived.clone();
            async move {
                if write.key.as_bytes() == b"slow" {
                    server_arrived.notify_one();
                    pending::<()>().await;
                }
                Ok(Some(sample_version()))
            }
        }),
    )
    .await;
    for used_before in [false, true] {
        if used_before {
            link.write(write("quick", WriteOp::Delete)).await.expect("the write succeeds");
        }
        done.store(0, Ordering::SeqCst);
        let cut = async {
            arrived.notified().await;
            node.break_connections().await;
        };
        let (outcome, ()) = tokio::join!(link.write(write("slow", WriteOp::Delete)), cut);
        assert!(matches!(outcome, Err(PeerError::Unreachable { sent: true, .. })), "{outcome:?}");
        assert_eq!(done.load(Ordering::SeqCst), 1);
    }
    for _ in 0..20 {
        done.store(0, Ordering::SeqCst);
        let outcome = link.write(write("quick", WriteOp::Delete)).await;
        assert!(done.load(Ordering::SeqCst) <= 1);
        assert!(outcome.is_err() || done.load(Ordering::SeqCst) == 1, "{outcome:?}");
        if let Err(PeerError::Unreachable { sent: false, .. }) = outcome {
            assert_eq!(done.load(Ordering::SeqCst), 0);
        }
        node.break_connections().await;
    }
}
