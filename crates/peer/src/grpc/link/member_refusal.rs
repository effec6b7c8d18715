//! Lets a starting node find the members that reject its connections.
//!
//! The node must wait for those members. Otherwise it would consider them unreachable, and serve keys that they still
//! serve (C4). If two nodes disagree about certificates, neither can tell which one is misconfigured, so the responses
//! of the other members decide whether the starting node waits.

use std::{future::pending, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use http::Uri;
use larder_core::{Member, Members, NodeIdentity};
use tokio::{
    io::AsyncWriteExt,
    net::TcpListener,
    time::{sleep, timeout},
};

use super::{
    dial::{DialCause, DialError, Dialer, handshake},
    transport::parse_address,
};
use crate::{
    accept::accept_until,
    grpc::GrpcTransport,
    security::{Port, Security, Trust},
};

/// How long a starting node waits for a member to accept or refuse it. A refusal takes 600 ms, because the member waits
/// for its list to change.
const ACCEPTANCE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long peers' connections wait in the kernel's queue first. An ordinary check is over by then, and the node serves
/// them.
const QUEUE_TIME: Duration = Duration::from_millis(250);

/// The most handshakes that a waiting node answers at once. Each ends within a round trip or two.
const HANDSHAKES_MAX: usize = 256;

const PLAIN_MEMBER: &str = "the member has no TLS: set insecure beside the certificate until every member has one";

/// A member that a starting node must wait for. [`GrpcTransport::find_refusing_members`] returns these.
#[derive(Clone, Debug)]
pub struct MemberRefusal {
    /// The member's name.
    pub member: Arc<str>,
    /// The error of the handshake, for the log.
    pub reason: String,
    lacks_host: bool,
}

impl MemberRefusal {
    /// Returns whether the two disagree about certificates. Otherwise the member's list lacks the node's host.
    #[must_use]
    pub fn is_about_certificates(&self) -> bool {
        !self.lacks_host
    }
}

/// What a member makes of a starting node.
enum Reception {
    Accepted,
    /// Each trusts the other's certificate, but the member does not serve yet.
    Waiting,
    /// The member trusts the certificate, but does not take it for a node's.
    Forbidden(String),
    /// One of the two does not trust the other's certificate.
    Untrusted(String),
    Down,
    Unknown,
}

impl GrpcTransport {
    /// Returns the members that the starting node `identity` at `address` must wait for, each with the reason.
    ///
    /// These are the members whose lists lack the node's host. They are also those with which it disagrees about
    /// certificates, unless a running member accepts it, or it and the waiting members that trust it outnumber them. A
    /// member in `earlier` counts until it answers otherwise or is known to be down.
    #[doc(hidden)]
    pub async fn find_refusing_members(
        &self,
        (identity, address): (&NodeIdentity, &str),
        members: &Members,
        earlier: &[MemberRefusal],
    ) -> Vec<MemberRefusal> {
        if !self.dialer.security.has_tls() {
            return Vec::new();
        }
        let is_known_by_host = self.dialer.security.is_known_by_host(address);
        let mut checks = FuturesUnordered::new();
        for member in members.iter().filter(|member| member.name != *identity.name()) {
            let Ok(uri) = parse_address(&member.address) else { continue };
            checks.push(async move {
                let reception = timeout(ACCEPTANCE_TIMEOUT, ask(member, &uri, identity, &self.dialer)).await;
                (&member.name, reception.unwrap_or(Reception::Unknown))
            });
        }
        let (mut refusals, mut is_accepted, mut agreeing) = (Vec::new(), false, 1);
        while let Some((name, reception)) = checks.next().await {
            let refusal = |reason, lacks_host| MemberRefusal { member: name.clone(), reason, lacks_host };
            let earlier = earlier.iter().find(|refusal| refusal.member == *name).cloned();
            match reception {
                Reception::Accepted => is_accepted = true,
                Reception::Waiting => {
                    agreeing += 1;
                    refusals.extend(earlier.filter(|refusal| refusal.lacks_host));
                }
                Reception::Forbidden(reason) => refusals.push(refusal(reason, is_known_by_host)),
                Reception::Untrusted(reason) => refusals.push(refusal(reason, false)),
                Reception::Down => {}
                Reception::Unknown => refusals.extend(earlier),
            }
        }
        if is_accepted || agreeing > refusals.iter().filter(|refusal| !refusal.lacks_host).count() {
            refusals.retain(|refusal| refusal.lacks_host);
        }
        refusals
    }

    /// Completes the TLS handshake of each connection on `listener` and closes it. Run this while the node waits for
    /// [refusing members](Self::find_refusing_members), so that other starting nodes learn whether it trusts them.
    /// It also reloads the certificate files when they change, since that may end the wait.
    #[doc(hidden)]
    pub async fn answer_while_waiting(&self, listener: Option<&TcpListener>) -> ! {
        sleep(QUEUE_TIME).await;
        tokio::select! {
            never = self.answer_handshakes(listener) => never,
            never = watch_files(&self.dialer.security) => never,
        }
    }

    async fn answer_handshakes(&self, listener: Option<&TcpListener>) -> ! {
        // A peer that changes over could not tell a closed plain connection from a strict member's refusal.
        let Some(listener) = listener.filter(|_| self.dialer.security.insists_on_tls()) else { pending().await };
        let answering = accept_until(listener, HANDSHAKES_MAX, pending::<!>(), |accepted| {
            let security = self.dialer.security.clone();
            async move {
                let Some((mut socket, _)) = security.accept(accepted.io, Port::Grpc).await else { return };
                if let Err(error) = socket.shutdown().await {
                    tracing::debug!(%error, "a peer left right after its handshake");
                }
            }
        });
        answering.await.1
    }
}

#[cfg_attr(not(feature = "tls"), expect(unused_variables, reason = "there are no files"))]
async fn watch_files(security: &Security) -> ! {
    cfg_select! {
        feature = "tls" => security.clone().watch_files().await,
        _ => pending().await,
    }
}

/// A member whose wait ends aborts its open handshakes. It serves the next connection.
async fn probe_twice(security: &Security, address: &str) -> Trust {
    match security.probe(address).await {
        Trust::Unknown => security.probe(address).await,
        known => known,
    }
}

async fn ask(member: &Member, uri: &Uri, identity: &NodeIdentity, dialer: &Dialer) -> Reception {
    let security = &dialer.security;
    let Err(DialError { reason, cause }) = handshake(member, uri, identity, dialer).await else {
        return Reception::Accepted;
    };
    match cause {
        DialCause::Down => Reception::Down,
        DialCause::Forbidden => Reception::Forbidden(reason),
        DialCause::Untrusted => Reception::Untrusted(reason),
        DialCause::Other | DialCause::Replaced => match probe_twice(security, &member.address).await {
            Trust::Mutual => Reception::Waiting,
            Trust::Lacking(reason) => Reception::Untrusted(reason),
            Trust::Unknown if security.insists_on_tls() => {
                match handshake(member, uri, identity, &Dialer::default()).await {
                    Ok(()) => Reception::Untrusted(PLAIN_MEMBER.to_owned()),
                    Err(_) => Reception::Unknown,
                }
            }
            Trust::Unknown => Reception::Unknown,
        },
    }
}
