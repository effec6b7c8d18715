//! A bounded pool of HTTP/1.1 keep-alive connections to one peer.
//!
//! The pool in hyper-util hides three facts that Larder needs:
//!
//! - When a request is sent, because callers may join a flight only until then (G2).
//! - Whether a request was written at all, because only an unsent write may be retried.
//! - Whether the connection was reused, because only then can a failure be an idle timeout that justifies retrying a
//!   get.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Request, Uri, response};
use http_body_util::{BodyExt, Full};
use hyper::{
    body::{Body, Incoming},
    client::conn::http1::{self, SendRequest},
    rt::{Read, Write},
};
use larder_core::{Error, ErrorKind, peer::PeerError};
use larder_net::causes::format_error_chain;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, Semaphore, SemaphorePermit},
    time::{Instant, timeout},
};
use tower_service::Service;

use super::{headers::VALUE_TYPE_LEN_MAX, liveness::PingOutcome};

/// Maximum requests in flight to one peer, each on its own connection. More would only queue at the peer, and 200 peers
/// still fit within a typical limit of 65,536 open files.
pub(super) const CONNECTIONS_MAX: usize = 256;
/// Maximum requests waiting for a connection. At about 10,000 requests per second, a full queue drains in under a
/// second.
pub(super) const WAITING_MAX: usize = 8192;
/// Maximum idle connections. Enough that a steady load opens no new ones.
const IDLE_MAX: usize = 64;
/// How long an idle connection may be reused. Well below the server's 60-second idle timeout, so that reuse rarely
/// races with a close.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum concurrent connection attempts. This keeps a burst from overflowing the peer's accept queue, and lets
/// waiting requests reuse connections that become free.
const CONNECTING_MAX: usize = 16;
/// The connect timeout. Allows for one lost packet, which is retransmitted after a second.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Maximum size of the response headers, in bytes: the longest media type, plus room for the other headers.
const HEADERS_LEN_MAX: usize = VALUE_TYPE_LEN_MAX + 16 * 1024;

/// Opens connections, for example with hyper-util's `HttpConnector` or on a simulated network.
pub trait Connect: Clone + Send + Sync + 'static {
    /// The type of an open connection.
    type Stream: Read + Write + Send + Unpin + 'static;

    /// Connects to the authority of `uri`.
    fn connect(&self, uri: Uri) -> impl Future<Output = Result<Self::Stream, BoxError>> + Send;
}

type BoxError = Box<dyn std::error::Error + Send + Sync>;

impl<S> Connect for S
where
    S: Service<Uri, Response: Read + Write + Send + Unpin + 'static, Error: Into<BoxError>, Future: Send>
        + Clone
        + Send
        + Sync
        + 'static,
{
    type Stream = S::Response;

    async fn connect(&self, uri: Uri) -> Result<S::Response, BoxError> {
        let mut service = self.clone();
        std::future::poll_fn(|cx| service.poll_ready(cx)).await.map_err(Into::into)?;
        service.call(uri).await.map_err(Into::into)
    }
}

/// The connections to one node.
pub(super) struct ConnectionPool<C> {
    connector: C,
    /// The scheme and authority to connect to.
    node: Uri,
    idle: Arc<Mutex<Vec<IdleConnection>>>,
    in_flight: Semaphore,
    queue: Semaphore,
    connecting: Semaphore,
    /// Fails all waiting requests when a connection attempt fails, so that they do not time out one after another.
    unreachable: Notify,
}

type Http1Sender = SendRequest<Full<Bytes>>;

struct IdleConnection {
    sender: Http1Sender,
    since: Instant,
}

/// A response whose body has been read into memory.
pub(super) struct BufferedResponse {
    pub(super) head: response::Parts,
    /// `None` if the body exceeds the size limit.
    pub(super) body: Option<Bytes>,
}

impl<C: Connect> ConnectionPool<C> {
    pub(super) fn new(connector: C, node: Uri) -> Self {
        Self {
            connector,
            node,
            idle: Arc::default(),
            in_flight: Semaphore::new(CONNECTIONS_MAX),
            queue: Semaphore::new(WAITING_MAX),
            connecting: Semaphore::new(CONNECTING_MAX),
            unreachable: Notify::new(),
        }
    }

