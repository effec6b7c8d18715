//! [`ServerRole`]: the kind of server that a connection needs, as in libpq's `target_session_attrs`.

use tokio_postgres::{Client, Error};

use super::pooler::query_text;

const IS_STANDBY: &str = "SELECT pg_catalog.pg_is_in_recovery()";

/// A standby is always read-only, but a primary or a single user may be too.
const IS_READ_ONLY: &str = "SHOW transaction_read_only";

/// A value of `target_session_attrs`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ServerRole {
    Any,
    Primary,
    Standby,
    ReadWrite,
    ReadOnly,
}

impl ServerRole {
    pub(super) fn parse(text: &str) -> Option<Self> {
        Some(match text {
            "any" => Self::Any,
            "primary" => Self::Primary,
            "standby" => Self::Standby,
            "read-write" => Self::ReadWrite,
            "read-only" => Self::ReadOnly,
            _ => return None,
        })
    }

    /// Returns whether the server of `client` has this role.
    pub(super) async fn is_held_by(self, client: &Client) -> Result<bool, Error> {
        let (query, expected) = match self {
            Self::Any => return Ok(true),
            Self::Primary => (IS_STANDBY, "f"),
            Self::Standby => (IS_STANDBY, "t"),
            Self::ReadWrite => (IS_READ_ONLY, "off"),
            Self::ReadOnly => (IS_READ_ONLY, "on"),
        };
        Ok(query_text(client, query).await?.as_deref() == Some(expected))
    }

    /// Returns whether a connection must leave a server that loses this role, because its rows would then be old.
    pub(super) const fn follows_primary(self) -> bool {
        matches!(self, Self::Primary | Self::ReadWrite)
    }

    /// Pings a server. Returns `false` if it was chosen as the primary and no longer is.
    pub(super) async fn ping(self, client: &Client) -> Result<bool, Error> {
        if self.follows_primary() {
            return self.is_held_by(client).await;
        }
        client.check_connection().await.map(|()| true)
    }
}
