//! The HTTP server for clients, peers and operators.
//!
//! [`serve`] accepts a connection, `guarded_socket.rs` validates each request's headers, hyper parses them, and
//! [`ClientHandler`] or [`AdminHandler`] handles the request. With TLS, a client may choose HTTP/2 instead (`http2.rs`). The
//! handlers that an embedded node also serves are in the library's `http_api` module.
//!
//! No web framework is used: there are only a dozen paths, keys must not be normalised, and a hit should cost little
//! more than hyper itself.

pub(crate) mod access_log;
mod admin;
mod admin_route;
mod api;
mod counted;
mod dead_letters;
mod framing;
mod guarded_socket;
mod http2;
mod listener;
mod own_hosts;
mod reference;
mod request_line;
mod tunnel;

pub use admin::{AdminHandler, Operations};
pub use api::{Api, ApiConfig, ClientHandler};
pub(crate) use dead_letters::{DeadLetterApi, LetterOutcome};
pub(crate) use http2::serve_http2;
#[doc(inline)]
pub use larder::http_api::{Body, Problem, ProblemKind};
pub use larder::peer::accept::Accept;
pub use listener::{Handler, HttpLimits, serve};
pub(crate) use listener::{Responder, serve_http1, serve_secured, serve_socket};
pub use reference::reference;

/// An HTTP response whose body is fully in memory and is written to the socket without copying.
pub type Response = http::Response<Body>;

/// An HTTP request whose body has not been read yet.
pub type Request = http::Request<hyper::body::Incoming>;