    /// Sends a request and reads a response body of up to `body_len_max` bytes.
    ///
    /// `request` is called once a connection is ready, immediately before sending. It may return `None` to cancel. If a
    /// reused connection turns out to be closed, `request` is called again for one retry, provided that nothing was
    /// written or the request is `repeatable`.
    pub(super) async fn send(
        &self,
        mut request: impl FnMut() -> Option<Request<Full<Bytes>>>,
        repeatable: bool,
        body_len_max: impl Fn(&response::Parts) -> usize,
    ) -> Result<BufferedResponse, PeerError> {
        let _permit = self.acquire_permit().await?;
        let (mut sender, mut reused) = self.checkout().await?;
        let response = loop {
            let Some(request) = request() else {
                self.checkin(sender);
                return Err(PeerError::not_sent("all callers have cancelled the request"));
            };
            let send_error = match sender.try_send_request(request).await {
                Ok(response) => break response,
                Err(send_error) => send_error,
            };
            let unsent = send_error.message().is_some();
            if !(reused && (unsent || repeatable && !send_error.error().is_parse())) {
                let message = self.describe_error("the connection broke", send_error.error());
                return Err(if unsent { PeerError::not_sent(message) } else { PeerError::interrupted(message) });
            }
            (sender, reused) = (self.connect().await?, false);
        };
        let (head, body) = response.into_parts();
        let body = read_body(body, body_len_max(&head))
            .await
            .map_err(|error| PeerError::interrupted(self.describe_error("the response was interrupted", &error)))?;
        if body.is_some() {
            self.checkin(sender);
        }
        Ok(BufferedResponse { head, body })
    }

    /// Sends a liveness probe on a new connection, bypassing the queue. Any response counts as success.
    pub(super) async fn ping(&self, request: Request<Full<Bytes>>) -> Result<PingOutcome, PeerError> {
        let mut sender = match self.dial().await {
            Err(error) if is_refusal(&*error) => return Ok(PingOutcome::Refused),
            dialled => dialled.map_err(|error| self.connect_error(&*error))?,
        };
        match sender.send_request(request).await {
            Ok(_) => Ok(PingOutcome::Answered),
            Err(error) => Err(PeerError::interrupted(self.describe_error("the connection broke", &error))),
        }
    }

    async fn acquire_permit(&self) -> Result<SemaphorePermit<'_>, PeerError> {
        if let Ok(permit) = self.in_flight.try_acquire() {
            return Ok(permit);
        }
        let overloaded = |_| {
            let message = format!("{WAITING_MAX} requests are already waiting for {}: try again later", self.name());
            PeerError::Remote(Error::new(ErrorKind::Overloaded, message))
        };
        let _queue_permit = self.queue.try_acquire().map_err(overloaded)?;
        self.wait_for(&self.in_flight).await
    }

    async fn wait_for<'a>(&self, permits: &'a Semaphore) -> Result<SemaphorePermit<'a>, PeerError> {
        tokio::select! {
            // Check the notification first: a failed attempt notifies the waiters and then releases its permit.
            biased;
            () = self.unreachable.notified() => {
                Err(PeerError::not_sent(format!("{}: an earlier request could not connect", self.name())))
            }
            permit = permits.acquire() => permit.map_err(|error| PeerError::not_sent(error.to_string())),
        }
    }

    /// Returns an idle or new connection, and whether it is being reused.
    async fn checkout(&self) -> Result<(Http1Sender, bool), PeerError> {
        if let Some(sender) = self.take_idle() {
            return Ok((sender, true));
        }
        let _connecting = self.wait_for(&self.connecting).await?;
        if let Some(sender) = self.take_idle() {
            return Ok((sender, true));
        }
        let connected = self.connect().await;
        if connected.is_err() {
            self.unreachable.notify_waiters();
        }
        Ok((connected?, false))
    }

    /// Takes the most recently used connection, so that surplus connections age out.
    fn take_idle(&self) -> Option<Http1Sender> {
        let now = Instant::now();
        let mut idle = self.idle.lock();
        while let Some(IdleConnection { sender, since }) = idle.pop() {
            if now - since < IDLE_TIMEOUT && sender.is_ready() {
                return Some(sender);
            }
        }
        None
    }

    fn checkin(&self, mut sender: Http1Sender) {
        let idle = self.idle.clone();
        if sender.is_ready() {
            put_idle(&idle, sender);
            return;
        }
        // The connection task may not have seen the end of the response yet. Wait with a timeout, because the
        // connection may never become ready if the peer responded before it read the whole request.
        tokio::spawn(async move {
            if let Ok(Ok(())) = timeout(IDLE_TIMEOUT, sender.ready()).await {
                put_idle(&idle, sender);
            }
        });
    }

    async fn connect(&self) -> Result<Http1Sender, PeerError> {
        self.dial().await.map_err(|error| self.connect_error(&*error))
    }

    fn connect_error(&self, cause: &dyn std::error::Error) -> PeerError {
        PeerError::not_sent(self.describe_error("could not connect", cause))
    }

    async fn dial(&self) -> Result<Http1Sender, BoxError> {
        let stream = timeout(CONNECT_TIMEOUT, self.connector.connect(self.node.clone())).await??;
        let (sender, connection) = http1::Builder::new().max_header_size(HEADERS_LEN_MAX).handshake(stream).await?;
        // Ends when the sender is dropped or the other side closes.
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "a connection to another node ended");
            }
        });
        Ok(sender)
    }

    fn name(&self) -> &str {
        self.node.authority().map_or("", |authority| authority.as_str())
    }

    /// Formats an error with the peer's address and the full chain of causes.
    fn describe_error(&self, context: &str, error: &dyn std::error::Error) -> Box<str> {
        format!("{}: {context}: {}", self.name(), format_error_chain(error)).into()
    }
}

