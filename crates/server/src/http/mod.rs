//! The HTTP server for clients, peers and operators.
//!
//! [`serve`] accepts a connection, `intake.rs` buffers and validates each request's headers, hyper parses them,
//! `route.rs` selects the endpoint, and [`Clients`] or [`Admin`] handles the request. `get_response.rs` builds
//! responses to gets, and `problem.rs` builds error responses.
//!
//! No web framework is used: there are only a dozen paths, keys must not be normalised, and a hit should cost little
//! more than hyper itself.

mod admin;
mod api;
mod body;
mod conditions;
mod content;
mod dead_letters;
mod exposition;
mod framing;
mod get_many;
mod get_response;
mod intake;
mod invalidate;
mod json;
mod listener;
mod locks;
mod metrics;
mod node_info;
mod problem;
mod process_metrics;
mod reference;
mod route;
mod unread_body;
mod write;

pub use admin::{Admin, Operations};
pub use api::{Api, ApiConfig, Clients};
pub use body::Body;
pub use larder::peer::accept::Accept;
pub(crate) use listener::serve_until;
pub use listener::{Handler, HttpLimits, serve};
pub use problem::{Problem, ProblemKind};
pub use reference::reference;

/// An HTTP response whose body is fully in memory and is written to the socket without copying.
pub type Response = http::Response<Body>;

/// An HTTP request whose body has not been read yet.
pub type Request = http::Request<hyper::body::Incoming>;
