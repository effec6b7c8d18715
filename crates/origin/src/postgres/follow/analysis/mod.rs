//! [`Analyser`]: asks the server what a query reads and how it would run, and derives the query's rules from that.

mod clock;
mod columns;
mod deadlines;
mod meaning;
mod needs;
mod planning;
mod publication;
mod purity;
mod query;
mod relations;
mod table;
mod types;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, timeout},
};
use tokio_postgres::{Client, Statement, types::Type};

use self::{
    deadlines::Deadlines,
    meaning::Meaning,
    publication::PublicationOptions,
    relations::Relations,
    types::{QueryTypes, element_or_own},
};
pub(super) use self::{
    needs::{Needs, OldRowSource, OldRowsUse, TableNeeds, merge_needs},
    publication::{HAS_SAFE_IDENTITY, MEMBERSHIPS},
    query::AnalysedQuery,
    table::{FULL_IDENTITY_RISKS, Table},
};
use super::{
    FollowError,
    rules::QueryShape,
    server::{DirectConnection, READS_CLOCK, SERVER_ID, SESSION_HASH, ServerState},
};
use crate::{
    ConfigError,
    postgres::{
        pool::PostgresPool,
        pooler::query_text,
        quota::Purpose,
        servers::PostgresServers,
        watch::{CatalogWatch, Fingerprint, Fingerprinter, QueryTree},
    },
    sql::KeyPattern,
};

/// How long an analysis may usually take, including its connections.
pub(super) const ANALYSIS_TIME_MAX: Duration = Duration::from_secs(15);

/// Each analysis has a connection of its own, and a migration makes all of a database's queries need one at once.
const CONCURRENT_ANALYSES_MAX: usize = 2;

const SESSION_CHECK_INTERVAL: Duration = Duration::from_secs(15);

const LOAD_SESSION: &str = "
    pg_is_in_recovery(), current_user::text,
        replace(current_setting('search_path'), '\"$user\"', quote_ident(current_user)), current_schemas(false)::text[]";

/// Limits the analyses of one database.
pub(super) struct AnalysisTurns(Semaphore);

impl Default for AnalysisTurns {
    fn default() -> Self {
        Self(Semaphore::new(CONCURRENT_ANALYSES_MAX))
    }
}

pub(super) struct Analyser {
    turns: Arc<AnalysisTurns>,
    pub(super) servers: PostgresServers,
    pub(super) pool: PostgresPool,
    select: Box<str>,
    latest: Mutex<Option<Analysis>>,
}

/// What is known about a query for as long as the catalog has this fingerprint.
#[derive(Clone)]
pub(super) struct Analysis {
    pub(super) server: ServerState,
    /// The [ID](super::server::session_id) of the connections on which the query means this.
    pub(super) session: u64,
    pub(super) watch: Arc<CatalogWatch>,
    pub(super) fingerprint: Fingerprint,
    pub(super) query: Result<Arc<AnalysedQuery>, FollowError>,
}

/// What decides the meaning of the query on the connections that run it.
struct LoadSession {
    id: u64,
    server: u64,
    user: String,
    search_path: String,
    /// The schemas in that path that exist, and that the user may use.
    schemas: Vec<String>,
}

impl Analyser {
    pub(super) fn new(
        servers: PostgresServers,
        pool: PostgresPool,
        select: Box<str>,
        turns: Arc<AnalysisTurns>,
    ) -> Self {
        Self { turns, servers, pool, select, latest: Mutex::default() }
    }

    pub(super) fn pattern(&self) -> &KeyPattern {
        self.pool.pattern()
    }

    pub(super) fn latest(&self) -> Option<Analysis> {
        self.latest.lock().clone()
    }

    /// `time_max` does not include the wait for other analyses.
    pub(super) async fn analyse(&self, time_max: Duration) -> Result<Analysis, FollowError> {
        let _turn = self.turns.0.acquire().await;
        let too_slow = |_| FollowError::AnalysisTimeout(time_max);
        let analysis = timeout(time_max, self.analyse_unless_known()).await.map_err(too_slow)??;
        *self.latest.lock() = Some(analysis.clone());
        Ok(analysis)
    }

