//! The traits through which the core reaches origins, peers and the member list. Other crates implement them.

pub(crate) mod change_feed;
pub(crate) mod loader;
pub(crate) mod membership;
pub(crate) mod origin_scope;
pub(crate) mod origin_store;
pub(crate) mod query_feed;
pub(crate) mod saved_blocks;
pub(crate) mod transport;
