//! The handlers of the HTTP API, which the daemon and an embedded node's router share.
//!
//! `route.rs` selects the endpoint, `access.rs` checks the caller, and [`NodeApi`] handles the request with
//! `endpoints/`. `problem.rs` builds error responses. Listening and connection limits are left to the server.
//!
//! This module is public only for `larder-server`. Programs use `Node::router`.

mod access;
pub(crate) mod api;
mod body;
mod client_eof;
mod content;
mod downloads;
mod encoded_values;
pub mod encoding;
mod endpoints;
mod exposition;
#[cfg(test)]
mod fuzz;
mod json;
pub(crate) mod problem;
mod request_headers;
pub mod route;
mod served_groups;
pub mod typography;
pub mod unread_body;

pub use access::refuse_other_sites;
pub use api::{NodeApi, no_content};
pub use body::{Body, RequestBody, SHORT_LEN_MAX, UPLOAD_LEN_MAX};
pub use client_eof::ClientEof;
pub use endpoints::node_info::ProblemSource;
use http::{HeaderValue, header};
pub use json::json;
pub use problem::{PROBLEMS, Problem, ProblemKind, help_page};

/// An HTTP response whose body is fully in memory.
pub type Response = http::Response<Body>;

/// Returns the name, type and description of each metric, which `docs/reference/metrics.md` is tested against.
pub fn describe_metrics() -> impl Iterator<Item = [String; 3]> {
    crate::metrics::families().map(|family| {
        let labels = family.labels.join(",");
        let labels = if labels.is_empty() { labels } else { format!("{{{labels}}}") };
        let name = format!("`{}{}{labels}`", family.name, family.kind.suffix());
        [name, family.kind.as_str().to_owned(), family.help.to_owned()]
    })
}

fn text(text: String, media_type: &'static str) -> Response {
    let mut response = Response::new(text.into());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    response
}
