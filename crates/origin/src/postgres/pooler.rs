//! Detects whether a connection goes directly to the server or through a pooler.
//!
//! Prepared statements belong to a session, and a pooler may run each query in a different session. The statement's
//! name may be unknown there, or may refer to another client's statement and return the wrong rows.

use std::{future::Ready, future::ready};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio_postgres::{Client, Error, SimpleQueryMessage, tls::TlsConnect};

use super::tls::PostgresTlsStream;

/// The size of a cancel request: four bytes each for the length, code, process ID and secret.
const CANCEL_LEN: usize = 16;

/// Returns true if the backend's process ID matches the one announced at startup. A pooler doesn't know the backend yet
/// at startup, so it announces a made-up ID.
pub(super) async fn is_direct_connection(client: &Client) -> Result<bool, Error> {
    let backend_pid = query_text(client, "SELECT pg_backend_pid()").await?.and_then(|pid| pid.parse().ok());
    Ok(backend_pid.is_some() && backend_pid == announced_pid(client).await)
}

/// Returns the first column of a query's first row, without preparing a statement.
pub(super) async fn query_text(client: &Client, sql: &str) -> Result<Option<String>, Error> {
    Ok(client.simple_query(sql).await?.iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
        _ => None,
    }))
}

/// Returns the process ID announced at startup. tokio-postgres exposes it only in cancel requests, so we write one to a
/// buffer and parse it.
async fn announced_pid(client: &Client) -> Option<i32> {
    let mut request = Vec::new();
    // Reply `S` (accepted) in case the client requests TLS first.
    let server = tokio::io::join(&b"S"[..], &mut request);
    client.cancel_token().cancel_query_raw(server, PassthroughTls).await.ok()?;
    let [.., a, b, c, d, _, _, _, _] = *request.last_chunk::<CANCEL_LEN>()?;
    Some(i32::from_be_bytes([a, b, c, d]))
}

/// A no-op TLS connector for the in-memory cancel request.
struct PassthroughTls;

impl<S: AsyncRead + AsyncWrite + Unpin> TlsConnect<S> for PassthroughTls {
    type Stream = PostgresTlsStream<S>;
    type Error = !;
    type Future = Ready<Result<PostgresTlsStream<S>, !>>;

    fn connect(self, stream: S) -> Self::Future {
        ready(Ok(PostgresTlsStream { stream, binding: None }))
    }
}
