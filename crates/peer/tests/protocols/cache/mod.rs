//! Tests of the gRPC client API, using tonic clients against a real listener.

mod calls;
mod limits;
mod locks;
mod node;
mod services;
