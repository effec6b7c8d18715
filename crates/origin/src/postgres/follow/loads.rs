//! [`LoadGuard`]: makes sure that a load runs the query that is followed, on the server that is followed.
//!
//! A pooled connection may be older than a switchover or a migration. It then still leads to the former primary, or has
//! plans in which a name means the former table, or in which the former result of a function is a constant. Only the
//! listeners see such an event, but each one empties the group, and so every node learns when to doubt its connections.

use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_postgres::Error;

use super::server::{IS_READ_ONLY, session_id};
use crate::postgres::{
    column_type::ColumnType,
    key_type::KeyType,
    pool::{ConnectError, PooledConnection, PostgresPool},
    pooler::query_text,
    quota::Purpose,
};

pub(super) struct LoadGuard {
    pool: PostgresPool,
    state: Mutex<GuardState>,
}

#[derive(Clone, Copy, Default)]
struct GuardState {
    /// The [session](session_id) for which the query is followed, or zero before it has been.
    followed_session: u64,
    /// Rises whenever the group is emptied.
    generation: u64,
    /// When one of those two last changed.
    doubted_at: Option<Instant>,
}

impl LoadGuard {
    pub(super) fn new(pool: PostgresPool) -> Self {
        Self { pool, state: Mutex::default() }
    }

    pub(super) fn follow_session(&self, session: u64) {
        let mut state = self.state.lock();
        if state.followed_session != session {
            state.followed_session = session;
            state.doubted_at = Some(Instant::now());
        }
    }

    pub(super) fn enter_generation(&self, generation: u64) {
        let mut state = self.state.lock();
        if state.generation < generation {
            state.generation = generation;
            state.doubted_at = Some(Instant::now());
        }
    }

    /// Returns a connection for a load. One that is in doubt is checked first, and replaced if it fails.
    pub(super) async fn acquire(&self) -> Result<PooledConnection, ConnectError> {
        let mut connection = self.pool.acquire(Purpose::Load).await?;
        let doubted_at = self.state.lock().doubted_at;
        let Some(doubted_at) = doubted_at.filter(|time| connection.opened_at() <= *time) else { return Ok(connection) };
        let is_sound = refresh(&connection, doubted_at).await.unwrap_or(false);
        if is_sound && self.is_followed_at(&connection).await && retype(&mut connection, doubted_at).await {
            return Ok(connection);
        }
        self.pool.retire_connections_from_before(doubted_at);
        connection.release();
        self.pool.acquire(Purpose::Load).await
    }

    /// Returns `false` if a connection has another server or other settings than are followed, as just after a move.
    pub(super) async fn is_followed_at(&self, connection: &PooledConnection) -> bool {
        let followed = self.state.lock().followed_session;
        if followed == 0 || connection.session_id().load(Relaxed) == followed {
            return true;
        }
        // Behind a pooler, the same connection may lead to another server by now.
        let Ok(id) = session_id(connection.client()).await else { return false };
        connection.session_id().store(id, Relaxed);
        id == followed
    }
}

/// Discards the plans from before `doubted_at`. Returns `false` if the server has become read-only.
async fn refresh(connection: &PooledConnection, doubted_at: Instant) -> Result<bool, Error> {
    if *connection.refreshed_at().lock() > doubted_at {
        return Ok(true);
    }
    let began = Instant::now();
    let is_read_only = query_text(connection.client(), &format!("DISCARD PLANS; SELECT {IS_READ_ONLY}")).await?;
    *connection.refreshed_at().lock() = began;
    Ok(is_read_only.as_deref() == Some("f"))
}

/// Prepares a statement again if it takes text, which it would go on comparing as text with a column that has become a
/// `citext`. Other changes of a type make the statement or the key fail. Returns `false` if it can't be prepared.
async fn retype(connection: &mut PooledConnection, doubted_at: Instant) -> bool {
    let prepared = connection.prepared();
    let takes_text = prepared.select.key_types.contains(&KeyType::Column(ColumnType::Text));
    !takes_text || prepared.prepared_at > doubted_at || connection.reprepare(None).await
}
