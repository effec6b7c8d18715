//! What the proxy's layer tells operators: why a request missed, and which pages the hashed keys stand for.
//!
//! Nothing here decides how a request is answered, and the daemon counts the requests.

pub(super) mod labels;
pub(super) mod names;
pub(super) mod own_gets;
pub(super) mod reasons;
pub(super) mod search;
pub(super) mod seen;
