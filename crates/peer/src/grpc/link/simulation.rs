//! Lets `larder-sim` put its own connections under the link, in place of TCP and HTTP/2. Not for use by other programs.

use std::{
    cell::{Cell, RefCell},
    future::ready,
    rc::Rc,
};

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
    PeerEndpoint, limits,
    wire::codec::{RawDecoder, RawEncoder, RawFrame},
};

/// One direction of a connection.
pub type ByteStream = BoxStream<'static, Bytes>;

/// The response of a host on which no process listens at the address.
pub const REFUSAL: &[u8] = b"refused";

type SimulatedDial = dyn Fn(&str, ByteStream) -> (ByteStream, bool);

thread_local! {
    pub(super) static CONNECT: RefCell<Option<Rc<SimulatedDial>>> = const { RefCell::new(None) };
    pub(super) static COUNTS_TRANSIT: Cell<bool> = const { Cell::new(true) };
}

/// Makes this thread's links call `connect`, which takes an address and the requests, and returns the responses and
/// whether the host can be reached. `counts_transit` says whether time in transit counts against a deadline (P8).
pub fn enter(connect: impl Fn(&str, ByteStream) -> (ByteStream, bool) + 'static, counts_transit: bool) {
    CONNECT.set(Some(Rc::new(connect)));
    COUNTS_TRANSIT.set(counts_transit);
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

pub(super) async fn dial(
    address: &str,
    frames: impl Stream<Item = Bytes> + Send + 'static,
    received: ReceivedBytes,
    on_accept: impl FnOnce(),
) -> Result<Streaming<RawFrame>, DialError> {
    let requests = Body::new(EncodeBody::new_client(RawEncoder, frames.map(Ok), None, None));
    let responses = CONNECT.with_borrow(Clone::clone).map(|connect| connect(address, to_bytes(requests)));
    let (mut responses, is_accepted) = responses.unwrap_or_else(|| (stream::empty().boxed(), false));
    if is_accepted {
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

fn to_body(bytes: ByteStream) -> Body {
    Body::new(StreamBody::new(bytes.map(|bytes| Ok::<_, Status>(Frame::data(bytes)))))
}

/// An error closes the connection.
fn to_bytes(body: Body) -> ByteStream {
    body.into_data_stream().scan((), |(), bytes| ready(bytes.ok())).boxed()
}
