//! [`RemoteEnd`] identifies the other end of a connection, and [`Caller`] holds the permissions of a request.

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::AtomicBool},
};

use larder_core::Error;

use super::guard::TokenHolder;

/// Something that a token can permit. No permission implies another.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Permission {
    /// Getting values, and asking for a key's owner.
    Read,
    /// Putting, deleting and invalidating.
    Write,
    /// Acquiring, renewing, releasing and listing locks.
    Lock,
    /// Reading `/metrics`.
    Metrics,
    /// Draining, reloading and the rest of the admin API.
    Admin,
}

impl Permission {
    /// Returns the permission's name in the configuration.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Lock => "lock",
            Self::Metrics => "metrics",
            Self::Admin => "admin",
        }
    }
}

/// The other end of an accepted connection. The default has no known address and no certificate.
#[derive(Clone, Debug, Default)]
#[cfg_attr(not(feature = "tls"), expect(dead_code, reason = "only the guard reads these fields"))]
pub struct RemoteEnd {
    pub(super) address: Option<SocketAddr>,
    pub(super) certificate: Option<Arc<ShownCertificate>>,
}

/// A certificate that the handshake has verified against the authority.
#[derive(Debug)]
#[cfg_attr(not(feature = "tls"), expect(dead_code, reason = "only the guard uses it"))]
pub(super) struct ShownCertificate {
    pub(super) der: Vec<u8>,
    /// Remembers a successful check, so that a request's cost does not grow with the number of members.
    pub(super) is_node: AtomicBool,
}

impl RemoteEnd {
    /// Describes a client at `address` without a certificate.
    #[must_use]
    pub fn at(address: SocketAddr) -> Self {
        Self { address: Some(address), certificate: None }
    }

    /// Returns the address of the other end, if it is known.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.address
    }

    /// Adds the DER certificate that the other end has shown to a TLS server of your own. That server must have
    /// verified it against the authority.
    #[must_use]
    pub fn with_verified_certificate(self, der: impl Into<Vec<u8>>) -> Self {
        let certificate = ShownCertificate { der: der.into(), is_node: AtomicBool::new(false) };
        Self { certificate: Some(Arc::new(certificate)), ..self }
    }
}

/// The authenticated sender of a request. The `require` methods count and log a refusal, and fail with
/// [`Forbidden`](larder_core::ErrorKind::Forbidden).
#[derive(Clone, Debug)]
pub struct Caller(pub(super) Option<TokenHolder>);

impl Caller {
    /// Returns a caller that may do everything, such as another node.
    #[must_use]
    pub fn unrestricted() -> Self {
        Self(None)
    }

    /// Returns whether no token limits the caller.
    #[inline]
    #[must_use]
    pub fn is_unrestricted(&self) -> bool {
        self.0.is_none()
    }

    /// Returns whether the caller has `permission` in its groups.
    #[must_use]
    pub fn may(&self, permission: Permission) -> bool {
        self.0.as_ref().is_none_or(|holder| holder.may(permission))
    }

    /// Returns whether the caller's token applies to `group`.
    #[must_use]
    pub fn covers(&self, group: &[u8]) -> bool {
        self.0.as_ref().is_none_or(|holder| holder.covers(Some(group)))
    }

    /// Returns whether the caller may see and use the lock `name`. The cluster's own locks are for administrators,
    /// because their names contain keys of any group, and holding one stops a key's loads or a group's invalidations.
    #[must_use]
    pub fn covers_lock(&self, name: &[u8]) -> bool {
        let is_admin = |holder: &TokenHolder| holder.may(Permission::Admin) && holder.covers(None);
        !larder_core::lock::is_reserved_name(name) || self.0.as_ref().is_none_or(is_admin)
    }

    /// Requires a permission that concerns no group.
    #[inline]
    pub fn require(&self, permission: Permission) -> Result<(), Error> {
        match &self.0 {
            Some(holder) if !holder.may(permission) => {
                Err(holder.refuse(&format!("lacks the permission {:?}: add it to may", permission.as_str())))
            }
            _ => Ok(()),
        }
    }

    /// Requires a permission in `group`, whether or not that group exists.
    #[inline]
    pub fn require_in(&self, permission: Permission, group: &[u8]) -> Result<(), Error> {
        self.require(permission)?;
        // The name is the client's text, so it stays out of the log.
        self.require_that(self.covers(group), "does not apply to this group: add it to groups")
    }

    /// Requires a permission in every group.
    pub fn require_everywhere(&self, permission: Permission) -> Result<(), Error> {
        self.require(permission)?;
        let covers_all = self.0.as_ref().is_none_or(|holder| holder.covers(None));
        self.require_that(covers_all, "is limited to some groups, but this request concerns all: use another")
    }

    /// Requires the permission to use the lock `name`.
    pub fn require_lock(&self, name: &[u8]) -> Result<(), Error> {
        self.require(Permission::Lock)?;
        self.require_that(self.covers_lock(name), "may not use the cluster's own locks: choose another name")
    }

    /// Refuses a caller with a token, for a request that only nodes may send.
    pub fn require_no_token(&self) -> Result<(), Error> {
        self.require_that(self.is_unrestricted(), "does not make its holder a node: remove Larder-Passed-On")
    }

    #[inline]
    fn require_that(&self, is_permitted: bool, otherwise: &str) -> Result<(), Error> {
        match &self.0 {
            Some(holder) if !is_permitted => Err(holder.refuse(otherwise)),
            _ => Ok(()),
        }
    }
}
