//! The requests and responses of the endpoints under `/v1`. Routing and access checks happen before them.

pub(super) mod edit;
pub(super) mod fill;
pub(super) mod get_at_owner;
pub(super) mod get_many;
pub(super) mod get_response;
pub(super) mod invalidate;
pub(super) mod locks;
pub(super) mod node_info;
pub(super) mod openapi;
pub(super) mod write;
