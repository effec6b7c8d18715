//! An HTTP client that sends paths verbatim and never follows redirects.

use std::{collections::HashMap, net::SocketAddr, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, Method, Request};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};

/// The group name used by all daemon tests.
pub const GROUP: &str = "g";

/// The error of a request that got no response.
pub type RequestError = Box<dyn std::error::Error + Send + Sync>;

/// Awaits `future`, and panics if it takes longer than `time`.
pub async fn within<T>(time: Duration, what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(time, future).await.unwrap_or_else(|_| panic!("{what} timed out after {time:?}"))
}

/// An HTTP response with its body fully read.
#[derive(Clone, Debug)]
pub struct HttpResponse {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl HttpResponse {
    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }

    pub fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Returns a header's value, or an empty string if it is missing.
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }

    /// Parses a page of metrics and returns the value of the sample with this name and labels.
    pub fn sample(&self, sample: &str) -> i64 {
        let value = self.text().lines().find_map(|line| line.strip_prefix(sample)?.strip_prefix(' '));
        value.unwrap_or_else(|| panic!("{sample} is missing: {}", self.text())).parse().unwrap()
    }

    /// Parses an error response and returns its status and problem type.
    #[track_caller]
    pub fn problem(&self) -> (u16, String) {
        assert_eq!(self.header("content-type"), "application/problem+json", "{self:?}");
        let problem = self.json();
        assert_eq!(problem["status"], self.status);
        (self.status, problem["type"].as_str().unwrap().to_owned())
    }
}

/// A keep-alive HTTP/1.1 connection.
pub struct Connection(SendRequest<Full<Bytes>>);

impl Connection {
    pub async fn open(address: SocketAddr) -> Result<Self, RequestError> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Self::over(stream).await
    }

    pub async fn over(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> Result<Self, RequestError> {
        let (sender, connection) = handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok(Self(sender))
    }

    pub fn is_closed(&self) -> bool {
        self.0.is_closed()
    }

    pub async fn send(&mut self, request: Request<Full<Bytes>>) -> Result<HttpResponse, RequestError> {
        let (head, body) = self.0.send_request(request).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        Ok(HttpResponse { status: head.status.as_u16(), headers: head.headers, body })
    }
}

/// One client's keep-alive connections, at most one for each address.
#[derive(Default)]
pub struct Connections(HashMap<SocketAddr, Connection>);

impl Connections {
    /// Sends a request, on a new connection if the server has closed the idle one. A request that fails or is
    /// cancelled closes its connection.
    pub async fn send(
        &mut self,
        address: SocketAddr,
        request: Request<Full<Bytes>>,
    ) -> Result<HttpResponse, RequestError> {
        let mut connection = match self.0.remove(&address) {
            Some(connection) if !connection.is_closed() => connection,
            _ => Connection::open(address).await?,
        };
        let response = connection.send(request).await?;
        self.0.insert(address, connection);
        Ok(response)
    }

    pub fn close(&mut self, address: SocketAddr) {
        self.0.remove(&address);
    }
}

/// Sends a request on a new connection.
pub async fn send_request(address: SocketAddr, request: Request<Full<Bytes>>) -> Result<HttpResponse, RequestError> {
    Connection::open(address).await?.send(request).await
}

/// Builds a request with the given headers and body. The host is `localhost`, unless `headers` has one.
pub fn request(method: Method, path: &str, headers: &[(&str, &str)], body: impl Into<Bytes>) -> Request<Full<Bytes>> {
    let mut request = Request::builder().method(method).uri(path);
    if headers.iter().all(|(name, _)| *name != "host") {
        request = request.header("host", "localhost");
    }
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    request.body(Full::new(body.into())).unwrap()
}

pub fn get(path: &str) -> Request<Full<Bytes>> {
    request(Method::GET, path, &[], "")
}

pub fn get_key(key: impl AsRef<[u8]>) -> Request<Full<Bytes>> {
    get(&key_path(key))
}

pub fn put_key(key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Request<Full<Bytes>> {
    request(Method::PUT, &key_path(key), &[], value)
}

pub fn delete_key(key: impl AsRef<[u8]>) -> Request<Full<Bytes>> {
    request(Method::DELETE, &key_path(key), &[], "")
}

/// Returns the path of a key in [`GROUP`], with every non-alphanumeric byte percent-encoded.
pub fn key_path(key: impl AsRef<[u8]>) -> String {
    format!("/v1/groups/{GROUP}/keys/{}", percent_encode(key.as_ref(), NON_ALPHANUMERIC))
}

/// Returns the value that the test origin serves for `key`.
pub fn origin_value(key: impl AsRef<[u8]>) -> String {
    key.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}
