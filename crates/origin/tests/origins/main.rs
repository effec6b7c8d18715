//! Tests of each origin, and of the journal and the flusher that write behind to them.

#![expect(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

mod behind;
mod behind_contract;
mod client_contract;
mod definitions;
mod directory;
mod equal_columns;
mod files;
mod flush;
mod http;
mod journal;
mod loads;
mod logs;
mod mock_server;
mod object;
mod parent_segments;
mod parts;
mod postgres;
mod redis;
mod spellings;
mod sql;
mod sqlite;
mod webdav;

/// Moves the clock on, so that open connections count as idle.
async fn let_connections_idle() {
    tokio::time::pause();
    tokio::time::advance(std::time::Duration::from_secs(2)).await;
    tokio::time::resume();
}
