//! Tests of a node inside a program's own web server: the router and the caching layer.

mod edits;
mod layer_cluster;
mod layer_cookies;
mod layer_links;
mod layer_page_rules;
mod layer_reuse;
mod layer_rules;
mod layer_sites;
mod router;
pub(crate) mod server;