fn is_refusal(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(error), |error| error.source());
    causes.any(|cause| {
        cause.downcast_ref::<std::io::Error>().is_some_and(|it| it.kind() == std::io::ErrorKind::ConnectionRefused)
    })
}

fn put_idle(idle: &Mutex<Vec<IdleConnection>>, sender: Http1Sender) {
    let mut idle = idle.lock();
    if idle.len() < IDLE_MAX {
        idle.push(IdleConnection { sender, since: Instant::now() });
    }
}

/// Reads a body, or returns `None` if it exceeds `len_max`. Skips reading if the declared length is already too large.
async fn read_body(mut body: Incoming, len_max: usize) -> Result<Option<Bytes>, hyper::Error> {
    if body.size_hint().lower() > len_max as u64 {
        return Ok(None);
    }
    let mut chunks: Vec<Bytes> = Vec::with_capacity(1);
    let mut len = 0;
    while let Some(frame) = body.frame().await {
        let Ok(chunk) = frame?.into_data() else { continue };
        len += chunk.len();
        if len > len_max {
            return Ok(None);
        }
        chunks.push(chunk);
    }
    Ok(Some(if chunks.len() == 1 { chunks.swap_remove(0) } else { chunks.concat().into() }))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::FutureExt;
    use hyper_util::rt::TokioIo;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex},
        time::advance,
    };

    use super::*;

    const RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";

    /// How the fake peer handles a connection.
    #[derive(Clone, Copy, PartialEq)]
    enum PeerBehavior {
        Responds,
        Hangs,
        RefusesConnection,
        Unreachable,
    }

    /// Connects to a fake peer, and counts both opened connections and attempts in progress.
    #[derive(Clone)]
    struct FakeConnector(PeerBehavior, Arc<AtomicUsize>, Arc<AtomicUsize>);

    impl Service<Uri> for FakeConnector {
        type Response = TokioIo<DuplexStream>;
        type Error = std::io::Error;
        type Future = std::pin::Pin<Box<dyn Future<Output = std::io::Result<Self::Response>> + Send>>;

        fn poll_ready(&mut self, _: &mut std::task::Context<'_>) -> std::task::Poll<std::io::Result<()>> {
            std::task::Poll::Ready(Ok(()))
        }

        fn call(&mut self, _: Uri) -> Self::Future {
            let Self(other, opened, connecting) = self.clone();
            Box::pin(async move {
                assert!(connecting.fetch_add(1, Ordering::Relaxed) < CONNECTING_MAX);
                tokio::task::yield_now().await;
                connecting.fetch_sub(1, Ordering::Relaxed);
                match other {
                    PeerBehavior::Unreachable => return std::future::pending().await,
                    PeerBehavior::RefusesConnection => return Err(std::io::ErrorKind::ConnectionRefused.into()),
                    PeerBehavior::Responds | PeerBehavior::Hangs => {}
                }
                opened.fetch_add(1, Ordering::Relaxed);
                let (client, mut server) = duplex(1024);
                tokio::spawn(async move {
                    let mut tail = [0; 4];
                    while let Ok(byte) = server.read_u8().await {
                        tail.rotate_left(1);
                        tail[3] = byte;
                        if other == PeerBehavior::Responds && &tail == b"\r\n\r\n" {
                            server.write_all(RESPONSE).await.unwrap();
                        }
                    }
                });
                Ok(TokioIo::new(client))
            })
        }
    }

    fn pool(other: PeerBehavior) -> (ConnectionPool<FakeConnector>, Arc<AtomicUsize>) {
        let opened = Arc::new(AtomicUsize::new(0));
        (
            ConnectionPool::new(FakeConnector(other, opened.clone(), Arc::default()), Uri::from_static("http://b:1/")),
            opened,
        )
    }

    async fn send_get(pool: &ConnectionPool<FakeConnector>) -> Result<BufferedResponse, PeerError> {
        let request = || Some(Request::get("/").header("host", "b:1").body(Full::default()).unwrap());
        pool.send(request, true, |_| 0).await
    }

    fn was_sent<T>(outcome: Result<T, PeerError>) -> bool {
        match outcome {
            Err(PeerError::Unreachable { sent, .. }) => sent,
            Err(other) => panic!("{other:?}"),
            Ok(_) => panic!("it was answered"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn expired_idle_connection_is_not_reused() {
        let (pool, opened) = pool(PeerBehavior::Responds);
        for (wait, connections) in
            [(Duration::ZERO, 1), (IDLE_TIMEOUT / 2, 1), (IDLE_TIMEOUT, 2), (IDLE_TIMEOUT * 2, 3)]
        {
            advance(wait).await;
            assert!(send_get(&pool).await.is_ok());
            assert_eq!(opened.load(Ordering::Relaxed), connections, "after {wait:?}");
        }
        assert_eq!(pool.idle.lock().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connections_are_limited_after_a_burst() {
        let (pool, opened) = pool(PeerBehavior::Responds);
        let responses = futures_util::future::join_all((0..1_000).map(|_| send_get(&pool))).await;
        assert!(responses.iter().all(Result::is_ok));
        assert!(opened.load(Ordering::Relaxed) <= CONNECTIONS_MAX);
        assert!((1..=IDLE_MAX).contains(&pool.idle.lock().len()));
    }

    #[tokio::test(start_paused = true)]
    async fn connections_and_waiting_requests_are_limited() {
        let (pool, opened) = pool(PeerBehavior::Hangs);
        let mut asked: Vec<_> = (0..CONNECTIONS_MAX + WAITING_MAX).map(|_| Box::pin(send_get(&pool))).collect();
        for _ in 0..CONNECTIONS_MAX {
            for exchange in &mut asked {
                assert!(exchange.now_or_never().is_none());
            }
            if opened.load(Ordering::Relaxed) == CONNECTIONS_MAX {
                break;
            }
            tokio::task::yield_now().await;
        }
        assert_eq!(opened.load(Ordering::Relaxed), CONNECTIONS_MAX);
        let one_more = send_get(&pool).now_or_never();
        let Some(Err(PeerError::Remote(error))) = one_more else { panic!("expected an immediate rejection") };
        assert_eq!(error.kind(), ErrorKind::Overloaded);
        asked.pop();
        assert!(send_get(&pool).now_or_never().is_none(), "the queue has space again");
    }

    #[tokio::test(start_paused = true)]
    async fn failed_connection_attempt_fails_all_waiting_requests() {
        for other in [PeerBehavior::Unreachable, PeerBehavior::RefusesConnection] {
            let (pool, _) = pool(other);
            let asked = Instant::now();
            let responses = futures_util::future::join_all((0..1_000).map(|_| send_get(&pool))).await;
            assert!(responses.into_iter().all(|response| !was_sent(response)));
            assert!(asked.elapsed() <= CONNECT_TIMEOUT + Duration::from_millis(1));
        }
    }
}
