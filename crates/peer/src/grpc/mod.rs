//! The gRPC transport between nodes, and the gRPC services for clients.
//!
//! A separate gRPC call per request would cost a stream, headers and several wake-ups. Nodes therefore keep a stream
//! open and batch requests into frames (see `proto/larder/peer/v1/peer.proto`). Requests that queue up while one frame
//! is being written go into the next, so batches grow with load and no request waits for a frame to fill.
//!
//! - [`GrpcTransport`] creates links to peers. A link uses one to four *lanes*, depending on load. Each lane has one
//!   connection, one task and its pending requests.
//! - [`PeerEndpoint`] serves peers, on the node's listener or in a program's own tonic, axum or hyper server. The daemon
//!   also serves `larder.v1.Cache`, `larder.v1.Lock`, reflection and `grpc.health.v1` there. These are ordinary gRPC
//!   services, usable from generated clients in any language.
//! - `proto` contains the peer messages and [`api`] the client messages. `status` maps errors to gRPC statuses.
//!
//! Request semantics, failover and backing off from failed peers belong to the core crate.

pub mod api;
mod callers;
#[cfg(test)]
mod doc_tables;
pub(crate) mod endpoint;
#[doc(hidden)]
pub mod limits;
pub(crate) mod link;
pub(crate) mod serve;
mod shared_task;
#[doc(hidden)]
pub mod status;
mod streams;
mod wire;

pub use endpoint::PeerEndpoint;
pub use link::GrpcTransport;
#[cfg(feature = "simulation")]
#[doc(hidden)]
pub use link::simulation;
#[doc(hidden)]
pub use {link::MemberRefusal, serve::serve};

/// Generated messages and service of the peer protocol.
#[allow(
    clippy::allow_attributes,
    clippy::allow_attributes_without_reason,
    clippy::default_trait_access,
    clippy::doc_markdown,
    clippy::missing_errors_doc,
    missing_docs,
    reason = "generated code"
)]
#[doc(hidden)]
pub mod proto {
    include!("generated/larder.peer.v1.rs");
}
