//! Opens connections to peers.

use std::{
    io,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures_util::{StreamExt, future::ready, stream};
use http::{Request, Response, Uri, uri::PathAndQuery};
use hyper::{body::Incoming, client::conn::http2, rt::Executor};
use hyper_util::rt::{TokioIo, TokioTimer};
use larder_core::{Member, NodeIdentity};
use prost::Message;
use tokio_util::io::InspectReader;
use tonic::{Code, Streaming, body::Body, client::Grpc};
use tower_service::Service;

use super::progress::ReceivedBytes;
use crate::{
    grpc::{
        limits,
        serve::EXCHANGE_PATH,
        shared_task::{SharedExecutor, SharedTask},
        wire::{
            codec::{RawCodec, RawFrame},
            convert,
        },
    },
    security::{HttpVersion, Security, connect_tcp},
};

/// What a node opens its connections with.
#[derive(Clone, Default, Debug)]
pub(super) struct Dialer {
    pub(super) security: Security,
    #[cfg(feature = "simulation")]
    pub(super) simulated: Option<super::simulation::SimulatedDialer>,
}

impl Dialer {
    pub(super) fn new(security: Security) -> Self {
        Self {
            security,
            #[cfg(feature = "simulation")]
            simulated: None,
        }
    }
}

/// Why a connection to a peer could not be opened.
pub(super) struct DialError {
    pub(super) reason: String,
    pub(super) cause: DialCause,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DialCause {
    /// Nothing listens at the address.
    Down,
    /// Another incarnation than the member's listens at the address.
    Replaced,
    /// The peer trusts this node's certificate, but does not take it for a node's.
    Forbidden,
    /// This node does not accept the peer's certificate.
    Untrusted,
    Other,
}

impl From<String> for DialError {
    fn from(reason: String) -> Self {
        Self { reason, cause: DialCause::Other }
    }
}

/// A connection with an open exchange. It works while its [`SharedTask`] runs, and closes when that ends.
pub(super) struct PeerConnection {
    pub(super) frames: Streaming<RawFrame>,
}

impl PeerConnection {
    /// Receives the peer's handshake and checks that the peer is `member`. Must be called before reading other frames.
    /// Returns the time on the peer's clock.
    ///
    /// # Errors
    ///
    /// Returns the reason why the handshake failed.
    pub(super) async fn receive_hello(&mut self, identity: &NodeIdentity, member: &Member) -> Result<u64, DialError> {
        let first = self.frames.message().await.and_then(|first| first.map(RawFrame::decode).transpose());
        let first = first.map_err(|status| format!("the peer refused: {}", status.message()))?;
        let first = first.ok_or_else(|| "the peer closed the exchange before its hello".to_owned())?;
        convert::check_member(&first, member).map_err(|reason| {
            // Without an incarnation, a wrong name more likely means a wrong address in the member list.
            let is_replaced =
                first.hello.as_ref().is_some_and(|hello| ![0, hello.incarnation].contains(&member.incarnation));
            DialError { reason, cause: if is_replaced { DialCause::Replaced } else { DialCause::Other } }
        })?;
        convert::check_hello(identity, &first).map_err(|error| error.to_string())?;
        Ok(first.responder_time)
    }
}

/// Connects to a member, exchanges handshakes and disconnects.
///
/// # Errors
///
/// Returns the reason why the connection or the handshake failed.
pub(super) async fn handshake(
    member: &Member,
    uri: &Uri,
    identity: &NodeIdentity,
    dialer: &Dialer,
) -> Result<(), DialError> {
    // Keep the request stream open until the peer has replied.
    let hello = convert::hello_frame(identity).encode_to_vec().into();
    let hello = stream::once(ready(hello)).chain(stream::pending());
    let task = SharedTask::default();
    let dialled = dial(&member.address, uri, dialer, task.executor(), hello, ReceivedBytes::default(), || ());
    task.run(async { dialled.await?.receive_hello(identity, member).await.map(drop) }).await
}

/// Connects to `address` and opens an exchange that sends the encoded frames from `outgoing`. Calls `on_accept` once the
/// peer's host has accepted the connection.
///
/// # Errors
///
/// Returns the reason why the exchange could not be opened.
pub(super) async fn dial<S>(
    address: &str,
    uri: &Uri,
    dialer: &Dialer,
    executor: SharedExecutor,
    outgoing: S,
    received: ReceivedBytes,
    on_accept: impl FnOnce(),
) -> Result<PeerConnection, DialError>
where
    S: stream::Stream<Item = Bytes> + Send + 'static,
{
    #[cfg(feature = "simulation")]
    if let Some(simulated) = &dialer.simulated {
        let frames = simulated.dial(address, outgoing, received, on_accept).await?;
        return Ok(PeerConnection { frames });
    }
    let socket = async {
        let stream = connect_tcp(address).await?;
        on_accept();
        dialer.security.secure(stream, address, HttpVersion::Two).await
    };
    let socket = socket.await.map_err(|error| DialError {
        reason: format!("connecting failed: {error}"),
        cause: match (error.kind(), error.raw_os_error()) {
            (io::ErrorKind::ConnectionRefused, _) => DialCause::Down,
            (io::ErrorKind::PermissionDenied, None) => DialCause::Untrusted,
            _ => DialCause::Other,
        },
    })?;
    // Count at the socket, because HTTP/2 would report the bytes only at the end of each of its frames.
    let socket = InspectReader::new(socket, move |bytes| received.add(bytes.len()));
    let (sender, connection) = http2::Builder::new(executor.clone())
        .timer(TokioTimer::new())
        .initial_stream_window_size(limits::STREAM_WINDOW)
        .initial_connection_window_size(limits::CONNECTION_WINDOW)
        .max_frame_size(limits::HTTP_FRAME_LEN_MAX)
        .handshake(TokioIo::new(socket))
        .await
        .map_err(|error| format!("the HTTP/2 handshake failed: {error}"))?;
    executor.execute(connection);
    let mut client =
        Grpc::with_origin(Http2Service(sender), uri.clone()).max_decoding_message_size(limits::RESPONSE_FRAME_LEN_MAX);
    client.ready().await.map_err(|error| format!("the HTTP/2 handshake failed: {error}"))?;
    let (outgoing, path) = (tonic::Request::new(outgoing), PathAndQuery::from_static(EXCHANGE_PATH));
    let response = client.streaming(outgoing, path, RawCodec).await;
    let response = response.map_err(|status| DialError {
        reason: format!("the peer refused: {}", status.message()),
        cause: if status.code() == Code::PermissionDenied { DialCause::Forbidden } else { DialCause::Other },
    })?;
    Ok(PeerConnection { frames: response.into_inner() })
}

/// Adapts a hyper connection to the `Service` trait that tonic's client requires.
struct Http2Service(http2::SendRequest<Body>);

impl Service<Request<Body>> for Http2Service {
    type Response = Response<Incoming>;
    type Error = hyper::Error;
    type Future = futures_util::future::BoxFuture<'static, Result<Response<Incoming>, hyper::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), hyper::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(self.0.send_request(request))
    }
}
