//! A mock HTTP server that records raw requests and replies with arbitrary bytes.

use std::{
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
};

use larder_testkit::{isolation::raise_file_limit, loopback::own_address};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpListener,
    sync::Semaphore,
    task::JoinHandle,
};
use tokio_rustls::TlsAcceptor;

/// A request exactly as it was received.
#[derive(Clone, Debug)]
pub(crate) struct RawRequest {
    head: String,
    body: Vec<u8>,
}

impl RawRequest {
    pub(crate) fn method(&self) -> &str {
        self.request_line().0
    }

    /// Returns the raw path and query from the request line.
    pub(crate) fn target(&self) -> &str {
        self.request_line().1
    }

    fn request_line(&self) -> (&str, &str) {
        let line = self.head.lines().next().unwrap().strip_suffix(" HTTP/1.1").unwrap();
        line.split_once(' ').unwrap()
    }

    /// Returns the body, as delimited by `Content-Length`.
    pub(crate) fn body(&self) -> &[u8] {
        &self.body
    }

    /// Returns all values of a header, in the order received.
    pub(crate) fn header(&self, name: &str) -> Vec<&str> {
        let fields = self.head.lines().skip(1).filter_map(|line| line.split_once(": "));
        fields.filter(|(field, _)| field.eq_ignore_ascii_case(name)).map(|(_, value)| value).collect()
    }
}

/// How the server responds to a request.
pub(crate) enum MockResponse {
    /// Sends the bytes and keeps the connection open.
    Keep(Vec<u8>),
    /// Sends the first part, lets the client process it, then sends the second.
    Late(Vec<u8>, Vec<u8>),
    /// Sends the bytes and closes the connection.
    Close(Vec<u8>),
    /// Sends the first part, then repeats the second until the client disconnects.
    Repeat(Vec<u8>, &'static [u8]),
    /// Sends the bytes, then stalls until the client disconnects.
    Hang(Vec<u8>),
}

impl MockResponse {
    /// Builds a keep-alive response with a `Content-Length`. `head` contains the status and any headers.
    pub(crate) fn new(head: &str, body: impl AsRef<[u8]>) -> Self {
        let body = body.as_ref();
        let mut bytes = format!("HTTP/1.1 {head}\r\nContent-Length: {}\r\n\r\n", body.len()).into_bytes();
        bytes.extend_from_slice(body);
        Self::Keep(bytes)
    }

    /// Delays the body until after the client has processed the headers.
    pub(crate) fn late(self) -> Self {
        let Self::Keep(mut head) = self else { panic!("only a keep-alive response can be delayed") };
        let end = head.windows(4).position(|bytes| bytes == b"\r\n\r\n").unwrap() + 4;
        let body = head.split_off(end);
        Self::Late(head, body)
    }
}

#[derive(Default)]
struct ServerLog {
    requests: Mutex<Vec<RawRequest>>,
    connections: AtomicUsize,
}

/// A mock server on a free loopback port. Stops accepting connections when dropped.
pub(crate) struct Server {
    addr: SocketAddr,
    log: Arc<ServerLog>,
    disconnects: Arc<Semaphore>,
    accepting: JoinHandle<()>,
}

impl Server {
    pub(crate) async fn start(respond: impl Fn(&RawRequest) -> MockResponse + Send + Sync + 'static) -> Self {
        Self::start_with(None, respond).await
    }

    pub(crate) async fn start_with(
        tls: Option<TlsAcceptor>,
        respond: impl Fn(&RawRequest) -> MockResponse + Send + Sync + 'static,
    ) -> Self {
        Self::start_on(TcpListener::bind("127.0.0.1:0").await.unwrap(), tls, respond)
    }

    /// Like `start`, but on its own IP, so that no other test can take the port once the server is dropped.
    pub(crate) async fn start_on_own_ip(respond: impl Fn(&RawRequest) -> MockResponse + Send + Sync + 'static) -> Self {
        Self::start_on(TcpListener::bind(own_address()).await.unwrap(), None, respond)
    }

    fn start_on(
        listener: TcpListener,
        tls: Option<TlsAcceptor>,
        respond: impl Fn(&RawRequest) -> MockResponse + Send + Sync + 'static,
    ) -> Self {
        raise_file_limit();
        let addr = listener.local_addr().unwrap();
        let log = Arc::new(ServerLog::default());
        let disconnects = Arc::new(Semaphore::new(0));
        let (task_log, task_disconnects, respond) = (Arc::clone(&log), Arc::clone(&disconnects), Arc::new(respond));
        let accepting = tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                task_log.connections.fetch_add(1, SeqCst);
                let (log, disconnects, respond, tls) =
                    (Arc::clone(&task_log), Arc::clone(&task_disconnects), Arc::clone(&respond), tls.clone());
                tokio::spawn(async move {
                    match tls {
                        None => _ = serve(stream, &log, &*respond).await,
                        Some(tls) => {
                            if let Ok(stream) = tls.accept(stream).await {
                                let _ = serve(stream, &log, &*respond).await;
                            }
                        }
                    }
                    disconnects.add_permits(1);
                });
            }
        });
        Self { addr, log, disconnects, accepting }
    }

    pub(crate) fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Returns the requests received so far, in order.
    pub(crate) fn requests(&self) -> Vec<RawRequest> {
        self.log.requests.lock().unwrap().clone()
    }

    /// Returns the number of connections accepted.
    pub(crate) fn connections(&self) -> usize {
        self.log.connections.load(SeqCst)
    }

    pub(crate) async fn wait_for_disconnect(&self) {
        self.disconnects.acquire().await.unwrap().forget();
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

async fn serve(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    log: &ServerLog,
    respond: &(dyn Fn(&RawRequest) -> MockResponse + Send + Sync),
) -> std::io::Result<()> {
    loop {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await?);
        }
        let mut request = RawRequest { head: String::from_utf8(head).unwrap(), body: Vec::new() };
        if let [len] = request.header("Content-Length")[..] {
            request.body = vec![0; len.parse().unwrap()];
            stream.read_exact(&mut request.body).await?;
        }
        log.requests.lock().unwrap().push(request.clone());
        match respond(&request) {
            MockResponse::Keep(bytes) => stream.write_all(&bytes).await?,
            MockResponse::Late(head, body) => {
                stream.write_all(&head).await?;
                // Yield so that the client can run on a single-threaded runtime.
                for _ in 0..1_000 {
                    tokio::task::yield_now().await;
                }
                stream.write_all(&body).await?;
            }
            MockResponse::Close(bytes) => {
                stream.write_all(&bytes).await?;
                return stream.shutdown().await;
            }
            MockResponse::Repeat(bytes, repeated) => {
                stream.write_all(&bytes).await?;
                loop {
                    stream.write_all(repeated).await?;
                }
            }
            MockResponse::Hang(bytes) => {
                stream.write_all(&bytes).await?;
                // The client sends nothing more, so this waits until it disconnects.
                stream.read_u8().await?;
            }
        }
    }
}
