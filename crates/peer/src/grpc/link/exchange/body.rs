//! Makes an [`Exchange`] the body of a gRPC response.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http::HeaderMap;
use hyper::body::{Body as HttpBody, Frame as Piece};
use tonic::{Code, Status};

use super::Exchange;

impl HttpBody for Exchange {
    type Data = Bytes;
    type Error = Status;

    /// Yields the response frames, followed by the gRPC status in the trailers.
    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Piece<Bytes>, Status>>> {
        let this = self.get_mut();
        if this.is_finished {
            return Poll::Ready(None);
        }
        let status = match ready!(this.poll_next(cx)) {
            Some(Ok(piece)) => return Poll::Ready(Some(Ok(Piece::data(piece)))),
            Some(Err(status)) => status,
            None => Status::new(Code::Ok, ""),
        };
        this.is_finished = true;
        let mut trailers = HeaderMap::new();
        status.add_header(&mut trailers)?;
        Poll::Ready(Some(Ok(Piece::trailers(trailers))))
    }
}
