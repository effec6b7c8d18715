//! Stands in for the `guard` module without the feature `tls`. Its types have no values, so no method can be called.

use std::{io, sync::Arc, time::Duration};

use http::HeaderMap;
use larder_core::{Error, Membership};
use tokio::net::TcpStream;

use super::{HttpVersion, Permission, Port, RemoteEnd, SecurityStats, Socket, Trust};

pub(super) use NoGuard as Guard;
pub(super) use NoTokenHolder as TokenHolder;

pub(super) enum NoGuard {}

impl NoGuard {
    pub(super) fn has_tls(&self) -> bool {
        match *self {}
    }

    pub(super) fn has_certificate_for(&self, _: &str) -> bool {
        match *self {}
    }

    pub(super) fn has_tokens(&self) -> bool {
        match *self {}
    }

    pub(super) fn insists_on_tls(&self) -> bool {
        match *self {}
    }

    pub(super) fn has_open_metrics(&self) -> bool {
        match *self {}
    }

    pub(super) fn follow(&self, _: &Arc<dyn Membership>) {
        match *self {}
    }

    pub(super) async fn accept(&self, _: TcpStream, _: RemoteEnd, _: Port) -> Option<(Socket, RemoteEnd)> {
        match *self {}
    }

    pub(super) async fn secure(&self, _: TcpStream, _: &str, _: HttpVersion) -> io::Result<Socket> {
        match *self {}
    }

    pub(super) async fn probe(&self, _: &str) -> Trust {
        match *self {}
    }

    pub(super) fn authenticate(&self, _: &RemoteEnd, _: &HeaderMap) -> Result<Option<TokenHolder>, (Error, Duration)> {
        match *self {}
    }

    pub(super) fn is_node(&self, _: &RemoteEnd) -> bool {
        match *self {}
    }

    pub(super) async fn require_node(&self, _: &RemoteEnd) -> Result<(), Error> {
        match *self {}
    }

    pub(super) fn is_known_by_host(&self, _: &str) -> bool {
        match *self {}
    }

    pub(super) fn check_own_certificate(&self, _: &str) -> Result<(), Error> {
        match *self {}
    }

    pub(super) fn stats(&self) -> SecurityStats {
        match *self {}
    }
}

#[derive(Clone, Debug)]
pub(super) enum NoTokenHolder {}

impl NoTokenHolder {
    pub(super) fn may(&self, _: Permission) -> bool {
        match *self {}
    }

    pub(super) fn covers(&self, _: Option<&[u8]>) -> bool {
        match *self {}
    }

    pub(super) fn refuse(&self, _: &str) -> Error {
        match *self {}
    }
}
