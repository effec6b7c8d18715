//! Tests of each origin, and of the journal and the flusher that write behind to them.

#![expect(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

mod behind;
mod behind_contract;
mod directory;
mod files;
mod flush;
mod http;
mod journal;
mod mock_server;
mod object;
mod postgres;
mod redis;
mod sqlite;
mod webdav;
