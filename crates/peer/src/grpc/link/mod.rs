//! Both ends of the stream between two nodes: a [`lane`] sends requests, and an [`exchange`] responds to them.

mod dial;
pub(crate) mod exchange;
mod lane;
mod member_refusal;
pub(crate) mod progress;
#[cfg(feature = "simulation")]
pub mod simulation;
mod traced_write;
mod transit;
mod transport;

pub use member_refusal::MemberRefusal;
pub use transport::GrpcTransport;
