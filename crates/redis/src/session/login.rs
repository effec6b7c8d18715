//! [`Login`] treats a client's password as a token, and looks up that token's permissions.

use http::{HeaderMap, HeaderValue, header::AUTHORIZATION};
use larder_peer::security::{Caller, RemoteEnd, Security};

use crate::wire::{Args, Reply, ReplyError, Result};

pub(super) const WRONG_PASSWORD: &str = "WRONGPASS invalid username-password pair or user is disabled.";

pub(crate) struct Login {
    security: Security,
    remote: RemoteEnd,
    /// The token, in the form in which the other listeners present it.
    headers: HeaderMap,
    caller: Option<Caller>,
}

impl Login {
    pub(crate) fn new(security: Security, remote: RemoteEnd) -> Self {
        Self { security, remote, headers: HeaderMap::new(), caller: None }
    }

    /// Returns the client's address, in the form of one that is unspecified if the connection is no socket.
    pub(super) fn address(&self) -> String {
        self.remote.address().map_or_else(|| "0.0.0.0:0".into(), |address| address.to_string())
    }

    /// Returns the result of the last [`check`](Self::check).
    #[inline]
    pub(crate) fn caller(&self) -> Result<&Caller> {
        self.caller.as_ref().ok_or_else(|| "NOAUTH Authentication required.".into())
    }

    pub(crate) async fn check(&mut self) -> Result<()> {
        if self.caller.is_none() {
            self.caller = Some(self.security.authenticate(&self.remote, &self.headers).await?);
        }
        Ok(())
    }

    /// Makes the next command check the token again. Connections last for months, and a reload may revoke it.
    pub(super) fn expire(&mut self) {
        self.caller = None;
    }

    /// Runs `AUTH`. The user's name means nothing.
    pub(super) async fn auth(&mut self, args: Args<'_>) -> Result {
        let ([password] | [_, password]) = args else { return Err(ReplyError::SYNTAX) };
        let token = HeaderValue::from_bytes(&[b"Bearer ", *password].concat()).map_err(|_| WRONG_PASSWORD)?;
        let headers = HeaderMap::from_iter([(AUTHORIZATION, token)]);
        self.caller = Some(self.security.authenticate(&self.remote, &headers).await.map_err(|_| WRONG_PASSWORD)?);
        self.headers = headers;
        Ok(Reply::OK)
    }

    pub(super) fn log_out(&mut self) {
        self.headers.clear();
        self.expire();
    }
}
