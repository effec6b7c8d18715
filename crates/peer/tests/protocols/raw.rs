//! A raw endpoint of the `Exchange` stream, which lets tests send arbitrary bytes and inspect the replies.

use std::{net::SocketAddr, sync::Arc};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::{Stream, stream};
use http::{HeaderMap, Request, Response, header};
use http_body_util::{BodyExt, StreamBody};
use hyper::{
    body::{self, Incoming},
    client, server,
    service::service_fn,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use larder_peer::grpc::proto;
use prost::Message;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
    sync::{Notify, mpsc, watch},
    task::AbortHandle,
};

use crate::node::WALL_MS;

/// An HTTP/2 flow-control window large enough not to block the sender.
pub(crate) const WIDE: u32 = 8 << 20;

/// The client or server end of an exchange.
pub(crate) struct Raw {
    send: FrameSender,
    body: Incoming,
    unread: BytesMut,
    connection: Connection,
}

/// The next event received on an exchange.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "nearly every event is a frame")]
pub(crate) enum ExchangeEvent {
    Frame(proto::Frame),
    /// The peer ended the stream with this reason.
    Ended(String),
    Broke,
}

/// A handle to the HTTP/2 connection that carries an exchange.
#[derive(Clone, Default)]
struct Connection {
    abort: Arc<Notify>,
    /// The sender of this channel is dropped when the connection closes.
    closed: Option<watch::Receiver<()>>,
}

impl Connection {
    /// Returns the handle and a future that drives the connection until it closes or is aborted.
    fn new<T>(drive: impl Future<Output = T>) -> (Self, impl Future<Output = ()>) {
        let abort = Arc::new(Notify::new());
        let (alive, ends) = watch::channel(());
        let aborted = abort.clone();
        let drive = async move {
            let _lives = alive;
            tokio::select! {
                _ = drive => {}
                () = aborted.notified() => {}
            }
        };
        (Self { abort, closed: Some(ends) }, drive)
    }
}

impl Raw {
    /// Opens an exchange and sends `first` as its first frame.
    pub(crate) async fn begin(node: SocketAddr, first: &[u8]) -> Result<Self, String> {
        Self::begin_over(connect(node).await, first, WIDE).await
    }

