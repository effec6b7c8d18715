//! Lets `larder-sim` put its own connections under the link, in place of TCP and HTTP/2. Not for use by other programs.

use std::{cell::Cell, fmt, future::ready, sync::Arc};

use bytes::Bytes;
use futures_util::{
    FutureExt, Stream, StreamExt,
    stream::{self, BoxStream},
};
use http::{Request, StatusCode, Uri};
use http_body_util::{BodyExt, StreamBody};
use hyper::{body::Frame, service::Service};
use tonic::{Status, Streaming, body::Body, codec::EncodeBody};

use super::{
    dial::{DialCause, DialError},
    progress::ReceivedBytes,
};
use crate::grpc::{
    GrpcTransport, PeerEndpoint, limits,
    wire::codec::{RawDecoder, RawEncoder, RawFrame},
};

/// One direction of a connection.
pub type ByteStream = BoxStream<'static, Bytes>;

/// The response of a host on which no process listens at the address.
pub const REFUSAL: &[u8] = b"refused";

thread_local! {
    pub(super) static COUNTS_TRANSIT: Cell<bool> = const { Cell::new(true) };
}

/// Switches off, on this thread, the rule that time in transit counts against a deadline (P8).
pub fn ignore_transit() {
    COUNTS_TRANSIT.set(false);
}

/// A connection that a node has begun to open.
pub struct SimulatedConnection {
    /// The bytes that come back.
    pub responses: ByteStream,
    /// Whether the host at the address answers at all.
    pub is_reachable: bool,
}

type OpenSimulated = dyn Fn(&str, ByteStream) -> SimulatedConnection + Send + Sync;

/// Opens the connections of one node.
#[derive(Clone)]
pub struct SimulatedDialer(Arc<OpenSimulated>);

impl SimulatedDialer {
    /// `connect` takes an address and the requests.
    pub fn new(connect: impl Fn(&str, ByteStream) -> SimulatedConnection + Send + Sync + 'static) -> Self {
        Self(Arc::new(connect))
    }

    pub(super) async fn dial(
        &self,
        address: &str,
        frames: impl Stream<Item = Bytes> + Send + 'static,
        received: ReceivedBytes,
        on_accept: impl FnOnce(),
    ) -> Result<Streaming<RawFrame>, DialError> {
        let requests = Body::new(EncodeBody::new_client(RawEncoder, frames.map(Ok), None, None));
        let SimulatedConnection { mut responses, is_reachable } = (self.0)(address, to_bytes(requests));
        if is_reachable {
            on_accept();
        }
        let first = responses.next().await;
        if first.as_deref() == Some(REFUSAL) {
            return Err(DialError { reason: "the connection was refused".to_owned(), cause: DialCause::Down });
        }
        let responses = stream::iter(first).chain(responses).inspect(move |bytes| received.add(bytes.len()));
        let responses = to_body(responses.boxed());
        Ok(Streaming::new_response(RawDecoder, responses, StatusCode::OK, None, Some(limits::RESPONSE_FRAME_LEN_MAX)))
    }
}

impl fmt::Debug for SimulatedDialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimulatedDialer").finish_non_exhaustive()
    }
}

impl GrpcTransport {
    /// Makes the transport connect through `dialer`.
    #[doc(hidden)]
    #[must_use]
    pub fn simulated(mut self, dialer: SimulatedDialer) -> Self {
        self.dialer.simulated = Some(dialer);
        self
    }
}

/// Returns the responses to a connection's requests, which are served while the responses are polled.
pub fn serve(endpoint: PeerEndpoint, requests: ByteStream) -> ByteStream {
    let mut request = Request::new(to_body(requests));
    *request.uri_mut() = Uri::from_static(PeerEndpoint::PATH);
    let responses = async move {
        let Ok(response) = endpoint.call(request).await;
        to_bytes(response.into_body())
    };
    responses.flatten_stream().boxed()
}

fn to_body(bytes: ByteStream) -> Body {
    Body::new(StreamBody::new(bytes.map(|bytes| Ok::<_, Status>(Frame::data(bytes)))))
}

/// An error closes the connection.
fn to_bytes(body: Body) -> ByteStream {
    body.into_data_stream().scan((), |(), bytes| ready(bytes.ok())).boxed()
}
