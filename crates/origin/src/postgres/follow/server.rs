//! Opens the direct connections of a feed, and checks that their server can be followed without harm.

use std::ops::RangeInclusive;

use futures_util::FutureExt;
use larder_core::Error as OriginError;
use tokio_postgres::{Client, Config, Error};

use super::FollowError;
use crate::postgres::{
    pool::{ConnectError, connect_error},
    pooler::is_direct_connection,
    role::ServerRole,
    servers::{Opened, PostgresServers},
    watch::FeedConnection,
};

/// The `application_name` of the stream. It is not the URL's, which a real standby may share.
pub(super) const STREAM_NAME: &str = "larder_follow";

/// The major versions whose trees and plans are known.
pub(super) const VERSIONS: RangeInclusive<i32> = 15..=19;

/// Tells a database, and one run of its server, from all others.
pub(super) const SERVER_ID: &str =
    "SELECT (extract(epoch FROM pg_postmaster_start_time()) * 1e6)::bigint # (oid::bigint << 31)
    FROM pg_database WHERE datname = current_database()";

/// Hashes the settings that decide what a query means and how its values are written.
pub(super) const SESSION_HASH: &str = "SELECT hashtextextended(string_agg(current_setting(name), ' ' ORDER BY name), 0)
    FROM unnest('{search_path, TimeZone, DateStyle, IntervalStyle, default_text_search_config}'::text[]) AS name";

/// This bit is clear in the ID of a session, and set in that under which a query is followed that reads the clock.
pub(super) const READS_CLOCK: u64 = 1;

/// Whether the server or the database has been made read-only, as a primary is when a standby replaces it. It does not
/// count if only Larder's role or URL asks for that.
pub(super) const IS_READ_ONLY: &str = "
    CASE WHEN current_setting('default_transaction_read_only')::bool THEN (
        SELECT source NOT IN ('user', 'database user', 'client') FROM pg_settings WHERE name = 'default_transaction_read_only'
    ) ELSE false END";

/// Since this version, a server with `wal_level = replica` turns logical decoding on for as long as a slot needs it.
const FIRST_VERSION_WITH_DYNAMIC_WAL_LEVEL: i32 = 19;

const SETTINGS: &str = "
    SELECT current_setting('server_version_num')::int / 10000, current_setting('wal_level'),
        current_setting('synchronous_standby_names'), session_user::text, current_database()::text, pg_backend_pid(),
        EXISTS (SELECT FROM pg_roles WHERE rolname = session_user AND (rolsuper OR rolreplication)
            OR rolname = 'rds_replication' AND pg_has_role(oid, 'MEMBER'))";

/// A direct connection, with the address that it has reached.
pub(super) struct DirectConnection {
    pub(super) connection: FeedConnection,
    pub(super) address: Config,
    pub(super) server: ServerState,
}

#[derive(Clone)]
pub(super) struct ServerState {
    pub(super) id: u64,
    pub(super) user: String,
    pub(super) database: String,
    /// The process that serves the connection. No other session has it at the same time.
    pub(super) process: i32,
    /// Whether the user seems to have the privilege. Hosting providers may grant it in other ways.
    pub(super) may_replicate: bool,
    version: i32,
    wal_level: String,
    standby_names: String,
    is_read_only: bool,
}

impl DirectConnection {
    /// Fails for a version of PostgreSQL whose formats are unknown.
    pub(super) async fn open(servers: &PostgresServers) -> Result<Self, FollowError> {
        let open_at = async |address: Config, role: ServerRole| -> Opened<Self> {
            let failed = |error| connect_error(&error);
            let (connection, _notifications) = FeedConnection::open(&address, servers.tls()).await.map_err(failed)?;
            if !role.is_held_by(&connection.client).await.map_err(failed)? {
                return Ok(None);
            }
            if !is_direct_connection(&connection.client).await.map_err(failed)? {
                let message =
                    "follow needs a direct connection, but has reached a pooler: set listen_url to the server";
                return Err(ConnectError::NotReady(OriginError::origin(message)));
            }
            let server = ServerState::read(&connection.client).await.map_err(failed)?;
            Ok(Some(Self { connection, address, server }))
        };
        let direct = servers.connect_to_any(|address, role| open_at(address, role).boxed()).await?;
        let version = direct.server.version;
        if !VERSIONS.contains(&version) {
            return Err(FollowError::UnsupportedVersion { version });
        }
        Ok(direct)
    }