    /// Opens an exchange over `stream` with a receive window of `window` bytes.
    pub(crate) async fn begin_over<S>(stream: S, first: &[u8], window: u32) -> Result<Self, String>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let (send, frames) = frame_channel();
        // Cannot fail: this function still holds the receiver.
        let _ = send.send(body::Frame::data(framed(first)));
        Self::open(stream, window, send, frames).await
    }

    /// Opens an exchange and sends `bytes`. If `closed` is true, it then closes the sending side.
    pub(crate) async fn play<S>(stream: S, bytes: impl IntoIterator<Item = Bytes>, ends: bool) -> Result<Self, String>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let (send, frames) = frame_channel();
        bytes.into_iter().for_each(|bytes| drop(send.send(body::Frame::data(bytes))));
        let sender = if ends { mpsc::unbounded_channel().0 } else { send.clone() };
        drop(send);
        Self::open(stream, WIDE, sender, frames).await
    }

    async fn open<S>(stream: S, window: u32, send: FrameSender, frames: FrameStream) -> Result<Self, String>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let text = |error: hyper::Error| error.to_string();
        let (mut sender, connection) = client::conn::http2::Builder::new(TokioExecutor::new())
            .initial_stream_window_size(window)
            .initial_connection_window_size(WIDE)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(text)?;
        let (connection, drive) = Connection::new(connection);
        tokio::spawn(drive);
        let request = Request::post("http://node/larder.peer.v1.Peer/Exchange")
            .header(header::CONTENT_TYPE, "application/grpc")
            .body(StreamBody::new(frames))
            .unwrap();
        let response = sender.send_request(request).await.map_err(text)?;
        match reason(response.headers()) {
            Some(reason) => Err(reason),
            None => Ok(Self { send, body: response.into_body(), unread: BytesMut::new(), connection }),
        }
    }

    /// Opens an exchange and completes the handshake like a real node.
    pub(crate) async fn hello(node: SocketAddr) -> Self {
        let mut raw = Self::begin(node, &hello(WALL_MS).encode_to_vec()).await.unwrap();
        raw.expect_hello().await;
        raw
    }

    pub(crate) async fn expect_hello(&mut self) {
        assert!(self.frame().await.hello.is_some());
    }

    pub(crate) fn send(&self, message: &[u8]) {
        self.send_bytes(framed(message));
    }

    pub(crate) fn respond(&self, answers: impl IntoIterator<Item = proto::Answer>) {
        self.send(&proto::Frame { answers: answers.into_iter().collect(), ..proto::Frame::default() }.encode_to_vec());
    }

    pub(crate) fn send_bytes(&self, bytes: Bytes) {
        // If the peer has closed the stream, the next receive reports it.
        let _ = self.send.send(body::Frame::data(bytes));
    }

    /// Aborts the connection.
    pub(crate) fn break_off(&self) {
        self.connection.abort.notify_one();
    }

    /// Waits until the connection is closed.
    pub(crate) async fn wait_until_closed(&mut self) {
        if let Some(ends) = &mut self.connection.closed {
            // Returns an error once the sender is dropped, which signals the close.
            let _ = ends.changed().await;
        }
    }

    pub(crate) async fn receive(&mut self) -> ExchangeEvent {
        loop {
            if let Some(message) = take_message(&mut self.unread) {
                return ExchangeEvent::Frame(proto::Frame::decode(message).unwrap());
            }
            match self.body.frame().await {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.unread.extend_from_slice(&data),
                    Err(frame) => {
                        return ExchangeEvent::Ended(reason(frame.trailers_ref().unwrap()).unwrap_or_default());
                    }
                },
                Some(Err(_)) | None => return ExchangeEvent::Broke,
            }
        }
    }

    /// Receives the next frame. Panics if the exchange ends first.
    /// Skips the empty frames that only acknowledge bytes.
    pub(crate) async fn frame(&mut self) -> proto::Frame {
        loop {
            let frame = match self.receive().await {
                ExchangeEvent::Frame(frame) => frame,
                other => panic!("{other:?}"),
            };
            let empty = proto::Frame { clock: frame.clock, view: frame.view, ..proto::Frame::default() };
            if frame != empty {
                return frame;
            }
        }
    }

    /// Receives frames until they have brought `count` requests.
    pub(crate) async fn requests(&mut self, count: usize) -> Vec<proto::Request> {
        let mut requests = Vec::new();
        while requests.len() < count {
            requests.extend(self.frame().await.requests);
        }
        requests
    }

    /// Skips all remaining frames and returns the peer's reason for ending the exchange.
    pub(crate) async fn end(&mut self) -> String {
        loop {
            match self.receive().await {
                ExchangeEvent::Frame(_) => {}
                ExchangeEvent::Ended(reason) => return reason,
                ExchangeEvent::Broke => return "it broke".to_owned(),
            }
        }
    }
}

pub(crate) async fn connect(node: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(node).await.unwrap();
    stream.set_nodelay(true).unwrap();
    stream
}

/// A fake node that hands each incoming exchange to the test.
pub(crate) struct RawNode {
    pub(crate) address: SocketAddr,
    exchanges: mpsc::UnboundedReceiver<Raw>,
    task: AbortHandle,
}

impl RawNode {
    pub(crate) async fn start() -> Self {
        Self::around(WIDE, |stream| stream).await
    }

    /// Starts a node with a receive window of `window` bytes per exchange.
    pub(crate) async fn with_window(window: u32) -> Self {
        Self::around(window, |stream| stream).await
    }

