//! Waits until a node serves its share of the keys, and the members agree on who owns what.

use std::time::Duration;

use larder_core::{Error, ErrorKind, MemberState};
use tokio::time::{Instant, sleep};

use super::Node;

/// How long a start waits for the members to agree. Gossip needs a few rounds of 250 ms, and a listed member gets as
/// long to appear as a seed does.
const AGREEMENT_TIME_MAX: Duration = Duration::from_secs(2);

/// The same limit while peers' requests wait for the program to open its groups. A handoff waits only a little longer.
const HURRIED_AGREEMENT_TIME_MAX: Duration = Duration::from_secs(1);

/// The most time between two checks that counts towards these limits, and the timeout of a check's pings. A longer gap
/// means that the machine is busy, as it often is when programs start, and that the members could not talk meanwhile.
const CHECK_TIME_MAX: Duration = Duration::from_millis(100);

/// How often a starting node checks its progress. Most steps take a round trip.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Node {
    /// Waits until the node is a serving member, has its [quorum](super::NodeBuilder::min_members), has taken over its
    /// slots and, if the program mounts [`peer_service`](Self::peer_service), has been called there. Within the join
    /// timeout, it also waits for the slots' entries, so that a rolling restart may then stop the next node.
    ///
    /// Call this after opening the groups. A node that joins a running cluster takes no keys before its first group
    /// opens, and this call tells it not to wait for one. Requests work before the node is ready, but a key that is
    /// loading while its slot moves may be loaded again.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Draining`] if the node is shutting down.
    /// - [`ErrorKind::TimedOut`] after the [join timeout](super::NodeBuilder::join_timeout). The message says what is missing.
    ///   The node keeps trying, so the call may be repeated.
    pub async fn ready(&self) -> Result<(), Error> {
        self.core.runtime().run(|| self.wait_until_ready()).await
    }

    async fn wait_until_ready(&self) -> Result<(), Error> {
        self.has_opened_groups.send_replace(true);
        let began = Instant::now();
        loop {
            if *self.draining.borrow() {
                return Err(Error::new(ErrorKind::Draining, "the node is shutting down"));
            }
            // Entries that wait for a group would never arrive if the program opens it only after this call.
            let awaits_entries =
                || self.core.is_receiving_first_entries() && !self.core.has_requests_waiting_for_groups();
            match (self.unready_reason(), began.elapsed() >= self.join_timeout) {
                (Some(reason), true) => {
                    let message = format!("this node was not ready within {:?}: {reason}", self.join_timeout);
                    return Err(Error::new(ErrorKind::TimedOut, message));
                }
                (None, is_late) if is_late || !awaits_entries() => {
                    self.wait_for_agreement(&|| false, true).await;
                    return Ok(());
                }
                _ => {}
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn unready_reason(&self) -> Option<String> {
        let quorum = self.core.check_quorum();
        let missing_contact = self.first_contact.problem(&self.core);
        let reason = if self.is_mounted && !self.endpoint.0.was_called() {
            "mount node.peer_service() in the server at the address in .advertise(...), or call .listen(address)"
        } else if let Some(problem) = &missing_contact {
            problem
        } else if !self.view().is_serving() && self.core.is_awaiting_marks() {
            "it is still fetching its peers' invalidations; check that they are reachable, or raise .join_timeout(...)"
        } else if !self.view().is_serving() {
            "it is not listed as serving; call .listen(address), and check .name(...) against the member list"
        } else if let Err(error) = &quorum {
            error.message()
        } else if !self.core.has_all_its_slots() {
            "peers have not released its slots; check that they are reachable, or raise .join_timeout(...)"
        } else if !self.core.has_established_authority() {
            "the registry has not confirmed it as an owner for strong groups; check it, or raise .join_timeout(...)"
        } else {
            return None;
        };
        Some(reason.to_owned())
    }

    /// Waits a limited time until no member is joining and, if `includes_slots`, no slot is moving and all peers answer.
    /// A key that is requested earlier may be loaded by two nodes that each take it for their own.
    pub(super) async fn wait_for_agreement(
        &self,
        has_starting_peers: &(dyn Fn() -> bool + Send + Sync),
        includes_slots: bool,
    ) {
        let is_stable = || {
            let members = self.members.borrow().clone();
            !has_starting_peers()
                && *self.view().members() == members
                && members.iter().all(|member| member.state != MemberState::Joining)
                && (!includes_slots || self.core.has_no_moving_slots())
        };
        let time_max = || {
            if self.core.has_requests_waiting_for_groups() { HURRIED_AGREEMENT_TIME_MAX } else { AGREEMENT_TIME_MAX }
        };
        let mut waited = Duration::ZERO;
        while waited < time_max() {
            let began = Instant::now();
            // Check again after the pings, which may have revealed a newer view.
            if is_stable() && (!includes_slots || self.core.probe_peers(began + CHECK_TIME_MAX).await && is_stable()) {
                return;
            }
            sleep(POLL_INTERVAL).await;
            waited += began.elapsed().min(CHECK_TIME_MAX);
        }
    }
}
