//! [`Publishers`] decides from the peers' bulletins whether this node's subscribers may have missed a message.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use larder_core::{MemberState, View};
use tokio::time::Instant;

use super::bulletin::Bulletin;

/// A peer that may publish counts as failed after this silence.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(4);

/// Without subscribers, nothing else removes the nodes that have left.
const PUBLISHERS_MAX: usize = 4_096;

/// The members, and the nodes that have been heard lately.
#[derive(Default)]
pub(super) struct Publishers(BTreeMap<Arc<str>, Publisher>);

struct Publisher {
    latest: Option<Bulletin>,
    /// When that came, or else when this node began to wait for one.
    heard_at: Instant,
    /// Whether its silence has disconnected the subscribers. That happens once, or they could not stay during an outage.
    has_failed: bool,
}

impl Publishers {
    /// Returns when the sender may have lost a message, if that is news. The bulletin's delay can only make this later.
    pub(super) fn note(&mut self, bulletin: Bulletin, now: Instant) -> Option<Instant> {
        let lost_at = match self.0.get(&bulletin.name).and_then(|publisher| publisher.latest.as_ref()) {
            Some(known) if known.incarnation == bulletin.incarnation => {
                if bulletin.sent_at < known.sent_at {
                    return None;
                }
                bulletin.lost_at.filter(|at| known.lost_at < Some(*at))
            }
            // Its earlier run has ended without a last bulletin, at some time before this one began.
            Some(known) if known.may_publish => bulletin.lost_at.or(Some(Duration::ZERO)),
            Some(_) | None => bulletin.lost_at,
        };
        let lost_at = lost_at.and_then(|at| now.checked_sub(bulletin.sent_at.saturating_sub(at)));
        if self.0.len() >= PUBLISHERS_MAX {
            self.0.retain(|_, publisher| now < publisher.heard_at + SILENCE_MAX);
        }
        self.0.insert(bulletin.name.clone(), Publisher { latest: Some(bulletin), heard_at: now, has_failed: false });
        lost_at
    }

    /// Nobody has asked for bulletins lately, so a silence means nothing yet. A peer that has stopped stays excused.
    pub(super) fn begin_watching(&mut self) {
        self.0.retain(|_, publisher| publisher.latest.as_ref().is_some_and(|bulletin| !bulletin.may_publish));
    }

    /// Returns a peer that may have had messages, and that has just fallen silent or has been removed while silent.
    pub(super) fn take_failed(&mut self, view: &View, now: Instant) -> Option<Arc<str>> {
        for member in view.members().iter().filter(|member| member.state == MemberState::Serving) {
            // A member that answers only with errors has no pub/sub.
            if view.peer(&member.name).is_some_and(|peer| peer.unreached_for().is_some()) {
                self.0.entry(member.name.clone()).or_insert(Publisher {
                    latest: None,
                    heard_at: now,
                    has_failed: false,
                });
            }
        }
        let mut failed = None;
        self.0.retain(|name, publisher| {
            if now < publisher.heard_at + SILENCE_MAX {
                return true;
            }
            let is_member = view.peer(name).is_some();
            let may_publish = publisher.latest.as_ref().is_none_or(|bulletin| bulletin.may_publish);
            if may_publish && !(publisher.has_failed && is_member) {
                publisher.has_failed = true;
                failed = Some(name.clone());
            }
            is_member
        });
        failed
    }
}
