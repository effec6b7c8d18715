//! The daemon's inputs to a warm restart: a digest of the settings of a group's origin, and an upper bound on the clock
//! times that this run has reserved in its journal.

use std::{env, path, sync::Arc};

use larder::{
    core::Node,
    origin::journal::{Journal, RESERVATION_LEAD_MAX},
};
use ring::digest::{SHA256, digest};

use crate::config::{GroupSection, OriginConfig, Secret};

/// Returns a digest of all settings of the group's origin, or `None` if its entries can't outlast a stop.
///
/// It covers the secrets, because other credentials may see other values. A release that describes an origin
/// differently only makes the group start empty. A group without an origin could not recover, so it has no digest.
pub(super) fn origin_identity(group: &GroupSection) -> Option<Arc<[u8]>> {
    let hidden = match &group.origin {
        origin if origin.has_change_feed() => return None,
        OriginConfig::None => return Some(Arc::default()),
        OriginConfig::Http(http) => reveal([&http.url].into_iter().chain(http.headers.values())),
        OriginConfig::Object(object) => reveal([&object.url].into_iter().chain(object.options.values())),
        OriginConfig::Postgres(postgres) => reveal([&postgres.url]),
        OriginConfig::Redis(redis) => reveal([&redis.url]),
        OriginConfig::Directory(directory) => format!("{:?}", path::absolute(&directory.path).ok()),
        // The database's path may be relative.
        OriginConfig::Sqlite(_) => format!("{:?}", env::current_dir().ok()),
    };
    let text = format!("{:?} {:?} {hidden}", group.origin, group.origin_options);
    Some(digest(&SHA256, text.as_bytes()).as_ref().into())
}

fn reveal<'a>(secrets: impl IntoIterator<Item = &'a Secret>) -> String {
    format!("{:?}", Vec::from_iter(secrets.into_iter().map(Secret::reveal)))
}

/// Returns a time that no reservation of this run exceeds, even one that is still being written, and that the first
/// one of any later run does (V2). The node must have stopped renewing its reservation.
pub(super) fn clock_limit_ms(node: &Node, journal: Option<&Journal>) -> u64 {
    let reserved = journal.map(Journal::clock_floor).unwrap_or_default().max(node.identity().reading());
    reserved.wall_ms().max(node.identity().cluster_clock().wall_ms() + RESERVATION_LEAD_MAX.as_millis() as u64)
}