    /// Starts a node that passes each accepted stream through `wrap`.
    pub(crate) async fn around<S>(window: u32, wrap: impl Fn(TcpStream) -> S + Send + 'static) -> Self
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (exchange_tx, exchanges) = mpsc::unbounded_channel();
        let task = tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                stream.set_nodelay(true).unwrap();
                serve(wrap(stream), window, exchange_tx.clone());
            }
        });
        Self { address, exchanges, task: task.abort_handle() }
    }

    /// Accepts the next exchange without reading its first frame.
    pub(crate) async fn accept(&mut self) -> Raw {
        self.exchanges.recv().await.unwrap()
    }

    /// Accepts the next exchange and completes the handshake.
    pub(crate) async fn greet(&mut self) -> Raw {
        let mut raw = self.accept().await;
        raw.expect_hello().await;
        raw.send(&hello(WALL_MS).encode_to_vec());
        raw
    }
}

impl Drop for RawNode {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn serve<S>(stream: S, window: u32, exchange_tx: mpsc::UnboundedSender<Raw>)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let connection_cell: Arc<std::sync::OnceLock<Connection>> = Arc::default();
    let shared_cell = connection_cell.clone();
    let answer = service_fn(move |request: Request<Incoming>| {
        let connection = shared_cell.get().cloned().unwrap_or_default();
        let (send, frames) = frame_channel();
        // The test may have dropped the receiver.
        let _ = exchange_tx.send(Raw { send, body: request.into_body(), unread: BytesMut::new(), connection });
        let response = Response::builder().header(header::CONTENT_TYPE, "application/grpc");
        std::future::ready(response.body(StreamBody::new(frames)))
    });
    let http = server::conn::http2::Builder::new(TokioExecutor::new())
        .initial_stream_window_size(window)
        .initial_connection_window_size(WIDE)
        .serve_connection(TokioIo::new(stream), answer);
    let (connection, drive) = Connection::new(http);
    let _ = connection_cell.set(connection);
    tokio::spawn(drive);
}

type FrameSender = mpsc::UnboundedSender<body::Frame<Bytes>>;

type FrameStream = std::pin::Pin<Box<dyn Stream<Item = Result<body::Frame<Bytes>, !>> + Send>>;

/// Creates a channel whose receiving end is an HTTP/2 body stream.
fn frame_channel() -> (FrameSender, FrameStream) {
    let (send, sent) = mpsc::unbounded_channel();
    let frames = stream::unfold(sent, |mut sent| async { sent.recv().await.map(|frame| (Ok(frame), sent)) });
    (send, Box::pin(frames))
}

pub(crate) fn hello(wall_ms: u64) -> proto::Frame {
    let hello =
        proto::Hello { name: "b".into(), incarnation: 7, wall_ms, protocol_version: 3, ..proto::Hello::default() };
    proto::Frame { hello: Some(hello), ..proto::Frame::default() }
}

/// Returns a frame of requests for the group `g`.
pub(crate) fn frame(requests: Vec<proto::Request>) -> proto::Frame {
    proto::Frame { groups: vec!["g".into()], requests, ..proto::Frame::default() }
}

/// Adds the gRPC length prefix to a message.
pub(crate) fn framed(message: &[u8]) -> Bytes {
    let mut bytes = BytesMut::new();
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(message.len()).unwrap());
    bytes.put_slice(message);
    bytes.freeze()
}

/// Removes and returns the first complete message in `bytes`.
fn take_message(bytes: &mut BytesMut) -> Option<BytesMut> {
    let len = u32::from_be_bytes(bytes.get(1..5)?.try_into().unwrap()) as usize;
    if bytes.len() < 5 + len {
        return None;
    }
    bytes.advance(5);
    Some(bytes.split_to(len))
}

fn reason(headers: &HeaderMap) -> Option<String> {
    let message = headers.get("grpc-message").map(|message| message.to_str().unwrap().to_owned());
    message.or_else(|| headers.get("grpc-status").map(|status| status.to_str().unwrap().to_owned()))
}

/// Returns an update of a copy with these encoded entries.
pub(crate) fn update_copy(entries: Bytes) -> proto::request::Op {
    let version = Some(proto::Version::default());
    let label = Some(proto::CopyLabel { term: version, id: version });
    let page = Some(proto::EntryPage { entries, ..proto::EntryPage::default() });
    proto::request::Op::UpdateCopy(Box::new(proto::UpdateCopy { label, page, ..proto::UpdateCopy::default() }))
}
