//! Finds out whether peers can reach this node, and logs why they can't. [`FirstContact`] keeps its keys with them
//! meanwhile.

mod first_contact;

use std::time::Duration;

use larder_core::{Member, MemberState, Node};
use larder_peer::grpc::{GrpcTransport, PeerEndpoint};
use tokio::time::{Instant, sleep};

pub(crate) use self::first_contact::FirstContact;
use self::first_contact::{PEER_CALL_WAIT, own_entry};
use super::{discovery::Registration, server::SettingNames};

/// How long a problem must last before it is logged. A program needs a moment to start its server, and peers call a
/// new member within a second.
const GRACE: Duration = Duration::from_secs(3);

/// How long a listed node waits for a call. Its peers probe a member that was down only every few seconds.
const LISTED_GRACE: Duration = Duration::from_secs(7);

/// How often a node checks itself at first. A mounted service announces the node once it has been called, so this
/// delays the start.
const FIRST_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// How often a node checks itself after that. Each check may open a connection.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How often the same warning is repeated. A different one is logged after [`GRACE`].
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// The part of a node that checks whether peers can call it.
pub(super) struct ReachabilityCheck {
    pub(super) core: Node,
    pub(super) endpoint: PeerEndpoint,
    pub(super) first_contact: FirstContact,
    pub(super) transport: GrpcTransport,
    pub(super) registration: Registration,
    pub(super) setup: PeerSetup,
    pub(super) setting_names: SettingNames,
}

/// Who serves a node's peers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PeerSetup {
    Listener,
    Mounted,
    /// A server, which answers from the moment that this check starts.
    Server,
    /// The program has given only a membership, so it has to announce and serve the node.
    Manual,
}

enum Reachability {
    Proven,
    /// Nothing is wrong so far, but there has been no peer to prove it.
    Untested,
    Doubtful(String),
}

impl ReachabilityCheck {
    /// Checks the node until it is known to be reachable.
    pub(super) async fn run(self) {
        let started = Instant::now();
        // The problem that was logged last, and when.
        let (mut warn_at, mut logged) = (started + GRACE, None::<(String, Instant)>);
        // No announcement waits for the check until then, and a peer's call usually makes it unnecessary.
        match self.setup {
            PeerSetup::Manual => sleep(GRACE).await,
            PeerSetup::Server if self.core.view().peers().next().is_some() => sleep(PEER_CALL_WAIT).await,
            PeerSetup::Server | PeerSetup::Listener | PeerSetup::Mounted => {}
        }
        loop {
            let found = self.check(started.elapsed()).await;
            match self.first_contact.problem(&self.core).map_or(found, Reachability::Doubtful) {
                Reachability::Proven if logged.is_some() => return tracing::info!("this node can now be reached"),
                Reachability::Proven => return,
                Reachability::Untested => warn_at = Instant::now() + GRACE,
                Reachability::Doubtful(problem) if Instant::now() >= warn_at => {
                    // The first reason may have been a timeout on a busy machine, which hides the real one.
                    // A program that wires the node by hand may have its reasons, so it is told only once.
                    let is_due = |at: &Instant| self.setup != PeerSetup::Manual && at.elapsed() >= REPEAT_INTERVAL;
                    if logged.as_ref().is_none_or(|(last, at)| *last != problem || is_due(at)) {
                        tracing::warn!(node = %self.core.name(), "{problem}");
                        (warn_at, logged) = (Instant::now() + GRACE, Some((problem, Instant::now())));
                    }
                }
                Reachability::Doubtful(_) => {}
            }
            let is_mounting = started.elapsed() < GRACE && !self.endpoint.was_called();
            sleep(if is_mounting { FIRST_CHECK_INTERVAL } else { CHECK_INTERVAL }).await;
        }
    }

    async fn check(&self, age: Duration) -> Reachability {
        let Self { core, endpoint, first_contact, registration, setup, setting_names, .. } = self;
        let SettingNames { name, advertise, .. } = setting_names;
        let view = core.view();
        let me = own_entry(&view, core);
        let has_peers = view.peers().next().is_some();
        if *setup == PeerSetup::Manual {
            let is_announced = me.is_some_and(|me| me.state != MemberState::Joining);
            // A node that is not listed is a client of the members that serve.
            let is_client = me.is_none() && view.members().iter().any(Member::takes_keys);
            if !is_announced && !is_client && *registration != Registration::External {
                return Reachability::Doubtful(
                    "this node has not been announced as serving, so it owns no keys: .membership(...) alone neither \
                     announces a node nor answers its peers; also call .listen(address)"
                        .into(),
                );
            }
            if me.is_none() || !has_peers {
                return Reachability::Untested;
            }
        }
        if *setup == PeerSetup::Server && !has_peers && !first_contact.is_waiting() {
            return Reachability::Untested;
        }
        if endpoint.was_called_by_peer() {
            return Reachability::Proven;
        }
        let Some(me) = me else {
            return Reachability::Doubtful(format!(
                "this node is not in the member list, so it owns no keys: check {name} and {advertise} against the list"
            ));
        };
        let address = &me.address;
        if !first_contact.has_reached_itself() {
            let outcome = self.call_own_address(me).await;
            first_contact.note_own_call(outcome.clone());
            if let Err(problem) = outcome {
                return Reachability::Doubtful(problem);
            }
        }
        // Peers call a node that joins their list at once. A listed peer may be down, or slow to notice a restart.
        let expects_call = *registration != Registration::External
            || age >= LISTED_GRACE && me.takes_keys() && core.probe_peers(Instant::now() + CHECK_INTERVAL).await;
        if *setup == PeerSetup::Manual {
            Reachability::Proven
        } else if has_peers && me.state != MemberState::Joining && expects_call {
            Reachability::Doubtful(format!(
                "no peer has called this node, although it reaches itself at {address}: check that other machines can \
                 connect there, or correct {advertise}"
            ))
        } else {
            Reachability::Untested
        }
    }

    /// Calls this node as its peers would. The error says what to do.
    async fn call_own_address(&self, me: &Member) -> Result<(), String> {
        let Err(error) = self.transport.check_member(self.core.identity(), me).await else { return Ok(()) };
        let SettingNames { listen, advertise, .. } = self.setting_names;
        let advice = match self.setup {
            PeerSetup::Listener | PeerSetup::Server => {
                &format!("check that this address leads to the one in {listen}, and {advertise}")
            }
            PeerSetup::Mounted => {
                "mount node.peer_service() in the server at this address, which must accept HTTP/2, with TLS only if \
                 the node has .tls(...), or correct .advertise(...)"
            }
            PeerSetup::Manual => "call .listen(address), or mount node.peer_service() in the server at this address",
        };
        Err(format!("peers can't call this node at {} ({error}): {advice}", me.address))
    }
}
