//! Gets a listener its temporary replication slot.
//!
//! A new slot waits for every writing transaction on the server, which may be open for hours. A copy of another
//! listener's slot is ready at once, so only the first listener of a database creates one.

use std::{io, sync::atomic::Ordering::Relaxed, time::Duration};

use larder_core::Excerpt;
use parking_lot::Mutex;
use tokio::time::sleep;
use tokio_postgres::{Client, types::Type};

use super::{DatabaseFeed, wire::Replication};
use crate::postgres::follow::{FollowError, server::DirectConnection};

/// The slots of version 0.2.0 have other names, and must not be copied: they are confirmed past invisible commits.
const NAME_PREFIX: &str = "larder_follow_";

/// How often a listener looks for the transaction that its new slot waits for.
const OBSTACLE_INTERVAL: Duration = Duration::from_millis(500);

/// A server that waits for a transaction does not notice that its client has gone, and keeps the slot, unless it checks the
/// connection. That check starts with the next SQL statement, and goes on during a replication command that follows at once.
const CHECK_CONNECTION: &str = "SET client_connection_check_interval = '1s'; SELECT";

const BLOCKER: &str = "
    SELECT blocker, usename::text, datname::text FROM pg_replication_slots, unnest(pg_blocking_pids(active_pid)) blocker
    LEFT JOIN pg_stat_activity ON pid = blocker WHERE slot_name = $1 LIMIT 1";

/// Says what a listener's new slot is waiting for.
#[derive(Default)]
pub(in crate::postgres::follow) struct SlotObstacle(Mutex<Option<String>>);

impl SlotObstacle {
    pub(in crate::postgres::follow) fn get(&self) -> Option<String> {
        self.0.lock().clone()
    }

    pub(super) fn clear(&self) {
        *self.0.lock() = None;
    }

    async fn watch(&self, client: &Client, slot: &str) -> Result<!, FollowError> {
        loop {
            sleep(OBSTACLE_INTERVAL).await;
            let Some(row) = client.query_typed_opt(BLOCKER, &[(&slot, Type::TEXT)]).await? else { continue };
            let (process, user, database): (i32, Option<&str>, Option<&str>) =
                (row.try_get(0)?, row.try_get(1)?, row.try_get(2)?);
            let transaction = match (user, database) {
                (Some(user), Some(database)) => format!(
                    "the transaction in process {process} of the user {} in the database {}",
                    Excerpt(user),
                    Excerpt(database)
                ),
                _ if process == 0 => "a transaction in pg_prepared_xacts".to_owned(),
                _ => format!("the transaction in process {process}"),
            };
            *self.0.lock() =
                Some(format!("the first replication slot waits for {transaction}: let it finish, or end it"));
        }
    }
}

pub(super) fn name_for(control: &DirectConnection) -> String {
    format!("{NAME_PREFIX}{}", control.server.process)
}

/// Gives `replication` a slot before whose position every commit is visible. Returns whether it is a copy.
pub(super) async fn acquire(
    replication: &mut Replication,
    slot: &str,
    control: &DirectConnection,
    feed: &DatabaseFeed,
) -> Result<bool, FollowError> {
    if let Err(error) = replication.run(CHECK_CONNECTION).await? {
        tracing::debug!(%error, "the server's platform can't check connections");
    }
    if !feed.has_copy_failed.load(Relaxed) && copy_latest(replication, slot).await? {
        return Ok(true);
    }
    let create = format!("CREATE_REPLICATION_SLOT {slot} TEMPORARY LOGICAL pgoutput (SNAPSHOT 'nothing')");
    tokio::select! {
        created = replication.run(&create) => created??,
        Err(error) = feed.obstacle.watch(control.client(), slot) => return Err(error),
    };
    Ok(false)
}

/// Ends the wait of a new slot, also on a server that can't check its connections.
pub(super) async fn cancel(slot: &str, control: &DirectConnection) -> Result<(), FollowError> {
    let cancel = "SELECT pg_cancel_backend(active_pid) FROM pg_replication_slots WHERE slot_name = $1";
    control.client().execute_typed(cancel, &[(&slot, Type::TEXT)]).await?;
    Ok(())
}

/// Returns whether another listener's slot has been copied.
async fn copy_latest(replication: &mut Replication, slot: &str) -> io::Result<bool> {
    let copy = format!(
        "SELECT pg_copy_logical_replication_slot(slot_name, '{slot}', true) FROM (
            SELECT slot_name FROM pg_replication_slots
            WHERE starts_with(slot_name::text, '{NAME_PREFIX}') AND temporary AND database = current_database()
                AND confirmed_flush_lsn IS NOT NULL AND restart_lsn IS NOT NULL
            ORDER BY confirmed_flush_lsn DESC LIMIT 1) AS latest"
    );
    // The other listener may just have stopped, and a provider may not allow the function.
    let copied = replication.run(&copy).await?;
    Ok(copied
        .inspect_err(|error| tracing::info!(%error, "can't copy another listener's slot"))
        .is_ok_and(|rows| rows > 0))
}
