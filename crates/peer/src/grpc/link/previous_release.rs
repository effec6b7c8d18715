//! Sends invalidations to a peer of 0.1.1 through its client API, which shares the port for peers. A daemon with tokens
//! refuses them, and an embedded node has no such API.

use std::error::Error;

use http::Uri;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use larder_core::{ErrorKind, Key, group::INVALIDATE_MANY_MAX};
use tokio::time::{Instant, timeout_at};

use super::dial::Http2Service;
use crate::{
    grpc::{
        api::{InvalidateRequest, cache_client::CacheClient},
        status,
    },
    security::{HttpVersion, Security, connect_tcp},
};

/// The client API of a peer.
pub(super) struct ClientApi {
    pub(super) address: String,
    pub(super) uri: Uri,
    pub(super) security: Security,
}

impl ClientApi {
    /// Returns whether the peer has accepted an invalidation of `keys`, or else of the whole group.
    pub(super) async fn invalidate(&self, group: &str, keys: Option<Vec<Key>>, deadline: Instant) -> bool {
        let keys = keys.filter(|keys| keys.len() <= INVALIDATE_MANY_MAX);
        let request = InvalidateRequest {
            group: group.to_owned(),
            all: keys.is_none(),
            keys: keys.iter().flatten().map(Key::to_bytes).collect(),
            tags: Vec::new(),
        };
        let sent = timeout_at(deadline, self.send(request, deadline)).await;
        match sent.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(()) => true,
            Err(error) => {
                tracing::debug!(address = self.address, %error, "a peer has not accepted the pending invalidations");
                false
            }
        }
    }

    async fn send(&self, request: InvalidateRequest, deadline: Instant) -> Result<(), Box<dyn Error + Send + Sync>> {
        let socket = self.security.secure(connect_tcp(&self.address).await?, &self.address, HttpVersion::Two).await?;
        let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(socket)).await?;
        // It ends when the client is dropped.
        tokio::spawn(connection);
        let mut request = tonic::Request::new(request);
        request.set_timeout(deadline.saturating_duration_since(Instant::now()) / 2);
        match CacheClient::with_origin(Http2Service(sender), self.uri.clone()).invalidate(request).await {
            // The peer goes on repeating it.
            Err(failure)
                if failure.metadata().get(status::ERROR).is_some_and(|it| it == ErrorKind::Indeterminate.slug()) =>
            {
                Ok(())
            }
            response => Ok(response.map(drop)?),
        }
    }
}
