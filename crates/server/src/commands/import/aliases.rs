//! Finds out whether two places hold the same keys: the source and the target, or two of the target's databases.
//!
//! Addresses can't show that, because a cluster has many and may stand behind a proxy. So this module writes a marker
//! in one place and looks for it in the other.

use std::{
    collections::BTreeSet,
    hash::{BuildHasher, RandomState},
};

use redis::{Value, pipe};

use super::{connection::ImportConnection, source::SourceReader, survey::SourceDatabase, target::TargetWriter};
use crate::commands::Failure;

/// How long a marker outlasts an interrupted import. It must outlast a slow reply.
const MARKER_TTL_MS: u64 = 120_000;

/// Fails if the source is the target's own cluster.
pub(super) async fn check_separate(databases: &[SourceDatabase], target: &mut TargetWriter) -> Result<(), Failure> {
    let mut is_proven = false;
    for database in databases {
        target.select_for(database.number).await?;
        let markers = write_markers(target.connection(), [database.prefix.as_bytes()]).await?;
        let Some(marker) = markers.first() else { continue };
        let source = ImportConnection::open(&database.server, 0).await?;
        let is_found = has_marker(&source, target.database(), marker).await;
        remove_markers(target.connection(), &markers).await?;
        if is_found? {
            let (source, target) = (&database.server, &target.connection().endpoint);
            return Err(Failure::usage(format!("{source} and {target} are one cluster: name the server to copy from")));
        }
        is_proven = true;
    }
    if !is_proven && databases.iter().any(|database| database.is_larder) {
        let target = &target.connection().endpoint;
        return Err(Failure::failed(format!("{target} stores no new key: give its groups room, and no origin")));
    }
    Ok(())
}

/// A group with an origin refuses `HLEN`, while `EXISTS` would load the key.
async fn has_marker(source: &ImportConnection, database: i64, marker: &[u8]) -> Result<bool, Failure> {
    if database != 0 && source.try_send::<()>(pipe().cmd("SELECT").arg(database)).await?.is_err() {
        return Ok(false);
    }
    let reply = source.try_send::<()>(pipe().cmd("HLEN").arg(marker)).await?;
    Ok(reply.is_err_and(|reply| reply.code == "WRONGTYPE"))
}

/// Returns those of `keys` that `earlier` has too, and that are one key in the target. That happens to the keys of a
/// group in `redis.prefixes`, which all databases share.
pub(super) async fn shared_with(
    earlier: &SourceReader,
    keys: &[Vec<u8>],
    target: &TargetWriter,
) -> Result<BTreeSet<Vec<u8>>, Failure> {
    let prefixed = Vec::from_iter(keys.iter().filter(|key| key.contains(&b':')));
    let exist = earlier.which_exist(&prefixed).await?;
    let repeated = Vec::from_iter(prefixed.into_iter().zip(exist).filter_map(|(key, exists)| exists.then_some(key)));
    let prefixes = BTreeSet::from_iter(repeated.iter().map(|key| prefix_of(key)));
    let markers = write_markers(target.connection(), prefixes).await?;
    if markers.is_empty() {
        return Ok(BTreeSet::new());
    }
    let mut commands = pipe();
    for marker in &markers {
        commands.cmd("EXISTS").arg(marker);
    }
    let other_database = ImportConnection::open(&target.connection().endpoint, earlier.number).await?;
    let found: Vec<bool> = other_database.send(&commands).await?;
    remove_markers(target.connection(), &markers).await?;
    let shared =
        Vec::from_iter(markers.iter().zip(found).filter(|(_, is_found)| *is_found).map(|(it, _)| prefix_of(it)));
    Ok(repeated.into_iter().filter(|key| shared.contains(&prefix_of(key))).cloned().collect())
}

/// Returns the start of `key`, up to and including its first colon.
fn prefix_of(key: &[u8]) -> &[u8] {
    key.split_inclusive(|byte| *byte == b':').next().unwrap_or_default()
}

/// Writes a marker under each prefix, and returns those that the target has stored.
async fn write_markers<'a>(
    target: &ImportConnection,
    prefixes: impl IntoIterator<Item = &'a [u8]>,
) -> Result<Vec<Vec<u8>>, Failure> {
    let name = format!("~import~{:016x}", RandomState::new().hash_one(()));
    let markers = Vec::from_iter(prefixes.into_iter().map(|prefix| [prefix, name.as_bytes()].concat()));
    let mut commands = pipe();
    for marker in &markers {
        // A group with an origin refuses the option `GET`, so no marker reaches an origin.
        commands.cmd("SET").arg(marker).arg(1).arg("PX").arg(MARKER_TTL_MS).arg("GET");
    }
    let mut stored = Vec::new();
    for (marker, reply) in markers.into_iter().zip(target.replies_to(&commands).await?) {
        match target.parse::<Value>(reply)? {
            Ok(_) => stored.push(marker),
            Err(reply) if reply.denies_access() => return Err(target.failure(&reply)),
            Err(_) => {}
        }
    }
    Ok(stored)
}

async fn remove_markers(target: &ImportConnection, markers: &[Vec<u8>]) -> Result<(), Failure> {
    target.send(pipe().cmd("DEL").arg(markers)).await
}
