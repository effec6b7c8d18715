//! A server for HTTP/1.1 and gRPC whose responses a test scripts.

use std::sync::{Arc, mpsc};

use bytes::Bytes;
use futures_util::stream;
use http::{HeaderMap, Request, Response, StatusCode, Version};
use http_body_util::{BodyExt, StreamBody};
use hyper::{
    body::{Frame, Incoming},
    server::conn::{http1, http2},
    service::service_fn,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{net::TcpListener, task::JoinSet};

/// Serves on loopback until it is dropped.
pub struct ScriptedServer {
    pub url: String,
    _task: JoinSet<()>,
    _clock_guard: mpsc::Sender<!>,
}

impl ScriptedServer {
    /// Starts a server that calls `respond` with each request's path and the first piece of its body.
    ///
    /// With HTTP/2 it speaks gRPC: it sends the bytes as one message, or, after another status than 200, as the text of
    /// an error.
    ///
    /// tokio's clock stands still while the server exists, so that no request times out on a starved machine.
    pub async fn start(
        version: Version,
        respond: impl Fn(&str, &[u8]) -> (StatusCode, Vec<u8>) + Send + Sync + 'static,
    ) -> Self {
        tokio::time::pause();
        // A paused clock does not advance by itself while a blocking task runs.
        let (clock_guard, released) = mpsc::channel();
        tokio::task::spawn_blocking(move || released.recv());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (url, respond) = (format!("http://{}", listener.local_addr().unwrap()), Arc::new(respond));
        let service = service_fn(move |mut request: Request<Incoming>| {
            let respond = respond.clone();
            async move {
                let first = request.frame().await.and_then(|frame| frame.ok()?.into_data().ok()).unwrap_or_default();
                let (status, bytes) = respond(request.uri().path(), &first);
                let (status, frames) = match version {
                    Version::HTTP_2 => (StatusCode::OK, grpc_frames(status, &bytes)),
                    _ => (status, vec![Frame::data(bytes.into())]),
                };
                let body = StreamBody::new(stream::iter(frames.into_iter().map(Ok::<_, !>)));
                Response::builder().status(status).body(body)
            }
        });
        let mut task = JoinSet::new();
        task.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                stream.set_nodelay(true).unwrap();
                let (stream, service) = (TokioIo::new(stream), service.clone());
                tokio::spawn(async move {
                    match version {
                        Version::HTTP_2 => {
                            http2::Builder::new(TokioExecutor::new()).serve_connection(stream, service).await
                        }
                        _ => http1::Builder::new().serve_connection(stream, service).await,
                    }
                });
            }
        });
        Self { url, _task: task, _clock_guard: clock_guard }
    }
}

fn grpc_frames(status: StatusCode, bytes: &[u8]) -> Vec<Frame<Bytes>> {
    let mut trailers = HeaderMap::new();
    if status.is_success() {
        trailers.insert("grpc-status", 0.into());
        let message = [&[0], &u32::try_from(bytes.len()).unwrap().to_be_bytes()[..], bytes].concat();
        return vec![Frame::data(message.into()), Frame::trailers(trailers)];
    }
    let text = percent_encoding::percent_encode(bytes, percent_encoding::NON_ALPHANUMERIC).to_string();
    // PERMISSION_DENIED, after which the client keeps its connection.
    trailers.insert("grpc-status", 7.into());
    trailers.insert("grpc-message", text.try_into().unwrap());
    vec![Frame::trailers(trailers)]
}