    async fn analyse_unless_known(&self) -> Result<Analysis, FollowError> {
        let began = Instant::now();
        let session = self.read_load_session().await?;
        let direct = DirectConnection::open(&self.servers).await?;
        let (client, server) = (direct.client(), direct.server.clone());
        if server.id != session.server {
            self.pool.retire_connections_from_before(began);
            return Err(FollowError::DifferentDatabases);
        }
        direct.connection.begin_inspection().await?;
        let fingerprinter = Fingerprinter::with_publication(client).await?;
        let latest = self.latest().filter(|latest| latest.session == session.id);
        if let Some(latest) = latest
            && fingerprinter.take(client, &latest.watch).await? == latest.fingerprint
        {
            client.batch_execute("ROLLBACK").await?;
            return Ok(Analysis { server, ..latest });
        }
        client.query_typed("SELECT set_config('search_path', $1, true)", &[(&session.search_path, Type::TEXT)]).await?;
        let (statement, tree) = direct.connection.read_tree(&self.select).await?;
        let watch = Arc::new(CatalogWatch::of(client, &tree, Some(&session.user)).await?);
        let fingerprint = fingerprinter.take(client, &watch).await?;
        let query = match self.derive(client, &session, (&statement, &tree), &watch).await {
            Ok(query) => Ok(Arc::new(query)),
            // Only a refusal holds for as long as the catalog is unchanged.
            Err(refusal @ FollowError::Refused(_)) => Err(refusal),
            Err(error) => return Err(error),
        };
        client.batch_execute("ROLLBACK").await?;
        Ok(Analysis { server, session: session.id, watch, fingerprint, query })
    }

    /// Returns once the loads have moved to connections with other settings, as after `ALTER ROLE … SET search_path`.
    pub(super) async fn wait_for_other_session(&self, id: u64) {
        loop {
            sleep(SESSION_CHECK_INTERVAL).await;
            // If loads fail, they report that themselves.
            if self.read_load_session().await.is_ok_and(|session| session.id != id) {
                return;
            }
        }
    }

    async fn read_load_session(&self) -> Result<LoadSession, FollowError> {
        let connection = self.pool.acquire(Purpose::Load).await?;
        // Behind a pooler, two statements could run in different sessions.
        let query = format!("SELECT {LOAD_SESSION}, ({SERVER_ID}), ({SESSION_HASH})");
        let row = connection.client().query_typed_one(&query, &[]).await?;
        connection.release();
        if row.try_get(0)? {
            let message =
                "leads to a standby, whose rows may be older than the changes that follow reports: use the primary";
            return Err(ConfigError::new("url", message).into());
        }
        let [server, settings] = [row.try_get(4)?, row.try_get(5)?].map(i64::cast_unsigned);
        Ok(LoadSession {
            id: (server ^ settings) & !READS_CLOCK,
            server,
            user: row.try_get(1)?,
            search_path: row.try_get(2)?,
            schemas: row.try_get(3)?,
        })
    }

    async fn derive(
        &self,
        client: &Client,
        session: &LoadSession,
        (statement, tree): (&Statement, &QueryTree),
        watch: &CatalogWatch,
    ) -> Result<AnalysedQuery, FollowError> {
        let deadlines = Deadlines::find(client, tree).await?;
        purity::check(client, tree, &self.select, &deadlines.clock_nodes).await?;
        let is_load_user = query_text(client, "SELECT current_user").await?.as_deref() == Some(&session.user);
        if !is_load_user && watch.schemas != BTreeSet::from_iter(session.schemas.iter().cloned()) {
            return Err(FollowError::DifferentSchemas);
        }
        let relations = Relations::read(client, tree, watch, is_load_user).await?;
        let parameter_types = statement.params().iter().map(|it| element_or_own(it).oid());
        let types = QueryTypes::read(client, tree, relations.column_types().chain(parameter_types).collect()).await?;
        let tables = relations.tables(client, &types).await?;
        let shape = QueryShape {
            tables: &Vec::from_iter(tables.values().map(|table| &table.shape)),
            parts: &Vec::from_iter(statement.params().iter().map(|it| types.of_part(it))),
            known: &types.known,
            subqueries: &tree.subquery_columns(),
        };
        let rules = planning::derive_rules(client, &self.select, shape).await?;
        let lifetime = deadlines.lifetime_query(&relations, &rules, is_load_user)?;
        let meaning = Meaning::read(client, tree, watch, &relations.selected_columns()).await?;
        AnalysedQuery::new(
            tree,
            &relations,
            tables,
            (rules, meaning, lifetime),
            PublicationOptions::read(client).await?,
        )
    }
}

impl Analysis {
    /// Returns the ID under which the query is followed. It is that of the session, unless the query reads the clock.
    pub(super) fn followed_id(&self) -> u64 {
        let timed = self.query.as_ref().ok().filter(|query| query.lifetime.is_some());
        timed.map_or(self.session, |query| (self.session ^ query.meaning.id()) | READS_CLOCK)
    }

    /// Returns the query if the server would report all changes to it.
    pub(super) fn followable(&self) -> Result<Arc<AnalysedQuery>, FollowError> {
        let query = self.query.clone()?;
        self.server.check()?;
        query.check_publication()?;
        Ok(query)
    }
}
