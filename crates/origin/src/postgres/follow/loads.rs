//! [`LoadGuard`]: makes sure that a load runs the query that is followed, on the server that is followed.
//!
//! A pooled connection may be older than a switchover or a migration. It then still leads to the former primary, or has
//! plans in which a name means the former table, or in which the former result of a function is a constant. Only the
//! listeners see such an event, but each one empties the group, and so every node learns when to doubt its connections.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_postgres::Error;

use super::{
    analysis::{AnalysedQuery, Analyser},
    lifetimes::LifetimeSource,
    server::{IS_READ_ONLY, READS_CLOCK, session_id},
};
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
    lifetimes: LifetimeSource,
}

/// What a load must keep to, so that its value may be cached.
pub(in crate::postgres) struct LoadTerms {
    followed_id: u64,
    /// The ID that its connection must have, if that is known.
    session: Option<u64>,
    timed_query: Option<Arc<AnalysedQuery>>,
}

impl LoadTerms {
    /// Returns the statement that limits the value's lifetime, if the query reads the clock.
    pub(in crate::postgres) fn lifetime_sql(&self) -> Option<&str> {
        Some(&self.timed_query.as_ref()?.lifetime.as_ref()?.sql)
    }
}

#[derive(Clone, Copy, Default)]
struct GuardState {
    /// The [ID](super::analysis::Analysis::followed_id) under which the query is followed, or zero before it has been.
    followed_id: u64,
    /// Rises whenever the group is emptied.
    generation: u64,
    /// When one of those two last changed.
    doubted_at: Option<Instant>,
}

impl LoadGuard {
    pub(super) fn new(analyser: &Arc<Analyser>) -> Self {
        Self { pool: analyser.pool.clone(), state: Mutex::default(), lifetimes: LifetimeSource::new(analyser.clone()) }
    }

    pub(super) fn follow(&self, id: u64) {
        let mut state = self.state.lock();
        if state.followed_id != id {
            state.followed_id = id;
            self.lifetimes.look_for(Some(id).filter(|id| id & READS_CLOCK != 0));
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

    pub(super) async fn terms(&self) -> LoadTerms {
        let followed_id = self.state.lock().followed_id;
        if followed_id & READS_CLOCK == 0 {
            return LoadTerms { followed_id, session: Some(followed_id).filter(|id| *id != 0), timed_query: None };
        }
        let (session, query) = self.lifetimes.get(followed_id).await.map(|it| (it.session, it.query.ok())).unzip();
        LoadTerms { followed_id, session, timed_query: query.flatten() }
    }

    /// Returns a connection for a load. One that is in doubt is checked first, and replaced if it fails.
    pub(super) async fn acquire(&self, terms: &LoadTerms) -> Result<PooledConnection, ConnectError> {
        let mut connection = self.pool.acquire(Purpose::Load).await?;
        let doubted_at = self.state.lock().doubted_at;
        let Some(doubted_at) = doubted_at.filter(|time| connection.opened_at() <= *time) else { return Ok(connection) };
        let is_sound = refresh(&connection, doubted_at).await.unwrap_or(false);
        if is_sound && fits(&connection, terms).await && retype(&mut connection, doubted_at).await {
            return Ok(connection);
        }
        self.pool.retire_connections_from_before(doubted_at);
        connection.release();
        self.pool.acquire(Purpose::Load).await
    }

    /// Returns whether a value that was loaded on these terms may be cached.
    pub(super) async fn allows_caching(&self, connection: &PooledConnection, terms: &LoadTerms) -> bool {
        let lacks_lifetime = terms.followed_id & READS_CLOCK != 0 && terms.timed_query.is_none();
        !lacks_lifetime && fits(connection, terms).await && self.state.lock().followed_id == terms.followed_id
    }
}

/// Returns `false` if a connection has another server or other settings than are followed, as just after a move.
async fn fits(connection: &PooledConnection, terms: &LoadTerms) -> bool {
    let Some(followed) = terms.session.filter(|id| *id != connection.session_id().load(Relaxed)) else { return true };
    // Behind a pooler, the same connection may lead to another server by now.
    let Ok(id) = session_id(connection.client()).await else { return false };
    connection.session_id().store(id, Relaxed);
    id == followed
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
