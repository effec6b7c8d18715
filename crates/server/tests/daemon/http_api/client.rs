//! A test server whose behaviour depends on the request path, and a client that sends raw bytes.

use std::{
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use http_body_util::BodyExt;
use larder_server::http::{Accept, Handler, HttpLimits, Problem, Request, Response, serve};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream},
    sync::{Notify, mpsc, oneshot},
    task::JoinHandle,
};

pub(crate) use crate::support::raw_response::RawResponse;

/// The capacity of the in-memory pipe, which stands in for the kernel's socket buffers.
pub(crate) const PIPE_LEN: usize = 64 * 1024;

/// The body size of `/big`. It exceeds the pipe and all buffers.
pub(crate) const BIG_LEN: usize = 4 * 1024 * 1024;

/// The paths that the handler received, and the signals that control `/gate`.
#[derive(Default)]
pub(crate) struct HandlerState {
    pub(crate) paths: Mutex<Vec<String>>,
    pub(crate) gate: Notify,
    pub(crate) dropped: Notify,
}

impl HandlerState {
    pub(crate) fn paths(&self) -> Vec<String> {
        self.paths.lock().unwrap().clone()
    }
}

/// Echoes the path. Special paths block, panic, echo the body or return a large body instead.
pub(crate) async fn handle(request: Request, handler_state: Arc<HandlerState>) -> Response {
    let path = request.uri().path().to_owned();
    handler_state.paths.lock().unwrap().push(path.clone());
    let body = match path.as_str() {
        "/gate" => {
            let cancelled = NotifyOnDrop(&handler_state.dropped);
            handler_state.gate.notified().await;
            std::mem::forget(cancelled);
            Bytes::from("open")
        }
        "/five-minutes" => {
            tokio::time::sleep(Duration::from_secs(300)).await;
            Bytes::from("done")
        }
        "/panic" => panic!("as asked"),
        "/big" => Bytes::from(vec![b'x'; BIG_LEN]),
        _ if path.starts_with("/body") => match request.into_body().collect().await {
            Ok(body) => body.to_bytes(),
            Err(_) => return Problem::bad_request("The body broke off.").into(),
        },
        _ => Bytes::from(path),
    };
    Response::new(body.into())
}

struct NotifyOnDrop<'a>(&'a Notify);

impl Drop for NotifyOnDrop<'_> {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

/// A listener that yields the connections and accept errors that a test injects.
pub(crate) struct PipeListener(mpsc::UnboundedReceiver<io::Result<DuplexStream>>);

impl Accept for PipeListener {
    type Io = DuplexStream;

    async fn accept(&mut self) -> io::Result<DuplexStream> {
        match self.0.recv().await {
            Some(accepted) => accepted,
            None => std::future::pending().await,
        }
    }
}

/// A server under test.
pub(crate) struct Server {
    /// The handler's state. Only used if the handler is [`handle`].
    pub(crate) handler_state: Arc<HandlerState>,
    pub(crate) connect: mpsc::UnboundedSender<io::Result<DuplexStream>>,
    pub(crate) stop: Option<oneshot::Sender<()>>,
    pub(crate) task: JoinHandle<usize>,
}

impl Server {
    pub(crate) fn start(limits: HttpLimits) -> Self {
        let handler_state = Arc::<HandlerState>::default();
        let handler = {
            let handler_state = handler_state.clone();
            move |request| handle(request, handler_state.clone())
        };
        Self { handler_state, ..Self::with_handler(handler, limits) }
    }

    pub(crate) fn with_handler(handler: impl Handler, limits: HttpLimits) -> Self {
        let (connect, accepted) = mpsc::unbounded_channel();
        let (stop, stopped) = oneshot::channel();
        let shutdown = async {
            let _ = stopped.await;
        };
        let task = tokio::spawn(serve(PipeListener(accepted), handler, limits, shutdown));
        Self { handler_state: Arc::default(), connect, stop: Some(stop), task }
    }

    pub(crate) fn connect(&self) -> Client {
        let (ours, theirs) = tokio::io::duplex(PIPE_LEN);
        self.connect.send(Ok(theirs)).unwrap();
        Client(ours)
    }

    /// Sends one GET on a new connection.
    pub(crate) async fn get(&self, path: &str) -> RawResponse {
        self.connect().round_trip(get(path)).await
    }

    /// Sends `bytes` and reads responses until the connection closes.
    pub(crate) async fn exchange(&self, bytes: impl AsRef<[u8]>) -> Vec<RawResponse> {
        let mut client = self.connect();
        client.send(bytes).await;
        client.read_all_responses().await
    }

    pub(crate) fn stop(&mut self) {
        let _ = self.stop.take().expect("once").send(());
    }
}

/// Formats a minimal GET request for `path`.
pub(crate) fn get(path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: h\r\n\r\n")
}

/// A client's end of a connection.
pub(crate) struct Client(pub(crate) DuplexStream);

impl Client {
    pub(crate) async fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.0.write_all(bytes.as_ref()).await.expect("the server reads");
    }

    /// Sends `bytes` and reads one response.
    pub(crate) async fn round_trip(&mut self, bytes: impl AsRef<[u8]>) -> RawResponse {
        self.send(bytes).await;
        self.read_response().await.expect("an answer")
    }

    /// Reads the next response. Returns `None` if the connection is closed.
    pub(crate) async fn read_response(&mut self) -> Option<RawResponse> {
        self.read_response_to("GET").await
    }

    /// Reads the response to a request with the given method.
    pub(crate) async fn read_response_to(&mut self, method: &str) -> Option<RawResponse> {
        // Read the headers byte by byte, to avoid consuming the next response.
        let mut bytes = Vec::new();
        while !bytes.ends_with(b"\r\n\r\n") {
            match self.0.read_u8().await {
                Ok(byte) => bytes.push(byte),
                Err(_) => {
                    assert!(bytes.is_empty(), "the connection closed mid-response");
                    return None;
                }
            }
        }
        let head_len = bytes.len();
        bytes.resize(head_len + RawResponse::body_length(method, &bytes), 0);
        self.0.read_exact(&mut bytes[head_len..]).await.expect("all of the body");
        RawResponse::parse_for_method(method, &mut bytes)
    }

    /// Reads the next response. Returns `None` if the connection closes or nothing arrives within a minute.
    pub(crate) async fn read_response_or_timeout(&mut self) -> Option<RawResponse> {
        tokio::time::timeout(Duration::from_secs(60), self.read_response()).await.ok().flatten()
    }

    /// Reads responses until the connection closes.
    pub(crate) async fn read_all_responses(&mut self) -> Vec<RawResponse> {
        let mut bytes = Vec::new();
        let _ = self.0.read_to_end(&mut bytes).await;
        let responses = std::iter::from_fn(|| RawResponse::parse(&mut bytes)).collect();
        assert!(bytes.is_empty(), "{} trailing bytes", bytes.len());
        responses
    }

    /// Waits for the connection to close and returns the elapsed time. Panics if data arrives.
    pub(crate) async fn wait_for_close(&mut self) -> Duration {
        let start = tokio::time::Instant::now();
        assert_eq!(self.0.read(&mut [0]).await.unwrap_or(0), 0, "expected EOF but received data");
        start.elapsed()
    }
}
