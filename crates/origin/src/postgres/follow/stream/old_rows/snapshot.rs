//! [`HeldSnapshot`]: a read-only transaction that still shows rows as they were before later commits.

use std::{collections::BTreeSet, io, sync::Arc, time::Duration};

use postgres_protocol::escape::{escape_identifier, escape_literal};
use tokio::time::Instant;
use tokio_postgres::{SimpleQueryMessage, SimpleQueryRow, types::PgLsn};

use crate::postgres::{
    follow::{
        FollowError,
        analysis::OldRowSource,
        server::{DirectConnection, server_id},
        stream::{
            READ_SETTINGS,
            row::{Cell, Row, TEXT_LEN_MAX, TEXT_SETTINGS},
            visibility::Snapshot,
        },
    },
    pooler::query_text,
    tls::PostgresTls,
    watch::FeedConnection,
};

/// A snapshot holds back `VACUUM` and concurrent index builds, so it is given up at this age, however far the stream
/// lags. If the node is paused or busy, the server ends the session after as long a silence.
pub(super) const SNAPSHOT_AGE_MAX: Duration = Duration::from_secs(3);

/// The position is read after the snapshot was taken, so all commits that the snapshot shows lie before it.
const TAKE: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY;
    SELECT concat(pg_current_snapshot(), ' ', pg_current_wal_insert_lsn()); SAVEPOINT unlocked";

/// Releases the locks of a read, so that no `ALTER TABLE` waits, and keeps the snapshot.
const UNLOCK: &str = "ROLLBACK TO unlocked";

/// A connection that is ready to hold a snapshot.
pub(super) struct SnapshotSession(FeedConnection);

pub(super) struct HeldSnapshot {
    session: SnapshotSession,
    pub(super) visibility: Snapshot,
    /// A stream that has reached this position in the WAL has had every commit that the snapshot shows.
    pub(super) position: u64,
    /// The snapshot shows every commit before this position.
    pub(super) start: u64,
    pub(super) taken_at: Instant,
}

impl SnapshotSession {
    pub(super) async fn open(control: &DirectConnection, tls: PostgresTls) -> Result<Self, FollowError> {
        let (connection, _notifications) = FeedConnection::open(&control.address, tls).await?;
        if server_id(&connection.client).await? != control.server.id {
            return Err(FollowError::Moved);
        }
        let texts = String::from_iter(TEXT_SETTINGS.map(|(name, value)| format!("SET {name} = '{value}'; ")));
        // The second timeout covers a node that is paused while the server sends it rows.
        let millis = SNAPSHOT_AGE_MAX.as_millis();
        let timeouts = format!("SET idle_in_transaction_session_timeout = {millis}; SET tcp_user_timeout = {millis}");
        connection.client.batch_execute(&format!("{texts}{timeouts}; {READ_SETTINGS}")).await?;
        Ok(Self(connection))
    }

    pub(super) async fn take_snapshot(self, start: u64) -> Result<HeldSnapshot, FollowError> {
        let taken_at = Instant::now();
        let answer = query_text(&self.0.client, TAKE).await?.unwrap_or_default();
        let (snapshot, position) = answer.split_once(' ').unwrap_or_default();
        let visibility = Snapshot::parse(snapshot)?;
        let position = position.parse::<PgLsn>().map_err(|_| io::Error::other("a position is not understood"))?.into();
        Ok(HeldSnapshot { session: self, visibility, position, start, taken_at })
    }
}

impl HeldSnapshot {
    pub(super) async fn release(self) -> Result<SnapshotSession, FollowError> {
        self.session.0.client.batch_execute("ROLLBACK").await?;
        Ok(self.session)
    }

    /// Returns these columns of the rows with these keys, as the stream would have them.
    pub(super) async fn read(
        &self,
        source: &OldRowSource,
        keys: &[Vec<&str>],
        columns: &BTreeSet<&Arc<str>>,
    ) -> Result<Vec<Row>, FollowError> {
        let cells = join(columns.iter().map(|column| select_cell(column)));
        let key = join(source.key.iter().map(|column| escape_identifier(column)));
        let keys = join(keys.iter().map(|key| format!("({})", join(key.iter().map(|text| escape_literal(text))))));
        // In one message, so that a pause of this node can't come between the lock and its release.
        let sql = format!("SELECT {cells} FROM {} ({key}) IN ({keys}); {UNLOCK}", source.table_and_where);
        let client = &self.session.0.client;
        let messages = client.simple_query(&sql).await;
        if messages.is_err() {
            client.batch_execute(UNLOCK).await?;
        }
        let rows = messages?.into_iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(parse_row(&row, columns)),
            _ => None,
        });
        Ok(rows.collect())
    }
}

/// Unlike a cast to `text`, `concat` writes a value as the stream does. The first letter says what follows.
fn select_cell(column: &str) -> String {
    let column = escape_identifier(column);
    let digest = format!("encode(sha256(convert_to(concat({column}), 'UTF8')), 'hex')");
    format!(
        "CASE WHEN num_nulls({column}) = 1 THEN 'n' WHEN octet_length(concat({column})) > {TEXT_LEN_MAX} \
         THEN concat('d', {digest}) ELSE concat('t', {column}) END"
    )
}

fn parse_row(row: &SimpleQueryRow, columns: &BTreeSet<&Arc<str>>) -> Row {
    let cells = columns.iter().enumerate().filter_map(|(place, column)| {
        let cell = match row.try_get(place).ok()??.split_at_checked(1)? {
            ("n", _) => Cell::Null,
            ("d", digest) => Cell::Digest(digest.into()),
            (_, text) => Cell::Text(text.into()),
        };
        Some((Arc::clone(column), cell))
    });
    cells.collect()
}

fn join(items: impl Iterator<Item = String>) -> String {
    Vec::from_iter(items).join(", ")
}