    pub(super) fn client(&self) -> &Client {
        &self.connection.client
    }
}

impl ServerState {
    async fn read(client: &Client) -> Result<Self, Error> {
        let row = client.query_typed_one(&format!("{SETTINGS}, {IS_READ_ONLY}"), &[]).await?;
        Ok(Self {
            id: server_id(client).await?,
            version: row.try_get(0)?,
            wal_level: row.try_get(1)?,
            standby_names: row.try_get(2)?,
            user: row.try_get(3)?,
            database: row.try_get(4)?,
            process: row.try_get(5)?,
            may_replicate: row.try_get(6)?,
            is_read_only: row.try_get(7)?,
        })
    }

    /// Fails if the server's settings rule out a stream.
    pub(super) fn check(&self) -> Result<(), FollowError> {
        let is_dynamic = self.wal_level == "replica" && self.version >= FIRST_VERSION_WITH_DYNAMIC_WAL_LEVEL;
        if self.wal_level != "logical" && !is_dynamic {
            return Err(FollowError::NoLogicalReplication);
        }
        check_standby_names(&self.standby_names)?;
        if self.is_read_only { Err(FollowError::ReadOnly) } else { Ok(()) }
    }
}

pub(super) async fn server_id(client: &Client) -> Result<u64, Error> {
    client.query_typed_one(SERVER_ID, &[]).await?.try_get(0).map(i64::cast_unsigned)
}

/// Two connections with the same ID give the same results for a query.
pub(super) async fn session_id(client: &Client) -> Result<u64, Error> {
    let row = client.query_typed_one(&format!("SELECT ({SERVER_ID}) # ({SESSION_HASH})"), &[]).await?;
    Ok(row.try_get::<_, i64>(0)?.cast_unsigned() & !READS_CLOCK)
}

/// Checks the settings that can change while the server runs.
pub(super) async fn check_settings(client: &Client) -> Result<(), FollowError> {
    // Each `sync` runs this, and the question of a setting's source is slow to plan.
    let sql =
        "SELECT current_setting('synchronous_standby_names'), current_setting('default_transaction_read_only')::bool";
    let row = client.query_typed_one(sql, &[]).await?;
    check_standby_names(row.try_get(0)?)?;
    if row.try_get(1)? && client.query_typed_one(&format!("SELECT {IS_READ_ONLY}"), &[]).await?.try_get(0)? {
        Err(FollowError::ReadOnly)
    } else {
        Ok(())
    }
}

/// Fails if the stream would count as a synchronous standby, and so confirm commits in place of the real one.
fn check_standby_names(setting: &str) -> Result<(), FollowError> {
    let mut names = setting.split(|char: char| char.is_whitespace() || ",()\"".contains(char));
    if names.any(|name| name == "*" || name.eq_ignore_ascii_case(STREAM_NAME)) {
        return Err(FollowError::TakenForStandby);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_wildcard_or_the_name_of_the_stream_matches() {
        for setting in ["*", "ANY 1 (a,*)", "FIRST 2(\"*\")", "a, Larder_Follow"] {
            assert!(check_standby_names(setting).is_err(), "{setting}");
        }
        for setting in ["", "larder", "ANY 1 (larder_follow2, \"b c\")"] {
            assert!(check_standby_names(setting).is_ok(), "{setting}");
        }
    }
}
