//! [`FollowError`]: why a query is not followed. Operators see these messages.

use std::{fmt::Display, io, time::Duration};

use larder_core::Excerpt;
use tokio_postgres::error::SqlState;

use super::server::VERSIONS;
use crate::{ConfigError, postgres::pool::ConnectError, root_cause};

const SET_UP: &str = "have the owner of the tables run the statements of `larder explain --sql`";

/// A refusal needs another configuration. Every other error may pass, or can be fixed while the nodes run.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum FollowError {
    #[error(transparent)]
    Refused(#[from] ConfigError),
    #[error(transparent)]
    Publication(#[from] PublicationError),
    #[error("the database has moved to another server, or has new settings")]
    Moved,

    // The server and its settings.
    #[error(
        "follow needs PostgreSQL {first} to {last}, but the server has version {version}: use listen instead",
        first = VERSIONS.start(),
        last = VERSIONS.end()
    )]
    UnsupportedVersion { version: i32 },
    #[error("the server lacks logical replication: set wal_level = logical, and restart it")]
    NoLogicalReplication,
    #[error("synchronous_standby_names would take Larder for a standby: list the real standbys by name")]
    TakenForStandby,
    #[error(
        "the server is read-only, so the application may be writing to another: point url at the primary, \
         or if it is that, set default_transaction_read_only for Larder's role itself, with ALTER ROLE"
    )]
    ReadOnly,
    #[error("loads reach another database than the feed: check url and listen_url, unless it has just moved")]
    DifferentDatabases,
    #[error(
        "the users of url and listen_url may use different schemas of the search_path, so a name \
         could mean another table for each: grant both USAGE on the same schemas"
    )]
    DifferentSchemas,

    // Failures of the clients. Their errors can't be cloned, so these keep the text.
    #[error("{cause}")]
    ConnectFailed { cause: String },
    #[error("a query of the feed has failed: {cause}")]
    QueryFailed { cause: String },
    #[error("Larder's role lacks a privilege ({cause}): run GRANT SELECT ON … TO … for each table of the query")]
    SelectDenied { cause: String },
    #[error("the replication stream has failed ({cause})")]
    StreamFailed { cause: String },
    #[error("the replication stream has failed ({cause}): run ALTER ROLE … REPLICATION for Larder's user")]
    ReplicationDenied { cause: String },
    #[error("the stream has just been closed")]
    StreamClosed,
    #[error("the feed has ended")]
    FeedEnded,

    // Timeouts.
    #[error("the query was not analysed within {0:?}")]
    AnalysisTimeout(Duration),
    #[error("the node that decodes has confirmed nothing to this one for {0:?}: check the network and the clocks")]
    DecoderTimeout(Duration),
    #[error("the server does not answer any more")]
    PingTimeout,
    #[error("the server has not answered within {0:?}")]
    SnapshotTimeout(Duration),
    #[error("a commit has not become visible for {0:?}: check the synchronous standbys")]
    VisibilityTimeout(Duration),
    #[error("the stream lags by more than {0:?}")]
    Lagging(Duration),
}

/// Why the publication would not report all changes of a query's tables.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum PublicationError {
    #[error("the database has no publication larder: {SET_UP}")]
    Missing,
    #[error("the table {} is not published: {SET_UP}", Excerpt(table))]
    UnpublishedTable { table: String },
    #[error(
        "the publication larder must publish all kinds of changes: once each of its tables has a key, \
         run ALTER PUBLICATION larder SET (publish = 'insert, update, delete, truncate')"
    )]
    OmittedOperations,
    #[error(
        "the publication larder reports the changes of {} as those of its parent: \
         run ALTER PUBLICATION larder SET (publish_via_partition_root = false)",
        Excerpt(table)
    )]
    ViaPartitionRoot { table: String },
    #[error("the publication larder has only some rows of {}: remove its WHERE", Excerpt(table))]
    RowFilter { table: String },
}

impl FollowError {
    /// `cause` completes "it …", and `remedy` is an instruction.
    pub(super) fn refusal(cause: impl Display, remedy: &str) -> Self {
        ConfigError::new("select", format!("can't be followed, because it {}: {remedy}", Excerpt(cause))).into()
    }
}

impl From<ConnectError> for FollowError {
    fn from(error: ConnectError) -> Self {
        Self::ConnectFailed { cause: error.describe() }
    }
}

impl From<tokio_postgres::Error> for FollowError {
    fn from(error: tokio_postgres::Error) -> Self {
        let cause = Excerpt(root_cause(&error)).to_string();
        let is_denied = error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE);
        if is_denied { Self::SelectDenied { cause } } else { Self::QueryFailed { cause } }
    }
}

impl From<io::Error> for FollowError {
    fn from(error: io::Error) -> Self {
        let is_denied = error.kind() == io::ErrorKind::PermissionDenied;
        let cause = Excerpt(error).to_string();
        if is_denied { Self::ReplicationDenied { cause } } else { Self::StreamFailed { cause } }
    }
}
