//! Whether a connection goes to the server itself, or to a pooler that lends it a session of the server for each transaction.
//!
//! A prepared statement belongs to the session. Behind a pooler the next query may run in another session, in which the name is unknown, or
//! belongs to another client's statement: the query would return that statement's rows.

use std::{convert::Infallible, future::Ready, future::ready};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio_postgres::{Client, Error, SimpleQueryMessage, tls::TlsConnect};

use super::tls::PostgresTlsStream;

/// What a request to cancel ends in: its length, its code, the process and its secret, four bytes each.
const CANCEL_LEN: usize = 16;

/// Whether the server process that runs this connection's queries is the one that was announced when the connection began. A pooler can't
/// know at that time which process it will be, and announces a made-up number.
pub(super) async fn is_direct_connection(client: &Client) -> Result<bool, Error> {
    let messages = client.simple_query("SELECT pg_backend_pid()").await?;
    let backend_pid = messages.iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => row.get(0)?.parse::<i32>().ok(),
        _ => None,
    });
    Ok(backend_pid.is_some() && backend_pid == announced_pid(client).await)
}

/// The process that was announced to the client. The client's API shows it only in the request to cancel a query, so such a request is
/// written to memory.
async fn announced_pid(client: &Client) -> Option<i32> {
    let mut request = Vec::new();
    // A client that uses TLS asks for it first, and is told yes.
    let server = tokio::io::join(&b"S"[..], &mut request);
    client.cancel_token().cancel_query_raw(server, PassthroughTls).await.ok()?;
    let [.., a, b, c, d, _, _, _, _] = *request.last_chunk::<CANCEL_LEN>()?;
    Some(i32::from_be_bytes([a, b, c, d]))
}

/// In place of TLS, for the request that is only written to memory.
struct PassthroughTls;

impl<S: AsyncRead + AsyncWrite + Unpin> TlsConnect<S> for PassthroughTls {
    type Stream = PostgresTlsStream<S>;
    type Error = Infallible;
    type Future = Ready<Result<PostgresTlsStream<S>, Infallible>>;

    fn connect(self, stream: S) -> Self::Future {
        ready(Ok(PostgresTlsStream { stream, binding: None }))
    }
}
